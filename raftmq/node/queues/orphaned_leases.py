"""Releases the records that members of Kafka share groups acquired from an earlier leader.

Their delivery tokens lived only in that leader's share sessions, so nobody can acknowledge them any more. As in Kafka,
they become available at once, and their delivery count does not rise.
"""

from __future__ import annotations

from raftmq.common.ids import LeaseId
from raftmq.core.partition.queues.commands import QueueAnswer, Settle, SettleKind
from raftmq.errors import RaftmqError
from raftmq.node.queues.views import GroupView

_PREFIX = "kafka-share-"
_WORKER_BYTES_MAX = 128


def share_member_worker_name(member_id: str) -> str:
    """Return the name under which a member of a share group leases records."""
    return (_PREFIX + member_id).encode()[:_WORKER_BYTES_MAX].decode(errors="ignore")


class OrphanedLeases:
    """The leases of share members that one queue group had when this leader's term began."""

    def __init__(self, group: GroupView) -> None:
        self._group = group
        self._first_lease_id_of_term = 0 if group.state is None else group.state.next_lease
        """Leases from this id on were granted in this term. It is 0 once no orphan is left."""
        self._releases_in_flight = 0

    def release(self) -> bool:
        """Start to release them, and return whether any is left. Repeat the call until none is."""
        group = self._group
        state = self._group.state
        if not self._first_lease_id_of_term or self._releases_in_flight or state is None:
            return bool(self._releases_in_flight)
        has_members = any(worker.startswith(_PREFIX) for worker in state.leases.holders)
        for number, lease in state.leases if has_members else ():
            granted = LeaseId(lease.origin or number)
            if granted < self._first_lease_id_of_term and lease.outstanding and lease.worker.startswith(_PREFIX):
                offsets = list(lease.in_flight_offsets())
                op = Settle(group.queue, granted, lease.secret, SettleKind.RELEASE, offsets, undelivered=True)
                self._releases_in_flight += 1
                group.outputs.submit(op, self._on_release_done)
        if not self._releases_in_flight:
            self._first_lease_id_of_term = 0
        return bool(self._releases_in_flight)

    def _on_release_done(self, _answer: QueueAnswer | RaftmqError) -> None:
        self._releases_in_flight -= 1
