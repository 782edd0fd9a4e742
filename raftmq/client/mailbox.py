"""Carries work from the application's threads to the client's event loop, in order and in batches.

Waking another thread costs ten times as much as handling a record. So producers, group members and workers do their
part for each record on the application's thread, and leave the rest in the loop's mailbox:

    application ──post──> mailbox ──one wakeup──> event loop, which looks again every POLL_S while calls keep coming

The state that both sides share has no locks, because a signal handler that closes the client could find its own thread
holding one. Instead, each step that must be atomic contains no call and no loop. CPython switches threads and runs
signal handlers only there, so Ctrl-C cannot split such a step either.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar
from weakref import WeakValueDictionary

POLL_S = 0.001
"""The longest time that a call waits in the mailbox of a busy application."""


class Mailbox:
    """The calls that other threads have left for one event loop."""

    _by_loop: ClassVar[WeakValueDictionary[int, Mailbox]] = WeakValueDictionary()

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._calls: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._is_watched = False
        """Whether the loop will look into the mailbox without being woken."""

    @classmethod
    def of(cls, loop: asyncio.AbstractEventLoop) -> Mailbox:
        """Return the loop's only mailbox, so that an acknowledgement cannot overtake a record in another one."""
        return cls._by_loop.setdefault(id(loop), cls(loop))

    def post[*Args](self, function: Callable[[*Args], object], *args: *Args) -> None:
        """Have the loop call `function`, after everything that was posted before. Any thread may call this."""
        self._calls.append((function, args))
        if not self._is_watched:
            try:
                self._is_watched = True
                self.loop.call_soon_threadsafe(self._watch)
            except BaseException:
                self._is_watched = False
                raise

    def hurry(self) -> None:
        """Have the loop make the posted calls at once, because the calling thread is about to wait."""
        if self._calls:
            self.loop.call_soon_threadsafe(self.drain)

    def drain(self) -> None:
        """Make the calls that have been posted so far. Only the loop may call this."""
        calls = self._calls
        for _ in range(len(calls)):
            if not calls:  # one of the calls has drained the mailbox itself
                break
            function, args = calls.popleft()
            try:
                function(*args)
            except Exception as error:  # noqa: BLE001  the loop treats its own callbacks in the same way
                self.loop.call_exception_handler({"message": f"{function!r} failed", "exception": error})

    def _watch(self) -> None:
        self._is_watched = False  # from here on, a call is either seen below or wakes the loop
        if self._calls and not self._is_watched:
            self._is_watched = True
            self.loop.call_later(POLL_S, self._watch)
            self.drain()
