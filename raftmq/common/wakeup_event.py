"""A cheaper ``asyncio.Event`` for a single task that waits in a loop."""

from __future__ import annotations

import asyncio


class Wakeup:
    """Lets one task sleep until another piece of code has work for it.

    A call of ``wake`` is lost if the task is not waiting, so the task must check its condition just before it waits.
    """

    __slots__ = ("_future",)

    def __init__(self) -> None:
        self._future: asyncio.Future[None] | None = None

    def wait(self) -> asyncio.Future[None]:
        future = self._future = asyncio.Future()
        return future

    def wake(self) -> None:
        future = self._future
        if future is not None and not future.done():
            future.set_result(None)
