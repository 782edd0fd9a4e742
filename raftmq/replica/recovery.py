"""From a row on disk to a running replica: the log's shape, its last entry, its state machine."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from raftmq.errors import PreconditionFailed
from raftmq.frozen import frozen
from raftmq.ids import GroupId, LogIndex, Offset, ReplicaId, Term, Tick
from raftmq.internal.v1 import storage_pb2
from raftmq.machines import AnyMachine, machine_of
from raftmq.ports import Anchor, PutNode, ReplicaRow, StateKind, StorageError, Store
from raftmq.raft.config import RaftConfig
from raftmq.raft.errors import MembershipRefused
from raftmq.raft.node import RaftNode
from raftmq.raft.types import InitialState, Membership
from raftmq.records.base import BaseRow
from raftmq.records.entry import LogEntry, chain_follows
from raftmq.records.state import CorruptState
from raftmq.replica.base import read_base
from raftmq.replica.log import Extents
from raftmq.replica.replica import Replica
from raftmq.replica.rows import may_rebuild, rebuilt_row

if TYPE_CHECKING:
    from raftmq.replica.manager import ReplicaManager

_Log = tuple[tuple[tuple[Term, LogIndex], ...], LogEntry | None, Extents, "BaseRow | None"]


@frozen
class Opening:
    """Makes replicas of their rows, with what all replicas of a node share at one moment."""

    owner: ReplicaManager
    store: Store
    config: RaftConfig
    rng: Random
    now: Tick

    def open(self, row: ReplicaRow) -> Replica:
        """The replica of `row`, as it was when its process ended. Raises StorageError where the log is damaged."""
        machine = _machine(row, self.store)
        log = _scan(row, self.store, machine.applied_index)
        return self._assemble(row, machine, log)

    def open_or_replace(self, row: ReplicaRow) -> Replica:
        """As ``open``; for a damaged replica the one that takes its place, or a halted stand-in."""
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
        """The replica of a `row` whose generation has never been on this disk: nothing is read."""
        return self._assemble(row, machine_of(row.group, row.kind), ((), None, Extents(), None))

    def _assemble(self, row: ReplicaRow, machine: AnyMachine, log: _Log) -> Replica:
        runs, end, extents, base = log
        last = LogIndex(row.raft_start - 1) if end is None else end.index
        if machine.applied_index > last:
            raise StorageError(
                f"group {row.group}: derived state is at log index {machine.applied_index}, the log ends at {last}"
            )
        if machine.applied_index < row.raft_start - 1:
            raise StorageError(
                f"group {row.group}: derived state is at log index {machine.applied_index}, "
                f"the log begins at {row.raft_start}"
            )
        restored = InitialState(
            hard_state=row.hard_state,
            memberships=row.memberships,
            start_index=row.raft_start,
            start_term=row.anchor.term,
            last_index=last,
            runs=runs,
            commit_index=max(machine.applied_index, min(row.commit_index, last)),
            applied_index=machine.applied_index,
            suspect=row.suspect,
        )
        owner, opened = self.owner, list[Replica]()
        node = RaftNode(
            self.config, owner.me, restored, self.rng, self.now,
            last_contact=lambda member: owner.heartbeats.last_contact(opened[0], member),
            campaign_allowed=lambda: owner.campaign_allowed(opened[0]),
            patience=owner.patience.with_leader,
        )  # fmt: skip
        opened.append(Replica(row, node, machine, self.store, end, extents, base, owner))
        return opened[0]


def _machine(row: ReplicaRow, store: Store) -> AnyMachine:
    machine = machine_of(row.group, row.kind)
    rows = [(kind, key, value) for kind in StateKind for key, value in store.state(row.generation, kind)]
    if rows:
        try:
            machine.restore(rows)
        except CorruptState as error:
            raise StorageError(f"group {row.group}: derived state cannot be read: {error}") from error
    return machine


def _scan(row: ReplicaRow, store: Store, applied: LogIndex) -> _Log:
    """Term runs, the last entry's header and extents up to `applied`, read once over all headers, and the base; the
    chain is checked on the way."""
    extents = Extents()
    runs: list[tuple[Term, LogIndex]] = []
    last: LogEntry | None = None
    chain = row.anchor.chain
    for entry in store.scan_headers(row.generation, row.raft_start):
        if not chain_follows(chain, entry):
            raise StorageError(f"group {row.group}: the chain of hashes breaks at log index {entry.index}")
        if not runs or runs[-1][0] != entry.term:
            runs.append((entry.term, entry.index))
        if entry.index <= applied:
            extents.add(entry)
        chain = entry.chain
        last = entry
    base = read_base(store, row.generation)
    if base is not None and base.before < row.anchor.offset:
        raise StorageError(
            f"group {row.group}: the base ends at offset {base.before}, the log begins at {row.anchor.offset}"
        )
    return tuple(runs), last, extents, base


KEY = "departed"


class ReplicaTombstones:
    """What replicas that were removed from this disk had promised, for as long as their groups live on.

    Members are named by node and disk, so a replica that returns is to everybody the one that was here before. But it
    begins with nothing. A member that missed the change of configuration still counts it as a voter: it might win an
    election with the vote of an empty log, or a deposed leader might commit with the help of one that forgot the newer
    term. So the term is kept when the data goes, and a replica that returns begins in that term, suspect: without a
    vote until a leader has brought it up to date.

    Its term need not be raised, unlike that of a disk that lost its tail. All that the one before acknowledged, it
    acknowledged in this term or in earlier ones, so that a leader of this term or a later one that has committed in its
    own holds all of it that was committed. And any other replica that asks for a vote in this very term has no entry of
    it, and is refused by a log that has.
    """

    def __init__(self, store: Store, owner: ReplicaManager) -> None:
        """Raises StorageError."""
        self._owner = owner
        self._terms: dict[GroupId, Term] = {}
        row = store.node_value(KEY)
        if row is None:
            return
        try:
            message = storage_pb2.DepartedRow.FromString(row)
        except DecodeError as error:
            raise StorageError(f"the row of replicas that were removed cannot be read: {error}") from error
        self._terms = {GroupId(each.group): Term(each.term) for each in message.replicas}

    def term(self, group: GroupId) -> Term | None:
        """The highest term of the replica that was here. None: none was."""
        return self._terms.get(group)

    @property
    def newest_term(self) -> Term:
        """The highest that any of them was in."""
        return max(self._terms.values(), default=Term(0))

    @property
    def groups(self) -> list[GroupId]:
        return sorted(self._terms)

    def left(self, group: GroupId, term: Term) -> None:
        """A replica is removed in this round."""
        self._terms[group] = max(term, self._terms.get(group, Term(0)))
        self._put()

    def forget(self, groups: Iterable[GroupId]) -> None:
        """These groups are no more."""
        if [group for group in groups if self._terms.pop(group, None) is not None]:
            self._put()

    def _put(self) -> None:
        message = storage_pb2.DepartedRow()
        for group, term in sorted(self._terms.items()):
            message.replicas.add(group=group, term=term)
        self._owner.write([PutNode(KEY, message.SerializeToString(deterministic=True))])


class ReplicaRebuilder:
    """A replica whose disk cannot be read any more starts over: empty, suspect, beside what is left of it.

        damaged generation   |== what can still be read ==|x|====|   kept ............................ dropped
        new generation                                               | appends, or a snapshot | whole: suspect no more

    Single entries could be fetched again and put back. But what made one row unreadable seldom stops at one, the rows
    of four families would have to be made again for each, and a replica that has lost what it acknowledged must not
    vote meanwhile. All of that is what a suspect replica does already, and a snapshot checks everything that it brings.
    So the whole replica is fetched; it costs a copy of one partition, and there is one way to come back, not two.

    Two reads must fail: one may have met a bit that was flipped on its way, and a majority of replicas that start over
    for nothing would be a partition without a leader.

    What is left stays on the disk until the new generation holds all that was committed: if the same damage were found
    everywhere (a bug, not a disk), nothing would be gone. Only where the others are a majority without it may a replica
    start over, or no leader could clear it of suspicion: a partition of one or two replicas is left as it is. And only
    once in a process: a disk that damages it again will not stop there.

    One thing is not mended so: the replica's own row (term, vote, configurations, generation). A replica that starts
    over keeps its term and never votes twice in it because the row says so, and knows from it whom it leaves alone and
    where its old data lies. Of all this the row's key tells only the group. And rows are small, so that a block of the
    file holds the rows of many groups: where one is damaged, the scan cannot even say which others there were, and a
    replica that is taken for new may vote. So the store refuses to open, and says what to do: an empty disk is a new
    store, whose votes do not count until an operator has admitted it. (``storage/opening.py``.)

    """

    def __init__(self, owner: ReplicaManager) -> None:
        self._owner = owner
        self._started_over: set[GroupId] = set()

    def found(self, group: Replica, reason: str) -> None:
        """A reader met what cannot be read. A replica that cannot start over goes on: the rest of it may be whole."""
        if self._may(group.row):
            group.halt(reason, is_damaged=True)
            self._owner.touch(group.id)

    def look(self, group: Replica) -> ReplicaRow | None:
        """Of a group that halted as damaged: the row of the replica that takes its place. None: it stays halted."""
        group.damage_noted()
        return self.start_over(group.row, group.halted or "")

    def start_over(self, row: ReplicaRow, reason: str) -> ReplicaRow | None:
        """The row of a replica that takes the place of the damaged one. None where none may."""
        if not self._may(row):
            return None
        self._started_over.add(row.group)
        self._owner.events.replica_started_over(row.group, reason)
        new, ops = rebuilt_row(row, self._owner.new_generation())
        self._owner.write(ops, must_sync=True)
        return new

    def _may(self, row: ReplicaRow) -> bool:
        return row.group not in self._started_over and may_rebuild(row, self._owner.me)


@frozen
class Held:
    """What one replica that is left holds, and knows, of its group."""

    replica: ReplicaId
    group: GroupId
    term: Term
    last_term: Term
    last_index: LogIndex
    membership: Membership
    leads: bool = False
    votes: bool = True
    """It may vote: its disk can be believed, and it takes part at all."""
    reads: bool = True
    """Its log can be read."""
    high_watermark: Offset = Offset(0)
    """Records before it are known here to be committed."""
    end_offset: Offset = Offset(0)
    wall_ms: int = 0
    """When its last entry was appended; 0: it has none, or a leader is known."""


class Recovering:
    """This node's part in a recovery without a majority: it reports what its replicas hold, and carries out the steps.

    The steps, and why they are safe, are in ``raft/forcing.py``. Who decides is ``controller/recovery.py``.

    One per node. Raises PreconditionFailed where a replica is not in the state that a step expects.
    """

    def __init__(self, owner: ReplicaManager) -> None:
        self._owner = owner

    def stand_back(self, terms: Mapping[GroupId, Term], now: Tick, durable: Callable[[], None]) -> None:
        """Step 1 in these groups. `durable` is called when all of them have done so on disk."""
        for group_id, term in sorted(terms.items()):
            self._do(group_id, lambda group, term=term: group.node.stand_back(term, now))  # type: ignore[misc]
        self._owner.write([], durable, must_sync=True)

    def lead_alone(
        self, groups: Mapping[GroupId, tuple[Term, frozenset[ReplicaId]]], now: Tick, durable: Callable[[], None]
    ) -> None:
        """Step 2 in these groups: in which term, and who learns."""
        for group_id, (term, learners) in sorted(groups.items()):
            self._do(
                group_id,
                lambda group, term=term, learners=learners: group.node.lead_alone(term, learners, now),  # type: ignore[misc]
            )
        self._owner.write([], durable, must_sync=True)

    def _do(self, group_id: GroupId, step: Callable[[Replica], None]) -> None:
        group = self._owner.group(group_id)
        if group is None:
            return  # its topic was deleted: the metadata may have said so only now
        if group.is_out_of_service:
            raise PreconditionFailed(f"the replica of group {group_id} on this node takes no part now")
        try:
            step(group)
        except MembershipRefused as refusal:
            raise PreconditionFailed(f"group {group_id}: {refusal}") from None
        self._owner.touch(group_id)


def held(group: Replica) -> Held:
    """What there is of `group` here."""
    node = group.node
    last_term = node.term_at(node.last_index)
    return Held(
        group.me,
        group.id,
        node.term,
        Term(0) if last_term is None else last_term,
        node.last_index,
        node.membership,
        leads=group.is_leader,
        votes=group.halted is None and not node.suspect,
        reads=group.halted is None,
        high_watermark=group.machine.next_offset,
        end_offset=group.end_offset,
        wall_ms=0 if node.leader is not None else _last_stamp(group),
    )


def _last_stamp(group: Replica) -> int:
    if group.node.last_index < group.row.raft_start:
        return group.row.anchor.wall_ms
    try:
        return group.header(group.node.last_index).wall_ms
    except StorageError:
        return 0
