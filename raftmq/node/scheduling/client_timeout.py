"""A timeout for something that a client must send or read."""

from __future__ import annotations

import asyncio
from types import TracebackType

from raftmq.node.scheduling.scheduler import Flow


class ClientTimeout:
    """Works like ``asyncio.timeout``, but is extended by ``Scheduler.timeout_extension_s`` for the client of `flow`."""

    def __init__(self, seconds: float, flow: Flow) -> None:
        self._seconds = seconds
        self._flow = flow
        self._timeout = asyncio.timeout(None)

    async def __aenter__(self) -> ClientTimeout:
        await self._timeout.__aenter__()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._seconds, self._expire_or_extend, loop.time())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._timer.cancel()
        await self._timeout.__aexit__(kind, error, traceback)

    @property
    def has_expired(self) -> bool:
        return self._timeout.expired()

    def expire(self) -> None:
        self._timer.cancel()
        if not self.has_expired:
            self._timeout.reschedule(0)

    def _expire_or_extend(self, began_s: float) -> None:
        if left_s := self._flow.time_left_s(self._seconds, began_s):
            self._timer = asyncio.get_running_loop().call_later(left_s, self._expire_or_extend, began_s)
        else:
            self.expire()
