"""Chooses the active worker of a queue group with ``single_active_worker``, which delivers to one worker at a time.

Only the leader knows the order of the waiting workers. Leases are in the log and name their workers, so a new leader
continues with the worker that holds messages, and no other worker gets any meanwhile. If no worker holds any, nothing
is in flight whose order could suffer, and the first caller becomes active.

A waiting worker with a higher priority takes over as soon as the active one has settled its messages. The active one
gets no more meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import inf

from raftmq.core.partition.queues.leases import Leases
from raftmq.node.queues.request_types import ReceiveRequest

GONE_AFTER_MS = 5_000
"""A worker loses its place after this long without a call. The active worker must also be without a lease."""


class WorkerLine:
    """The workers of a single-active-worker queue group in order of arrival. The first is active. Times are ticks."""

    def __init__(self, leases: Leases) -> None:
        granted = sorted((lease.origin or number, lease.worker) for number, lease in leases if lease.outstanding)
        self._expiry_by_worker: dict[str, float] = {worker: inf for _, worker in granted[-1:]}
        """When each worker loses its place, or infinity while it is busy."""
        self._active_worker_priority = 0
        """The priority in the active worker's latest call."""
        self._is_handing_over = False

    @property
    def active(self) -> str | None:
        return next(iter(self._expiry_by_worker), None)

    @property
    def next_handover_at(self) -> float:
        """When the active worker will lose its place to another, or infinity if no timer is pending."""
        return next(iter(self._expiry_by_worker.values())) if len(self._expiry_by_worker) > 1 else inf

    def update(self, calling: Iterable[str], leases: Leases, now: float) -> None:
        """Update the list of workers. `calling` lists the workers of all pending calls, in order of arrival."""
        busy = dict.fromkeys(calling, inf)
        if (active := self.active) is not None and active in leases.holders:
            busy[active] = inf
        kept = {worker: min(at, now + GONE_AFTER_MS) for worker, at in self._expiry_by_worker.items() if at > now}
        self._expiry_by_worker = kept | busy

    def preempt(self, waiting: Sequence[ReceiveRequest], leases: Leases, *, is_granting: bool) -> None:
        """Hand over to the first waiting worker with the highest priority, if it outranks the active worker. The
        handover waits until the active worker has no lease and no lease request is in flight. Call this after
        ``update``."""
        active = self.active
        self._active_worker_priority = next(
            (call.priority for call in waiting if call.worker == active), self._active_worker_priority
        )
        rival = max(waiting, key=lambda call: call.priority, default=None)
        self._is_handing_over = rival is not None and rival.priority > self._active_worker_priority
        if rival is not None and self._is_handing_over and not is_granting and active not in leases.holders:
            self._expiry_by_worker = {rival.worker: inf} | self._expiry_by_worker
            self._active_worker_priority = rival.priority
            self._is_handing_over = False

    def may_deliver_to(self, worker: str) -> bool:
        return worker == self.active and not self._is_handing_over

    def leave(self, worker: str) -> None:
        self._expiry_by_worker.pop(worker, None)
