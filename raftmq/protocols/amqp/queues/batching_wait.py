"""Briefly delays a queue's next request while all its consumers are busy, so that it covers more messages.

Acknowledgements arrive one by one, and a call costs as much as a hundred messages within it.
"""

from __future__ import annotations

import asyncio

from raftmq.protocols.amqp.queues.consumer_selection import ConsumerRotation

GATHER_S = 0.01


class BatchingWait:
    def __init__(self, consumers: ConsumerRotation) -> None:
        self._consumers = consumers
        self._wait: tuple[asyncio.Event, asyncio.TimerHandle] | None = None

    async def wait(self) -> None:
        if self._wait is None and self._consumers.have_enough_in_flight():
            self._wait = asyncio.Event(), asyncio.get_running_loop().call_later(GATHER_S, self.end)
        if self._wait is not None:
            await self._wait[0].wait()

    def end_unless_busy(self) -> None:
        if self._wait is not None and not self._consumers.have_enough_in_flight():
            self.end()

    def end(self) -> None:
        if self._wait is not None:
            (gathered, timer), self._wait = self._wait, None
            timer.cancel()
            gathered.set()
