"""Replica recovery: opening a replica from disk, replica tombstones, and loss of quorum."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import Protocol

from google.protobuf.message import DecodeError

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, LogIndex, Offset, ReplicaId, Term, Tick
from raftmq.core.raft.config import RaftConfig
from raftmq.core.raft.errors import MembershipRefused
from raftmq.core.raft.node import RaftNode
from raftmq.core.raft.types import HardState, InitialState, Membership
from raftmq.core.records.compacted_segment import SegmentSummary
from raftmq.core.records.state_machine import StateMachine
from raftmq.errors import PreconditionFailed
from raftmq.internal.v1 import storage_pb2
from raftmq.node.io_interfaces import DropReplica, LogAnchor, PutNodeValue, PutReplica, ReplicaRow, StorageError, Store
from raftmq.node.replica.interfaces import RoundScheduler
from raftmq.node.replica.liveness.election_timeout import AdaptiveTimeout
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from raftmq.node.replica.log import Extents
from raftmq.node.replica.log_summary import LogSummary, read_log
from raftmq.node.replica.repair.damage import DamageLog
from raftmq.node.replica.repair.set_aside import committed_end_offset, set_aside_row
from raftmq.node.replica.replica import Replica, ReplicaHost, ReplicaOwner
from raftmq.node.replica.state_loading import load_machine
from raftmq.node.replica.status import ReplicaStatus
from raftmq.node.replica.stored_metadata import abandoned_install_row
from raftmq.node.replica.tiers.stored_segment import read_segment_summary


class _OpeningOwner(ReplicaOwner, ReplicaHost, Protocol):
    """The owner of a replica, with what the replica's Raft core asks about the other nodes."""

    damage: DamageLog
    heartbeats: NodeHeartbeats
    adaptive_timeout: AdaptiveTimeout

    def campaign_allowed(self, replica: Replica) -> bool: ...


@frozen
class ReplicaOpener:
    """Opens replicas from their stored metadata and logs."""

    owner: _OpeningOwner
    store: Store
    config: RaftConfig
    rng: Random
    now: Tick
    is_starting: bool
    """Whether the node is loading its replicas, and has not run yet."""

    def open(self, row: ReplicaRow) -> Replica:
        """Open the replica that the stored metadata `row` describes, as it was when its process ended.

        If that fails twice, return a halted replica that holds nothing but `row`. It changes nothing on disk, and the
        repair opens it again.
        """
        row, ops = abandoned_install_row(row)  # a snapshot that an earlier process did not finish
        self.owner.write(ops)
        with suppress(StorageError):
            replica = self._load(row)
            return self._recover_set_aside(replica) or replica
        try:
            return self._load(row)
        except StorageError as error:
            replica = self.create(replace(row, raft_start=LogIndex(1), anchor=LogAnchor(), commit_index=LogIndex(0)))
            replica.row = row
            self.owner.on_damage_found(replica, error)
            replica.halt(str(error), is_damaged=True)
            return replica

    def _load(self, row: ReplicaRow) -> Replica:
        machine = load_machine(self.owner.create_machine, row, self.store)
        scan_headers = partial(self.owner.damage.scan_headers, self.store)
        log = read_log(self.store, row, machine.applied_index, _offloaded_log_start(row, machine), scan_headers)
        replica = self._assemble(row, machine, log, _load_compacted_segment(row, self.store))
        replica.has_stand_ins = any(file.stand_ins for file in self.owner.damage.files_of(replica))
        return replica

    def _recover_set_aside(self, replica: Replica) -> Replica | None:
        """Return the replica with the data that a rebuild has set aside, if that is readable again and the rebuild has
        received nothing yet. Earlier releases also set aside the data of replicas whose files were only absent, even on
        all nodes at once.

        The replica stays suspect in its raised term. It has acknowledged nothing since, so nothing is forgotten.
        """
        empty = replica.row
        if not self.is_starting or empty.damaged is None or not empty.suspect or replica.node.last_index:
            return None
        with suppress(StorageError):
            if (row := set_aside_row(self.owner.create_machine, self.store, empty)) is not None:
                taken_back = self._load(row)
                self.owner.write([PutReplica(row), DropReplica(row.group, empty.generation)], must_sync=True)
                return taken_back
        return None

    def create(self, row: ReplicaRow) -> Replica:
        """Create a new, empty replica from its metadata `row`, without reading from disk."""
        return self._assemble(row, self.owner.create_machine(row.group, row.kind), LogSummary([], Extents()), None)

    def _assemble(
        self, row: ReplicaRow, machine: StateMachine, log: LogSummary, segment: SegmentSummary | None
    ) -> Replica:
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
            live_replica = reference()
            assert live_replica is not None, "only its replica drives a Raft node"
            return live_replica

        node = RaftNode(
            self.config, owner.me, restored, self.rng, self.now,
            last_contact=lambda member: owner.heartbeats.last_contact(replica(), member),
            campaign_allowed=lambda: owner.campaign_allowed(replica()),
            adaptive_timeout=owner.adaptive_timeout.timeout_for_leader,
            is_dead=owner.heartbeats.is_dead,
            unread_since=owner.adaptive_timeout.overdue_heartbeat_sent_at,
        )  # fmt: skip
        opened = Replica(row, node, machine, self.store, log, segment, owner)
        # A cycle would keep a removed replica's state forever: the collector skips what was loaded at the start.
        reference = weakref.ref(opened)
        return opened


def _offloaded_log_start(row: ReplicaRow, machine: StateMachine) -> Offset | None:
    """Return the log start of a partition that has uploaded segments. Raises StorageError if its manifest has a gap."""
    manifest = machine.offloaded_manifest
    if manifest is None:
        return None
    if not manifest.covers_until(machine.log_start_offset, row.anchor.offset):
        raise StorageError(f"Raft group {row.group}: the manifest lacks records before offset {row.anchor.offset}")
    return machine.log_start_offset


def _load_compacted_segment(row: ReplicaRow, store: Store) -> SegmentSummary | None:
    segment = read_segment_summary(store, row.generation)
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

    def __init__(self, store: Store, owner: RoundScheduler) -> None:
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
        self._terms = {GroupId(reported.group): Term(reported.term) for reported in message.replicas}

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

    def note_removed(self, group: GroupId, term: Term) -> None:
        """Remember the last term of a replica that is being removed from this disk."""
        self._terms[group] = max(term, self._terms.get(group, Term(0)))
        self._persist()

    def forget(self, groups: Iterable[GroupId]) -> None:
        """Drop the tombstones of deleted Raft groups."""
        if [group for group in groups if self._terms.pop(group, None) is not None]:
            self._persist()

    def _persist(self) -> None:
        message = storage_pb2.DepartedRow()
        for group, term in sorted(self._terms.items()):
            message.replicas.add(group=group, term=term)
        self._owner.write([PutNodeValue(KEY, message.SerializeToString(deterministic=True))])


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
    is_damaged: bool = False
    """Whether damage has halted it. It can be rebuilt once the group has a leader."""
    damaged_end_offset: Offset = Offset(0)
    """How far the damaged data reaches that halted it, or that its rebuild has set aside."""


class RecoveryParticipant:
    """Carries out this node's steps in the recovery of Raft groups that have lost their quorum.

    ``raft/forced_reconfiguration.py`` describes the steps and why they are safe, and ``controller/recovery.py`` makes
    the decisions. There is one instance per node. Its methods raise PreconditionFailed if a replica is not in the state
    that a step expects.
    """

    def __init__(self, owner: ReplicaHost, store: Store) -> None:
        self._owner = owner
        self._store = store

    def describe_survivor(self, replica: Replica) -> SurvivingReplica:
        """Return the state of `replica` that the controller needs to plan a recovery."""
        node = replica.node
        row = replica.row
        last_term = node.term_at(node.last_index)
        is_damaged = replica.status is ReplicaStatus.DAMAGED
        damaged = [row.generation] if is_damaged else []
        if row.damaged is not None:
            damaged.append(row.damaged)
        damaged_ends = [
            committed_end_offset(self._owner.create_machine, self._store, row, generation) for generation in damaged
        ]
        return SurvivingReplica(
            replica.me,
            replica.id,
            replica.newest_term,
            Term(0) if last_term is None else last_term,
            node.last_index,
            node.membership,
            leads=replica.is_leader,
            votes=not replica.status.is_halted and not node.suspect,
            reads=not replica.status.is_halted,
            high_watermark=replica.machine.next_offset,
            end_offset=replica.end_offset,
            wall_ms=0 if node.leader is not None else _last_entry_wall_ms(replica),
            is_damaged=is_damaged or None in damaged_ends,  # The plan must name a copy of unknown size too.
            damaged_end_offset=max(filter(None, damaged_ends), default=Offset(0)),
        )

    def prepare_recovery(self, terms: Mapping[GroupId, Term], now: Tick, durable: Callable[[], None]) -> None:
        """Run step 1 of recovery from a lost quorum (``RaftNode.prepare_recovery``): the local replicas of these Raft
        groups become followers in the given terms, and stop voting. `durable` is called once all of them have persisted
        this.
        """
        for group_id, term in sorted(terms.items()):
            if (replica := self._owner.group(group_id)) is not None and replica.status is ReplicaStatus.DAMAGED:
                if term <= replica.newest_term:
                    raise PreconditionFailed(f"Raft group {group_id}: term {term} is not above that of this replica")
                # Its Raft core is stopped, but a repair or a restart may open it again.
                replica.row = replace(replica.row, hard_state=HardState(term), suspect=True)
                self._owner.write([PutReplica(replica.row)])
            else:
                self._run_step(group_id, lambda group, term=term: group.node.prepare_recovery(term, now))  # type: ignore[misc]
        self._owner.write([], durable, must_sync=True)

    def become_sole_voter(
        self, groups: Mapping[GroupId, tuple[Term, frozenset[ReplicaId]]], now: Tick, durable: Callable[[], None]
    ) -> None:
        """Run step 2 of quorum recovery: make the local replica the leader and only voter of each of these Raft groups,
        with the given term and learners.
        """
        for group_id, (term, learners) in sorted(groups.items()):
            self._run_step(
                group_id,
                lambda group, term=term, learners=learners: group.node.become_sole_voter(term, learners, now),  # type: ignore[misc]
            )
        self._owner.write([], durable, must_sync=True)

    def _run_step(self, group_id: GroupId, step: Callable[[Replica], None]) -> None:
        replica = self._owner.group(group_id)
        if replica is None:
            return  # its topic was deleted: this node may have only just learned that
        if not replica.status.is_running:
            raise PreconditionFailed(
                f"the replica of Raft group {group_id} on this node is halted or is installing a snapshot"
            )
        try:
            step(replica)
        except MembershipRefused as error:
            raise PreconditionFailed(f"Raft group {group_id}: {error}") from None
        self._owner.touch(group_id)


def _last_entry_wall_ms(replica: Replica) -> int:
    if replica.node.last_index < replica.row.raft_start:
        return replica.row.anchor.wall_ms
    try:
        return replica.header(replica.node.last_index).wall_ms
    except StorageError:
        return 0
