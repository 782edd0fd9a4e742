"""Bounds the requests that wait for a partition which is full, or has no leader that answers.

Such a wait ends only when somebody else acts, and that may take the very memory which the waiting requests hold. So
they share a small pool. A partition takes more of it only while it has less than is left, and a request that finds no
room fails at once with the retriable error that it would have got at its deadline.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from raftmq.common.ids import GroupId
from raftmq.node.scheduling.memory_budget import UNCOUNTED_BYTES, MemoryBudget
from raftmq.node.scheduling.scheduler import Flow, current_flow

POOL_SHARE = 8
"""The pool is the budget's limit for blocked messages, divided by this."""
CONNECTION_SHARE = 4


class BlockedWrites:
    def __init__(self, budget: MemoryBudget) -> None:
        self._budget = budget
        self._total_bytes = 0
        self._bytes_by_partition = Counter[GroupId]()

    def has_room(self, partition: GroupId, size: int) -> bool:
        """Return whether a request may wait. One of any size may while half of the pool is free."""
        free_bytes = self._pool_bytes - self._total_bytes
        fits = self._bytes_by_partition[partition] + size <= free_bytes
        return fits or size <= UNCOUNTED_BYTES or self._total_bytes <= free_bytes

    def should_pause(self, flow: Flow) -> bool:
        """Return whether a connection should leave further requests in its socket, so that none has to be rejected."""
        return flow.blocked_bytes > self._pool_bytes // CONNECTION_SHARE

    @contextmanager
    def hold(self, partition: GroupId, size: int) -> Iterator[None]:
        """Count a request of the running step while it waits."""
        flow = current_flow()
        self._count(partition, flow, size)
        try:
            yield
        finally:
            self._count(partition, flow, -size)

    @property
    def _pool_bytes(self) -> int:
        return self._budget.blocked_bytes_max // POOL_SHARE

    def _count(self, partition: GroupId, flow: Flow | None, change: int) -> None:
        self._total_bytes += change
        if held := self._bytes_by_partition.pop(partition, 0) + change:
            self._bytes_by_partition[partition] = held
        if flow is not None:
            flow.blocked_bytes += change
