"""Keeps a burst of messages from overflowing a short durable queue whose consumers could take them all.

RabbitMQ hands a message straight to a consumer with credit, so it never counts toward the length limit. Here a message
is first appended and then leased, which takes a round trip. The publishing node therefore appends only as many messages
as fit, and waits for the consumers to take them. It stops waiting, and lets the limit apply, when the consumers have no
credit or fall behind, and before that would block a publisher's connection. Each node paces only its own publishers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from math import inf

from raftmq.errors import RaftmqError
from raftmq.node.scheduling.scheduler import Flow

POLL_S = 0.005
ROOM_TIMEOUT_S = 1.0
"""Consumers that free no capacity within this time have fallen behind."""
HOLD_S = 5.0
"""The longest time for which messages are held back without a break."""
HELD_BACK_S = 0.25
"""Consumers have also fallen behind once a publisher's connection has not been read for this long."""


class BurstPacer:
    """Paces appends to a length-limited queue, so that consumers can drain a burst before it overflows the queue.

    `count_ready` returns the queue's length. `may_have_credit` returns False if no consumer can take a message now.
    """

    def __init__(self, count_ready: Callable[[], Awaitable[int]], may_have_credit: Callable[[], bool]) -> None:
        self._count_ready = count_ready
        self._may_have_credit = may_have_credit
        self._ready: float = inf
        """The last count plus the messages admitted since. A queue with a generous limit is thus rarely counted."""
        self._are_consumers_behind = False
        """Whether the consumers have fallen behind. Nothing is held back until they have emptied the queue."""
        self._hold_until_s = inf
        self.publishers: set[Flow] = set()
        """The connections that the waiting messages come from."""

    async def admit(self, waiting: int, capacity: int) -> int:
        """Return how many of the `waiting` messages to append now, and first wait for consumers if the queue is full.
        `capacity` is the queue's length limit, and is at least 1.
        """
        admitted = waiting
        if self._ready + waiting > capacity and self._may_have_credit():
            try:
                admitted = min(waiting, await self._wait_for_room(capacity) or waiting)
            except RaftmqError:  # The append gets the same error, and retries or reports it.
                self._ready = inf
        self._ready += admitted
        now = asyncio.get_running_loop().time()
        self._hold_until_s = inf if admitted == waiting else min(self._hold_until_s, now + HOLD_S)
        return admitted

    def _holds_back_publisher(self, now_s: float) -> bool:
        pauses = (flow.held_back_since_s for flow in self.publishers)
        return any(since_s is not None and now_s - since_s >= HELD_BACK_S for since_s in pauses)

    async def _wait_for_room(self, capacity: int) -> int:
        """Wait until the queue has free capacity and return it, or return 0 if the consumers do not free any."""
        loop = asyncio.get_running_loop()
        until_s = min(loop.time() + ROOM_TIMEOUT_S, self._hold_until_s)
        while True:
            is_late = loop.time() >= until_s
            self._ready = ready = await self._count_ready()
            is_hold_over = loop.time() >= self._hold_until_s or self._holds_back_publisher(loop.time())
            if is_hold_over or (ready and self._are_consumers_behind) or (ready >= capacity and is_late):
                self._are_consumers_behind = True
                return 0
            self._are_consumers_behind = False
            if ready < capacity:
                return capacity - ready
            if not self._may_have_credit():
                return 0
            await asyncio.sleep(POLL_S)
