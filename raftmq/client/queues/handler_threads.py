"""Runs a plain handler on threads, which take their messages from the worker's buffer themselves."""

from __future__ import annotations

from collections.abc import Callable
from queue import SimpleQueue
from threading import Thread

from raftmq.client.mailbox import Mailbox


class HandlerThreads:
    """Calls `work` on a thread for each `start`. Threads are reused, and never keep the process alive.

    `work` returns what the event loop must call next.
    """

    def __init__(self, mailbox: Mailbox, work: Callable[[], Callable[[], None]]) -> None:
        self._mailbox = mailbox
        self._work = work
        self._starts: SimpleQueue[bool] = SimpleQueue()
        self._count = 0
        self._idle = 0

    def start(self) -> None:
        if self._idle:
            self._idle -= 1
        else:
            Thread(target=self._serve, name=f"raftmq-worker_{self._count}", daemon=True).start()
            self._count += 1
        self._starts.put(True)

    def close(self) -> None:
        """Let each thread end once it has nothing more to do."""
        for _ in range(self._count):
            self._starts.put(False)

    def _serve(self) -> None:
        while self._starts.get():
            try:
                self._mailbox.post(self._on_idle, self._work())
                self._mailbox.hurry()
            except RuntimeError:
                if not self._mailbox.loop.is_closed():  # the program has given up on a handler that outlived its loop
                    raise

    def _on_idle(self, then: Callable[[], None]) -> None:
        self._idle += 1
        then()
