"""Lets a receive call that is retried at a new leader find the lease that an earlier leader granted to it.

Without that, the messages of a response that was lost in a failover would stay leased to a worker that never saw them,
and later messages would overtake them. The log does not hold attempt ids, but a lease's secret ends with a hash of one.
"""

from __future__ import annotations

from raftmq.common.ids import LeaseId
from raftmq.core.partition.queues.command_handlers import build_grant_result
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.node.queues.lease_secrets import TAG_BYTES, attempt_tag
from raftmq.node.queues.pending_receives import ReceiveLease


class InheritedLeases:
    """The leases with messages in flight that one queue group had when this leader's term began."""

    def __init__(self, state: QueueGroup | None) -> None:
        self._lease_ids_by_attempt_tag: dict[bytes, LeaseId] = {}
        for number, lease in state.leases if state is not None and state.leases.outstanding else ():
            if lease.outstanding and not lease.origin and not lease.producer_id:
                self._lease_ids_by_attempt_tag[lease.secret[-TAG_BYTES:]] = number

    def forget_if_ended(self, state: QueueGroup | None) -> None:
        """Forget the leases once none is left. Most are never asked for, because their response did arrive."""
        if self._lease_ids_by_attempt_tag and (state is None or not state.leases.outstanding):
            self._lease_ids_by_attempt_tag.clear()

    def take(self, attempt_id: str, state: QueueGroup | None, log_tick: int) -> ReceiveLease | None:
        """Return what is left of the lease that the call with `attempt_id` got, or None. Each is returned only once."""
        if not self._lease_ids_by_attempt_tag or state is None:
            return None
        number = self._lease_ids_by_attempt_tag.pop(attempt_tag(attempt_id), None)
        if number is None or (lease := state.leases.get(number)) is None:
            return None
        if not lease.outstanding or lease.deadline <= log_tick:
            return None
        return ReceiveLease(build_grant_result(state, number, lease, lease.in_flight_offsets()), lease.secret)
