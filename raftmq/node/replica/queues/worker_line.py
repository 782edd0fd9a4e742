"""Whose turn it is in a group with ``single_active_worker``.

Only the leader knows the line. The leases are in the log, and name their workers: so a new leader goes on with the
worker that has messages, and no other gets any beside it. Where none has any, nothing is under way whose order could
suffer, and the first to ask is active.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from raftmq.core.partition.queues.leases import Leases

GONE_AFTER_S = 5.0
"""A worker loses its place that has had no call for so long; the active one, neither a call nor a lease."""


class WorkerLine:
    """Workers in the order of their arrival; the first is active. Times are seconds of the loop's clock."""

    def __init__(self, leases: Leases) -> None:
        granted = sorted((lease.origin or number, lease.worker) for number, lease in leases if lease.outstanding)
        self._gone_at: dict[str, float] = {worker: inf for _, worker in granted[-1:]}
        """When each loses its place; inf: it is busy."""

    @property
    def active(self) -> str | None:
        return next(iter(self._gone_at), None)

    @property
    def changes_at(self) -> float:
        """When the active one loses its place to another; inf: not by time alone."""
        return next(iter(self._gone_at.values())) if len(self._gone_at) > 1 else inf

    def update(self, calling: Iterable[str], leases: Leases, now: float) -> None:
        """`calling`: the workers of all calls that have no answer yet, in the order of these."""
        busy = dict.fromkeys(calling, inf)
        if (active := self.active) is not None and active in leases.holders:
            busy[active] = inf
        kept = {worker: min(at, now + GONE_AFTER_S) for worker, at in self._gone_at.items() if at > now}
        self._gone_at = kept | busy

    def leave(self, worker: str) -> None:
        self._gone_at.pop(worker, None)
