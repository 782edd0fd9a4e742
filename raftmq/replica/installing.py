"""Taking a snapshot: a new generation of the replica is filled beside the old one, which then makes room at once.

    old generation   |=========== goes on: appends, votes, reads ===========| dropped
    new generation   |  base, entries, part by part ...    | state, row     | the replica
                                                              one batch ─────┘

The replica's row names the generation that is being filled, before anything is written there, and names it as *the*
generation in the batch that also writes the state and drops the old one. So a process that dies at any moment leaves
the old replica, with rows beside it that the next start removes, or the new one.

Everything that arrives is checked: each entry by its own checksums, and by the chain hash on top of the one before; the
end by term, chain and offset; the base and the state by their digests, and by where they say that they are. A stream
may break off and go on from any other snapshot (but see ``continues``): entries are the same everywhere, and state is
kept in memory until it is whole.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from raftmq.frozen import frozen
from raftmq.ids import CONTROLLER_GROUP, Generation, GroupId, LogIndex, NodeId, Term
from raftmq.machines import AnyMachine, new_machine
from raftmq.metadata.machine import MetadataMachine
from raftmq.partition.machine import PartitionMachine
from raftmq.ports import (
    DiskLevel,
    PutEntries,
    PutHeld,
    PutState,
    ReplicaRow,
    SnapshotBase,
    SnapshotEnd,
    SnapshotEntries,
    SnapshotHead,
    SnapshotPart,
    SnapshotState,
    WriteOp,
)
from raftmq.raft.log_terms import LogTerms
from raftmq.raft.types import EntryKind, SnapshotMeta
from raftmq.records.base import BaseRow
from raftmq.records.entry import CorruptEntry, LogEntry, chain_follows
from raftmq.records.membership import decode_membership
from raftmq.records.state import TopicKind
from raftmq.replica.base import IncomingBase
from raftmq.replica.log import Extents
from raftmq.replica.outgoing_snapshot import StateRow, digest
from raftmq.replica.replica import Replica

if TYPE_CHECKING:
    from raftmq.replica.manager import ReplicaManager


class IncomingSnapshot:
    """One snapshot on its way into ``generation``. Is a ``replica.Installable`` once ``is_whole``."""

    def __init__(self, generation: Generation, head: SnapshotHead, kind: TopicKind | None) -> None:
        """`head` begins with the sender's first entry. `kind` is the kind of the replica's topic, or None for the
        metadata. Raises CorruptEntry."""
        if head.first_index != head.raft_start:
            raise CorruptEntry(f"a snapshot from entry {head.first_index} on has nothing before it here")
        self._base = IncomingBase(head.base) if head.base else None
        self.generation = generation
        self.extents = Extents()
        self.machine: AnyMachine = MetadataMachine() if kind is None else new_machine(kind)
        self.is_whole = False
        self._start, self._anchor = head.raft_start, head.anchor
        self._end: LogEntry | None = None
        self._configured: LogEntry | None = None
        self._runs: list[tuple[Term, LogIndex]] = []
        self._head = head
        self._rows: list[StateRow] = []

    @property
    def meta(self) -> SnapshotMeta:
        return self._head.meta

    @property
    def end(self) -> LogEntry:
        """The last entry."""
        assert self._end is not None
        return self._end

    @property
    def next_index(self) -> LogIndex:
        """First entry that is missing."""
        return self._start if self._end is None else LogIndex(self._end.index + 1)

    @property
    def base(self) -> BaseRow | None:
        """What is left of the entries before the first one. None: the log was never compacted."""
        return None if self._base is None else self._base.row

    def continues(self, head: SnapshotHead) -> bool:
        """Whether what comes after `head` goes on where this snapshot broke off.

        A base that broke off begins anew. And the state that comes at the end knows transactions that were aborted as
        far back as its own replica's log goes. If that is compacted further than the log that has come so far, some are
        missing, and their records would be taken for committed ones.
        """
        if self._end is None and (self._base or head.base):
            return False
        if head.base and head.raft_start > self._start:
            return False
        return head.first_index == self.next_index <= head.meta.index + 1

    def take(self, part: SnapshotPart) -> list[WriteOp]:
        """What is to be written for `part`. Raises CorruptEntry where it cannot be what it should be."""
        assert not self.is_whole
        match part:
            case SnapshotHead():
                assert part is self._head or self.continues(part)
                self._head, self._rows = part, []
            case SnapshotBase(records):
                if self._base is None or self._end is not None:
                    raise CorruptEntry("there is a base in a snapshot where none should be")
                return [PutHeld(self.generation, self._base.take(records))] if records else []
            case SnapshotEntries(entries):
                if self._base is not None and self._end is None:
                    self._base.finish()
                for entry in entries:
                    self._append(entry)
                return [PutEntries(self.generation, entries)] if entries else []
            case SnapshotState(rows):
                self._rows.extend(rows)
            case SnapshotEnd(expected):
                self._finish(expected)
        return []

    def row(self, old: ReplicaRow) -> ReplicaRow:
        """The replica's row once the snapshot has taken the place of `old`. Term, vote and suspicion stay."""
        return ReplicaRow(
            group=old.group,
            generation=self.generation,
            hard_state=old.hard_state,
            memberships=((self._configured_at, self.meta.membership),),
            commit_index=self.meta.index,
            raft_start=self._start,
            anchor=self._anchor,
            log_start_offset=self.machine.log_start_offset,
            suspect=old.suspect,
            damaged=old.damaged,
            kind=old.kind,
        )

    def state_ops(self) -> list[WriteOp]:
        """The derived state, to be written along with the row; and the base's own row."""
        ops: list[WriteOp] = [PutState(self.generation, kind, key, value) for kind, key, value in self._rows]
        if self._base is not None:
            ops.append(PutHeld(self.generation, (self._base.finish(),)))
        return ops

    def log_terms(self) -> LogTerms:
        """The log that comes with it, for the core."""
        return LogTerms(self._start, self._anchor.term, self.meta.index, self._runs)

    @property
    def _configured_at(self) -> LogIndex:
        """Where the configuration at the end came from; before the start, if no entry has it."""
        return LogIndex(self._start - 1) if self._configured is None else self._configured.index

    def _append(self, entry: LogEntry) -> None:
        chain, offset, term = self._anchor.chain, self._anchor.offset, self._anchor.term
        if self._end is not None:
            chain, offset, term = self._end.chain, self._end.next_offset, self._end.term
        if entry.index != self.next_index or entry.index > self.meta.index:
            raise CorruptEntry(f"entry {entry.index} came where {self.next_index} to {self.meta.index} should be")
        if not chain_follows(chain, entry) or entry.base_offset != offset or entry.term < term:
            raise CorruptEntry(f"entry {entry.index} does not continue the snapshot's log")
        if not self._runs or self._runs[-1][0] != entry.term:
            self._runs.append((entry.term, entry.index))
        if entry.kind is EntryKind.MEMBERSHIP:
            self._configured = entry
        self.extents.add(entry)
        self._end = entry

    def _finish(self, expected: bytes) -> None:
        meta, end = self.meta, self._end
        if end is None or (end.index, end.term, end.chain) != (meta.index, meta.term, self._head.chain):
            raise CorruptEntry(f"the snapshot's log does not end with entry {meta.index} of term {meta.term}")
        configured = self._configured
        if configured is not None and decode_membership(configured.inline) != meta.membership:
            raise CorruptEntry(f"the snapshot's configuration is not the one of entry {configured.index}")
        if digest(self._rows) != expected:
            raise CorruptEntry("the snapshot's state fails its checksum")
        try:
            self.machine.restore(self._rows)
        except (AssertionError, ValueError) as error:
            raise CorruptEntry(f"the snapshot's state cannot be read: {error}") from error
        state = (self.machine.applied_index, self.machine.next_offset)
        if state != (meta.index, end.next_offset) or not self._begins_right():
            raise CorruptEntry(f"the snapshot's state is of entry and offset {state}, its log ends with {meta.index}")
        self.is_whole = True

    def _begins_right(self) -> bool:
        """Whether all that can be read by the state is there. The state may come from a replica that knows of less than
        the one before, whose base is here."""
        machine, base = self.machine, self.base
        if base is None:
            return machine.log_start_offset >= self._anchor.offset
        fold = machine.fold if isinstance(machine, PartitionMachine) else None
        return (
            fold is not None
            and self._anchor.offset <= base.before <= max(fold.before, machine.log_start_offset)
            and base.deletions_before <= fold.deletions_before
            and base.log_start <= machine.log_start_offset
        )


@frozen
class SnapshotFetch:
    """Fetch from `node` what a replica here needs. `from_index` 0: everything."""

    group: GroupId
    node: NodeId
    from_index: LogIndex


class SnapshotInstaller:
    """The snapshots that are on their way to this node.

    ``ReplicaEvents.snapshot_ordered`` says what to fetch. The fetching task gives the parts to ``take``, and calls
    ``ended`` when no more will come, whatever the reason: the leader repeats its order for as long as it is needed, and
    the next fetch goes on where this one stopped.
    """

    def __init__(self, owner: ReplicaManager) -> None:
        self._owner = owner
        self._snapshots: dict[GroupId, IncomingSnapshot] = {}
        self._fetching: set[GroupId] = set()

    def order(self, group: Replica) -> None:
        """The leader of `group` wants this replica to get a snapshot. It says so again while there is no room."""
        leader = group.node.leader
        if leader is None or group.id in self._fetching or not self._has_room(group.id):
            return
        self._fetching.add(group.id)
        known = self._snapshots.get(group.id)
        from_index = LogIndex(0) if known is None else known.next_index
        self._owner.events.snapshot_ordered(SnapshotFetch(group.id, leader.node, from_index))

    def take(self, group_id: GroupId, part: SnapshotPart, written: Callable[[], None]) -> bool:
        """One part arrived. True: there is no more to come, or it is of no use any more.

        False: ``written`` will be called when what it brought is written; wait for that before the next part. Raises
        CorruptEntry where the part cannot be what it should be; nothing of the snapshot is kept then.
        """
        group = self._owner.group(group_id)
        if group is None or group.is_out_of_service:
            return True
        if isinstance(part, SnapshotHead) and not group.node.wants_snapshot(part.meta):
            return True  # it has caught up, or the source is behind
        known = self._snapshots.get(group_id)
        if (
            isinstance(part, SnapshotHead)
            and known
            and not known.continues(part)
            and part.first_index > part.raft_start
        ):
            self._discard(group)
            return True  # this source cannot go on with what is here: the next fetch begins anew
        if isinstance(part, SnapshotEntries) and not self._has_room(group_id):
            return True  # the next fetch goes on from here; the end of one that is whole makes room, and may come
        try:
            snapshot = self._expecting(group, part)
            ops = snapshot.take(part)
        except CorruptEntry:
            self._discard(group)
            raise
        if not snapshot.is_whole:
            self._owner.write(ops, written)
            return False
        assert not ops, "the end brings nothing to be written before the switch"
        del self._snapshots[group_id]
        group.install(snapshot)
        self._owner.touch(group_id)
        return True

    def ended(self, group_id: GroupId) -> None:
        """No more parts will come for now."""
        self._fetching.discard(group_id)

    def _has_room(self, group_id: GroupId) -> bool:
        """Whether the disk has room for a snapshot of the group. A full disk still accepts the metadata: it is small,
        and it may tell the node to delete topics."""
        return group_id == CONTROLLER_GROUP or self._owner.heartbeats.disk is not DiskLevel.FULL

    def sweep(self) -> None:
        """Drop snapshots that are no longer fetched because their replica has caught up by appends."""
        for group_id in sorted(self._snapshots.keys() - self._fetching):
            group = self._owner.group(group_id)
            if group is not None and not group.node.wants_snapshot(self._snapshots[group_id].meta):
                self._discard(group)

    def dropped(self, group_id: GroupId) -> None:
        """The replica is gone, with everything that was written for it."""
        self._snapshots.pop(group_id, None)

    def _discard(self, group: Replica) -> None:
        if self._snapshots.pop(group.id, None) is not None:
            self._owner.write(group.set_installing(None))

    def _expecting(self, group: Replica, part: SnapshotPart) -> IncomingSnapshot:
        known = self._snapshots.get(group.id)
        if isinstance(part, SnapshotHead):
            if known is not None and known.continues(part):
                return known
            self._discard(group)
            kind = None if group.id == CONTROLLER_GROUP else group.row.kind
            known = self._snapshots[group.id] = IncomingSnapshot(self._owner.new_generation(), part, kind)
            self._owner.write(group.set_installing(known.generation))
        if known is None:
            raise CorruptEntry("a snapshot begins with its head")
        return known
