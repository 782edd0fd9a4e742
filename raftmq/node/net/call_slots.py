"""Limits the concurrent gRPC calls of a node. A few of the calls beyond the limit are rejected, and the others wait."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from raftmq.errors import Overloaded, ShuttingDown
from raftmq.node.net.fair_semaphore import FairSemaphore
from raftmq.node.net.rejection_limit import RejectionLimit
from raftmq.node.scheduling.memory_budget import MemoryBudget

REJECTIONS_PER_S = 100
RETRY_AFTER_MS = 1_000
FEW_CALLS_DIVISOR = 32
"""A user has few calls if they are less than the limit divided by this."""
WAITING_FACTOR = 4
"""This many times the limit may wait for a slot."""
FREE_MEMORY_MIN = 1 / 4
"""No call waits on a node with less than this share of its memory left. A waiting call takes about 16 kB and its unread
request, whose size is unknown, so it is measured with the process and not reserved."""
WAIT_MAX_S = 30.0


class CallSlots:
    """Gives out `limit` slots. Users with few calls get up to half as many on top, so that no user can lock the others
    out.
    """

    def __init__(
        self, limit: int, budget: MemoryBudget | None = None, buffers_too_much: Callable[[], bool] = lambda: False
    ) -> None:
        self._buffers_too_much = buffers_too_much
        self._limit = limit
        self._memory_budget = budget
        self._slots = FairSemaphore(limit)
        self._calls_by_user: dict[str, int] = {}
        self.unstarted = 0
        """The calls that wait in a ``CallQueue``."""
        self._is_shutting_down = False
        self._rejections = RejectionLimit(REJECTIONS_PER_S)

    @property
    def used_slots(self) -> int:
        return self._limit - self._slots.free

    @property
    def waiting_calls(self) -> int:
        """The calls that wait for their start or for a slot. Their requests are not read yet."""
        return self.unstarted + self._slots.waiting

    @property
    def _is_memory_short(self) -> bool:
        return (
            self._memory_budget is not None
            and self._memory_budget.allowed_bytes < self._memory_budget.capacity * FREE_MEMORY_MIN
        )

    def has_room_to_wait(self) -> bool:
        return self.waiting_calls < WAITING_FACTOR * self._limit and not (
            self._is_memory_short or self._buffers_too_much()
        )

    def check_total(self, unidentified: int) -> None:
        """Raise Overloaded if even a user with few calls gets no slot. `unidentified` calls are being authenticated.

        Raises ShuttingDown after ``end_waits``.
        """
        if self._is_shutting_down:
            raise _shutting_down_error()
        if unidentified - self._slots.free >= self._limit // 2:
            raise self._overloaded_error()

    def take(self, user: str) -> bool:
        """Take a slot if that needs no wait, and return whether it was taken."""
        user_calls = self._calls_by_user.get(user, 0)
        if self._slots.free <= 0 and user_calls >= self._limit // FEW_CALLS_DIVISOR:
            return False
        self._slots.free -= 1
        self._calls_by_user[user] = user_calls + 1
        return True

    async def wait(self, user: str, method: str) -> None:
        """Wait for a slot after ``take`` has failed. Raises Overloaded or ShuttingDown.

        Methods take turns as users do, so that acknowledgements do not wait behind their own user's flood.
        """
        if self._is_memory_short:
            self._slots.reject(1, self._overloaded_error)  # so a flood that goes on frees the memory of those that wait
        elif not self._rejections.may_reject() and self.has_room_to_wait():
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_MAX_S):
                    await self._slots.acquire((user, method))
                self._calls_by_user[user] = self._calls_by_user.get(user, 0) + 1
                return
        raise self._overloaded_error()

    def release(self, user: str, method: str) -> None:
        if left := self._calls_by_user.pop(user) - 1:
            self._calls_by_user[user] = left
        # Other users' streams may hold all regular slots indefinitely.
        has_few = left < self._limit // FEW_CALLS_DIVISOR
        if not (self._slots.waiting and has_few and self._slots.hand_over((user, method))):
            self._slots.release()

    def open(self) -> None:
        """Admit calls again after ``end_waits``."""
        self._is_shutting_down = False

    def end_waits(self) -> None:
        self._is_shutting_down = True
        self._slots.reject(self._slots.waiting, _shutting_down_error)

    def _overloaded_error(self) -> Overloaded:
        return Overloaded(f"{self._limit} calls are already in flight on this node", retry_after_ms=RETRY_AFTER_MS)


def _shutting_down_error() -> ShuttingDown:
    return ShuttingDown("this node is shutting down: connect to another node")
