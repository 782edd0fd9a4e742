"""Decides whether a damaged replica may start again empty, which is the last resort.

    damaged generation   |== what can still be read ==|x|====|   kept ............................ dropped
    new generation                                               | appends, or a snapshot | whole: suspect no more

The empty replica is *suspect*: it cannot vote until it has caught up. So it needs the consent of the group's leader,
who names the *survivors*: the voters that are in sync, and that have not had its consent in this term. They must be a
majority, and the leader itself must have no known damage. So one of two replicas is never emptied. An operator moves it
instead, which keeps its vote until the new replica has everything.

Two replicas cannot cost the quorum together. Within a term, one leader counts all consents. And a replica acts on a
consent only while its own term is not higher. A survivor of a later term has that term, so it ignores every older
consent that is still on its way.

The damaged data stays on disk until the new generation holds everything that was committed. By then each entry has been
read from another replica, and verified here. A replica is rebuilt only once per process, because a disk that damages it
twice is likely to keep doing so.

The replica's own row (term, vote, configurations, generation) cannot be repaired this way. A rebuilt replica keeps
its term and never votes twice in it only because of that row, which also tells it who the other members are and
where its old data lies. The row's key identifies only the group. Rows are also small, so one file block holds the
rows of many groups: if a block is damaged, the scan cannot even tell which other rows it held, and a replica that
is mistaken for a new one may vote. So the store refuses to open and tells the operator what to do
(``storage/startup_verification.py``). An empty disk is a new store, whose votes do not count until an operator has
admitted it.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, ReplicaId, Term, Tick
from raftmq.core.raft.membership import majority, voter_sets
from raftmq.core.raft.messages import HeartbeatReply
from raftmq.errors import NotLeader, PreconditionFailed
from raftmq.node.io_interfaces import ReplicaRow
from raftmq.node.replica.liveness.leader_tracking import ReplicaEvents
from raftmq.node.replica.repair.damage import DamageLog
from raftmq.node.replica.replica import Replica, ReplicaHost
from raftmq.node.replica.status import ReplicaStatus
from raftmq.node.replica.stored_metadata import rebuilt_row

NEEDS_MOVE = "the partition's only other replica is no majority. Replace this one with 'raftmq cluster move-replica'"


class RebuildConsent(NamedTuple):
    """A leader's permission for one replica to start again empty."""

    term: Term
    stored_bytes: int
    """The size of the leader's replica, which the new one will have too."""


class _RebuildHost(ReplicaHost, Protocol):
    damage: DamageLog
    events: ReplicaEvents

    def reopen(self, row: ReplicaRow) -> None: ...


class ReplicaRebuilder:
    """Gives a leader's consent, and acts on that of other leaders."""

    def __init__(self, host: _RebuildHost) -> None:
        self._host = host
        self._expected_rebuild_sizes: dict[GroupId, int] = {}
        """The size that each replica which this process has emptied was expected to reach."""

    def allow_rebuild(self, group: GroupId, applicant: ReplicaId, term: Term, now: Tick) -> RebuildConsent:
        """As the leader, allow `applicant`, which is in `term`, to start again empty. Raises NotLeader or
        PreconditionFailed."""
        replica = self._host.group(group)
        if replica is None or replica.leadership is None or not replica.can_serve():
            raise NotLeader("this node does not lead the partition")
        if term > replica.leadership.term:
            # It would ignore this leader's consent, and a halted replica cannot announce its term through Raft.
            replica.step(HeartbeatReply(applicant, replica.me, term), now)
            self._host.touch(group)
            raise NotLeader("a new leader has to be elected first, because the damaged replica has a later term")
        if replica in self._host.damage.replicas():
            raise PreconditionFailed("the leader's replica is damaged too")
        leadership = replica.leadership
        survivors = set(leadership.in_sync.caught_up(now)) - leadership.rebuilding - {applicant}
        if any(len(voters & survivors) < majority(len(voters)) for voters in voter_sets(replica.node.membership)):
            is_pair = group != CONTROLLER_GROUP and len(replica.node.membership.voters) == 2
            raise PreconditionFailed(
                NEEDS_MOVE if is_pair else "the other replicas that are in sync are not a majority"
            )
        leadership.rebuilding.add(applicant)
        return RebuildConsent(leadership.term, replica.stored_bytes)

    def may_start_over(self, replica: Replica) -> bool:
        """Return whether the replica should ask for consent at all."""
        return replica.id not in self._expected_rebuild_sizes and replica.status is not ReplicaStatus.HALTED

    def start_over(self, replica: Replica, reason: str, consent: RebuildConsent, spare_bytes: int) -> None:
        """Replace `replica` with an empty one. Raises PreconditionFailed if the consent is outdated, or if a second
        copy does not fit into `spare_bytes` beside the other rebuilds in progress."""
        is_current = self._host.group(replica.id) is replica and replica.generation == replica.row.generation
        if not is_current or not self.may_start_over(replica) or replica.newest_term > consent.term:
            raise PreconditionFailed("the replica or its leader has changed")
        for group, size in self._expected_rebuild_sizes.items():
            if (other := self._host.group(group)) is not None and other.row.damaged is not None:
                spare_bytes -= max(0, size - other.stored_bytes)
        if consent.stored_bytes > spare_bytes:
            raise PreconditionFailed(
                f"a new copy needs {consent.stored_bytes / 1e6:,.0f} MB, but the disk can spare only "
                f"{max(0, spare_bytes) / 1e6:,.0f} MB"
            )
        self._expected_rebuild_sizes[replica.id] = consent.stored_bytes
        self._host.events.on_replica_started_over(replica.id, reason)
        row, ops = rebuilt_row(replica.row, self._host.new_generation())
        self._host.write(ops, must_sync=True)
        self._host.reopen(row)
