"""Replica recovery: opening a replica from disk, replica tombstones, rebuilding after damage, and loss of quorum."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from random import Random
from typing import Protocol

from google.protobuf.message import DecodeError

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, LogIndex, Offset, ReplicaId, Term, Tick
from raftmq.core.raft.config import RaftConfig
from raftmq.core.raft.errors import MembershipRefused
from raftmq.core.raft.node import RaftNode
from raftmq.core.raft.types import InitialState, Membership
from raftmq.core.records.compacted_segment import SegmentRow
from raftmq.core.state_machine_factory import AnyMachine, machine_of
from raftmq.errors import PreconditionFailed
from raftmq.internal.v1 import storage_pb2
from raftmq.node.io_interfaces import Anchor, PutNode, ReplicaRow, StorageError, Store
from raftmq.node.replica.compaction.segment import read_segment
from raftmq.node.replica.interfaces import Rounds
from raftmq.node.replica.liveness.election_timeout import AdaptiveTimeout
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from raftmq.node.replica.liveness.leader_tracking import ReplicaEvents
from raftmq.node.replica.log import Extents
from raftmq.node.replica.log_summary import LogSummary, read_log
from raftmq.node.replica.replica import Replica, ReplicaHost, ReplicaOwner
from raftmq.node.replica.state_loading import load_machine
from raftmq.node.replica.stored_metadata import may_rebuild, rebuilt_row


class _OpeningOwner(ReplicaOwner, Protocol):
    """The owner of a replica, with what the replica's Raft core asks about the other nodes."""

    heartbeats: NodeHeartbeats
    adaptive_timeout: AdaptiveTimeout
    rebuilder: ReplicaRebuilder

    def campaign_allowed(self, replica: Replica) -> bool: ...


@frozen
class ReplicaOpener:
    """Opens replicas from their stored metadata and logs."""

    owner: _OpeningOwner
    store: Store
    config: RaftConfig
    rng: Random
    now: Tick

    def open(self, row: ReplicaRow) -> Replica:
        """Open the replica that the stored metadata `row` describes, as it was when its process ended. Raises
        StorageError if the log is damaged.
        """
        machine = load_machine(row, self.store)
        log = read_log(self.store, row, machine.applied_index)
        return self._assemble(row, machine, log, _compacted_segment(row, self.store))

    def open_or_replace(self, row: ReplicaRow) -> Replica:
        """Open a replica from disk. If it is damaged, return an empty replacement that will catch up from the leader,
        or a halted placeholder if it may not be rebuilt.
        """
        try:
            return self.open(row)
        except StorageError as error:
            damage = str(error)
        other = self.owner.rebuilder.start_over(row, damage)
        if other is not None:
            return self.open(other)
        group = self.create(replace(row, raft_start=LogIndex(1), anchor=Anchor(), commit_index=LogIndex(0)))
        group.halt(damage)
        return group

    def create(self, row: ReplicaRow) -> Replica:
        """Create a new, empty replica from its metadata `row`, without reading from disk."""
        return self._assemble(row, machine_of(row.group, row.kind), LogSummary([], Extents()), None)

    def _assemble(self, row: ReplicaRow, machine: AnyMachine, log: LogSummary, segment: SegmentRow | None) -> Replica:
        last = LogIndex(row.raft_start - 1) if log.last is None else log.last.index
        if machine.applied_index > last:
            raise StorageError(
                f"Raft group {row.group}: the state machine is at log index {machine.applied_index}, but the log "
                f"ends at {last}"
            )
        if machine.applied_index < row.raft_start - 1:
            raise StorageError(
                f"Raft group {row.group}: the state machine is at log index {machine.applied_index}, but the log "
                f"begins at {row.raft_start}"
            )
        restored = InitialState(
            hard_state=row.hard_state,
            memberships=row.memberships,
            start_index=row.raft_start,
            start_term=row.anchor.term,
            last_index=last,
            runs=tuple(log.terms),
            commit_index=max(machine.applied_index, min(row.commit_index, last)),
            applied_index=machine.applied_index,
            suspect=row.suspect,
        )
        owner = self.owner

        def replica() -> Replica:
            found = reference()
            assert found is not None, "only its replica drives a Raft node"
            return found

        node = RaftNode(
            self.config, owner.me, restored, self.rng, self.now,
            last_contact=lambda member: owner.heartbeats.last_contact(replica(), member),
            campaign_allowed=lambda: owner.campaign_allowed(replica()),
            adaptive_timeout=owner.adaptive_timeout.with_leader,
            is_dead=owner.heartbeats.is_dead,
            unread_since=owner.adaptive_timeout.unread_since,
        )  # fmt: skip
        opened = Replica(row, node, machine, self.store, log, segment, owner)
        # A cycle would keep a removed replica's state forever: the collector skips what was loaded at the start.
        reference = weakref.ref(opened)
        return opened


def _compacted_segment(row: ReplicaRow, store: Store) -> SegmentRow | None:
    segment = read_segment(store, row.generation)
    if segment is not None and segment.before < row.anchor.offset:
        raise StorageError(
            f"Raft group {row.group}: the compacted segment ends at offset {segment.before}, but the log begins at "
            f"{row.anchor.offset}"
        )
    return segment


KEY = "departed"


class ReplicaTombstones:
    """Remembers the terms of replicas that were removed from this disk, for as long as their Raft groups exist.

    Members are identified by node and disk, so peers cannot tell a recreated replica from the one that was removed from
    this disk. But it starts empty. A member that missed the configuration change still counts it as a voter: that
    member might win an election with the vote of an empty log, or a deposed leader might commit with the help of a
    replica that forgot the newer term. So the term is kept when the data is removed. A returning replica starts in that
    term as *suspect*, and has no vote until a leader has brought it up to date.

    Unlike the term of a disk that lost its tail, this term need not be raised. The previous replica acknowledged
    entries only in this term or earlier ones, so a leader of this or a later term that has committed an entry of its
    own holds all of them that were committed. And any other replica that requests a vote in this same term has no entry
    of that term, and is rejected by a log that has one.
    """

    def __init__(self, store: Store, owner: Rounds) -> None:
        """Load the tombstones. Raises StorageError if their stored list cannot be read."""
        self._owner = owner
        self._terms: dict[GroupId, Term] = {}
        row = store.node_value(KEY)
        if row is None:
            return
        try:
            message = storage_pb2.DepartedRow.FromString(row)
        except DecodeError as error:
            raise StorageError(f"the stored list of removed replicas cannot be read: {error}") from error
        self._terms = {GroupId(each.group): Term(each.term) for each in message.replicas}

    def term(self, group: GroupId) -> Term | None:
        """Return the last term of the Raft group's removed replica, or None if there was none."""
        return self._terms.get(group)

    @property
    def newest_term(self) -> Term:
        """The highest term of any removed replica."""
        return max(self._terms.values(), default=Term(0))

    @property
    def groups(self) -> list[GroupId]:
        return sorted(self._terms)

    def left(self, group: GroupId, term: Term) -> None:
        """Remember the last term of a replica that is being removed from this disk."""
        self._terms[group] = max(term, self._terms.get(group, Term(0)))
        self._put()

    def forget(self, groups: Iterable[GroupId]) -> None:
        """Drop the tombstones of deleted Raft groups."""
        if [group for group in groups if self._terms.pop(group, None) is not None]:
            self._put()

    def _put(self) -> None:
        message = storage_pb2.DepartedRow()
        for group, term in sorted(self._terms.items()):
            message.replicas.add(group=group, term=term)
        self._owner.write([PutNode(KEY, message.SerializeToString(deterministic=True))])


class ReplicaRebuilder:
    """Replaces a damaged replica with an empty one that cannot vote yet (it is marked ``suspect``), and keeps the
    damaged data until the replacement has caught up.

        damaged generation   |== what can still be read ==|x|====|   kept ............................ dropped
        new generation                                               | appends, or a snapshot | whole: suspect no more

    Single entries could be fetched again and put back. But damage is seldom limited to one row, the rows of
    four column families would have to be recreated for each entry, and a replica that has lost acknowledged entries
    must not vote meanwhile. A suspect replica already handles all of that, and a snapshot verifies everything that it
    brings. So the whole replica is fetched. That costs a copy of one partition, and leaves one recovery path instead of
    two.

    A read must fail twice. A single failure may be a transient bit flip, and a majority of replicas rebuilding
    needlessly would leave the partition without a leader.

    The damaged data stays on disk until the new generation holds everything that was committed, so nothing is lost if
    the same damage appears everywhere (a bug, not a disk). A replica is rebuilt only if the others form a majority
    without it, because otherwise no leader could clear its suspect state; a partition with one or two replicas is left
    as it is. It is rebuilt only once per process, because a disk that damages it twice is likely to keep doing so.

    The replica's own row (term, vote, configurations, generation) cannot be repaired this way. A rebuilt replica keeps
    its term and never votes twice in it only because of that row, which also tells it who the other members are and
    where its old data lies. The row's key identifies only the group. Rows are also small, so one file block holds the
    rows of many groups: if a block is damaged, the scan cannot even tell which other rows it held, and a replica that
    is mistaken for a new one may vote. So the store refuses to open and tells the operator what to do
    (``storage/startup_verification.py``). An empty disk is a new store, whose votes do not count until an operator has
    admitted it.
    """

    def __init__(self, owner: Rounds, events: ReplicaEvents) -> None:
        self._owner = owner
        self._events = events
        self._started_over: set[GroupId] = set()

    def found(self, replica: Replica, reason: str) -> None:
        """Handle damage that a reader found. A replica that cannot be rebuilt keeps running, as the rest may be
        intact."""
        if self._may(replica.row):
            replica.halt(reason, is_damaged=True)
            self._owner.touch(replica.id)

    def look(self, replica: Replica) -> ReplicaRow | None:
        """Decide whether to rebuild a replica that halted because its data is damaged. Return the metadata of its empty
        replacement, or None if it stays halted.
        """
        replica.damage_noted()
        return self.start_over(replica.row, replica.halted or "")

    def start_over(self, row: ReplicaRow, reason: str) -> ReplicaRow | None:
        """Return the metadata of the empty replica that replaces a damaged one, or None if it may not be rebuilt."""
        if not self._may(row):
            return None
        self._started_over.add(row.group)
        self._events.replica_started_over(row.group, reason)
        new, ops = rebuilt_row(row, self._owner.new_generation())
        self._owner.write(ops, must_sync=True)
        return new

    def _may(self, row: ReplicaRow) -> bool:
        return row.group not in self._started_over and may_rebuild(row, self._owner.me)


@frozen
class SurvivingReplica:
    """The state of one surviving replica, as reported during recovery from a lost quorum."""

    replica: ReplicaId
    group: GroupId
    term: Term
    last_term: Term
    last_index: LogIndex
    membership: Membership
    leads: bool = False
    votes: bool = True
    """Whether it may vote: it is neither suspect nor halted."""
    reads: bool = True
    """Whether its log can be read."""
    high_watermark: Offset = Offset(0)
    """This replica knows that the records before this offset are committed."""
    end_offset: Offset = Offset(0)
    wall_ms: int = 0
    """When its last entry was appended, or 0 if it has none or a leader is known."""


class RecoveryParticipant:
    """Carries out this node's steps in the recovery of Raft groups that have lost their quorum.

    ``raft/forced_reconfiguration.py`` describes the steps and why they are safe, and ``controller/recovery.py`` makes
    the decisions. There is one instance per node. Its methods raise PreconditionFailed if a replica is not in the state
    that a step expects.
    """

    def __init__(self, owner: ReplicaHost) -> None:
        self._owner = owner

    def stand_back(self, terms: Mapping[GroupId, Term], now: Tick, durable: Callable[[], None]) -> None:
        """Run step 1 of recovery from a lost quorum (``RaftNode.stand_back``): the local replicas of these Raft groups
        become followers in the given terms, and stop voting. `durable` is called once all of them have persisted this.
        """
        for group_id, term in sorted(terms.items()):
            self._do(group_id, lambda group, term=term: group.node.stand_back(term, now))  # type: ignore[misc]
        self._owner.write([], durable, must_sync=True)

    def lead_alone(
        self, groups: Mapping[GroupId, tuple[Term, frozenset[ReplicaId]]], now: Tick, durable: Callable[[], None]
    ) -> None:
        """Run step 2 of quorum recovery: make the local replica the leader and only voter of each of these Raft groups,
        with the given term and learners.
        """
        for group_id, (term, learners) in sorted(groups.items()):
            self._do(
                group_id,
                lambda group, term=term, learners=learners: group.node.lead_alone(term, learners, now),  # type: ignore[misc]
            )
        self._owner.write([], durable, must_sync=True)

    def _do(self, group_id: GroupId, step: Callable[[Replica], None]) -> None:
        replica = self._owner.group(group_id)
        if replica is None:
            return  # its topic was deleted: this node may have only just learned that
        if replica.is_out_of_service:
            raise PreconditionFailed(
                f"the replica of Raft group {group_id} on this node is halted or is installing a snapshot"
            )
        try:
            step(replica)
        except MembershipRefused as error:
            raise PreconditionFailed(f"Raft group {group_id}: {error}") from None
        self._owner.touch(group_id)


def held(replica: Replica) -> SurvivingReplica:
    """Return the state of `replica` that the controller needs to plan the recovery from a lost quorum."""
    node = replica.node
    last_term = node.term_at(node.last_index)
    return SurvivingReplica(
        replica.me,
        replica.id,
        node.term,
        Term(0) if last_term is None else last_term,
        node.last_index,
        node.membership,
        leads=replica.is_leader,
        votes=replica.halted is None and not node.suspect,
        reads=replica.halted is None,
        high_watermark=replica.machine.next_offset,
        end_offset=replica.end_offset,
        wall_ms=0 if node.leader is not None else _last_stamp(replica),
    )


def _last_stamp(replica: Replica) -> int:
    if replica.node.last_index < replica.row.raft_start:
        return replica.row.anchor.wall_ms
    try:
        return replica.header(replica.node.last_index).wall_ms
    except StorageError:
        return 0
