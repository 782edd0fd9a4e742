"""Runs a plain handler on threads, which take their messages themselves."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from threading import Thread
from typing import Any, cast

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


class OneThread:
    """Calls functions one after another on the same thread, which may have its own database connection."""

    def __init__(self) -> None:
        self._threads = HandlerThreads(Mailbox.of(asyncio.get_running_loop()), self._work)
        self._function: Callable[[], object]
        self._outcome: asyncio.Future[tuple[Any, BaseException | None]]

    async def call[R](self, function: Callable[[], R]) -> R:
        """Return the result of `function`. If this call is cancelled, the function runs on, and no other may follow."""
        self._function = function
        self._outcome = asyncio.get_running_loop().create_future()
        self._threads.start()
        result, error = await self._outcome
        if error is not None:
            raise error
        return cast("R", result)

    def close(self) -> None:
        self._threads.close()

    def _work(self) -> Callable[[], None]:
        try:
            return partial(self._finish, self._function(), None)
        except BaseException as error:  # noqa: BLE001  `call` raises it again
            return partial(self._finish, None, error)

    def _finish(self, result: object, error: BaseException | None) -> None:
        if not self._outcome.cancelled():
            self._outcome.set_result((result, error))
