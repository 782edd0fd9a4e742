"""Builds AppendEntries messages for the Raft core, from the entry cache or, for a lagging follower, from disk."""

from __future__ import annotations

from collections.abc import Callable

from raftmq.common.ids import Generation, GroupId, LogIndex, NodeId, ReplicaId, Term
from raftmq.core.raft.messages import AppendEntries, AppendOrder
from raftmq.core.raft.node import RaftNode
from raftmq.core.raft.types import Entry, EntryKind, Membership, Role
from raftmq.core.records.entry import CorruptEntry, LogEntry
from raftmq.core.records.membership import decode_membership
from raftmq.node.interfaces import Channel, GroupMessage
from raftmq.node.replica.log import EntryCache
from raftmq.node.replica.resources import needs_room
from raftmq.node.replica.rounds import ReadOrder, RoundOutput

READ_BYTES = 256 * 1024
"""How much is read at a time, for each follower that is behind in each group."""


class ReadBack:
    """Buffers entries that were read back from disk, for a lagging follower or for the state machine.

    There is one buffer per reader, and the reader None is the state machine.

    A truncation starts a new *epoch*. A read that was requested before it may contain entries that are no longer in the
    log, and is discarded on arrival. So every buffered entry is in the log.
    """

    def __init__(self, group: GroupId, generation: Generation) -> None:
        self._group = group
        self._generation = generation
        self._held: dict[ReplicaId | None, EntryCache] = {}
        self._ordered: set[ReplicaId | None] = set()
        self._epoch = 0

    def __bool__(self) -> bool:
        return bool(self._held)

    @property
    def readers(self) -> list[ReplicaId | None]:
        """The readers that have a buffer."""
        return list(self._held)

    def order(self, reader: ReplicaId | None, first: LogIndex, last: LogIndex, outbox: RoundOutput) -> None:
        """Request a read of [first, last], unless one is already in progress for `reader`."""
        if reader not in self._ordered:
            self._ordered.add(reader)
            outbox.reads.append(ReadOrder(self._group, self._generation, first, last, READ_BYTES, reader, self._epoch))

    def done(self, order: ReadOrder, entries: tuple[LogEntry, ...]) -> None:
        """Buffer the entries of a completed read."""
        self._ordered.discard(order.reader)
        self.forget(order.reader)
        if entries and order.epoch == self._epoch:
            held = self._held[order.reader] = EntryCache(entries[0].index)
            held.append(entries)

    def failed(self, order: ReadOrder) -> bool:
        """Handle a failed read. Return whether its entries should exist, that is, whether no truncation came in
        between."""
        self._ordered.discard(order.reader)
        return order.epoch == self._epoch

    def get(self, reader: ReplicaId | None, index: LogIndex) -> LogEntry | None:
        held = self._held.get(reader)
        return None if held is None else held.get(index)

    def range(self, reader: ReplicaId, first: LogIndex, last: LogIndex, max_bytes: int) -> tuple[LogEntry, ...]:
        """Return entries from the read buffer of `reader`. See ``EntryCache.range``."""
        held = self._held.get(reader)
        return () if held is None else held.range(first, last, max_bytes)

    def spent(self, reader: ReplicaId | None, done: LogIndex) -> None:
        """Drop the buffer of `reader` if it holds nothing beyond `done`, which the reader already has."""
        held = self._held.get(reader)
        if held is not None and held.next_index <= done + 1:
            del self._held[reader]

    def forget(self, reader: ReplicaId | None) -> None:
        self._held.pop(reader, None)

    def truncated(self) -> None:
        """Discard all buffers and reads in progress, because the log was truncated."""
        self._held.clear()
        self._epoch += 1


class Replication:
    """Sends a leader's entries to its followers: on the RAFT channel to those near the end of the log, otherwise on
    BULK.

    ``takes_records`` returns whether a node's disk has space for records. A node without space would discard them.
    """

    def __init__(
        self, node: RaftNode, tail: EntryCache, read_back: ReadBack, takes_records: Callable[[NodeId], bool]
    ) -> None:
        self._node = node
        self._tail = tail
        self._read_back = read_back
        self._takes_records = takes_records
        self._bulk_until: dict[ReplicaId, LogIndex] = {}

    def start_term(self) -> None:
        """Reset the channel state, because this node has become leader."""
        self._bulk_until.clear()

    def forget(self, member: ReplicaId) -> None:
        """Reset the channel for `member`. Nothing in flight to it is relied on any more, so nothing can be
        overtaken."""
        self._bulk_until.pop(member, None)

    def fill(self, group: GroupId, outbox: RoundOutput) -> None:
        """Send all entries that the core wants sent and that are in memory, and request reads for the rest."""
        for target in list(self._node.append_targets()):
            while (order := self._node.next_append(target)) is not None:
                message = self._message(group, order, outbox)
                if message is None:
                    break
                outbox.send(target.node, GroupMessage(group, message[0]), message[1])
        if self._read_back:
            self._drop_spent()

    def _message(self, group: GroupId, order: AppendOrder, outbox: RoundOutput) -> tuple[AppendEntries, Channel] | None:
        if order.first > order.last:
            return self._bare(order)
        node, channel = order.target.node, self._channel_of(order)
        if not outbox.links.takes(group, node, channel):
            return self._without_entries(order)
        has_room = self._takes_records(node)
        most = order.max_bytes if has_room else 1  # for a full disk, check only one entry per round
        entries = self._tail.range(order.first, order.last, most)
        from_disk = not entries
        if from_disk:
            entries = self._read_back.range(order.target, order.first, order.last, most)
        if not entries:
            outbox.links.fill(node, channel, READ_BYTES)
            # Read only what is certainly on disk. The rest is in the entry cache.
            self._read_back.order(
                order.target, order.first, min(order.last, LogIndex(self._tail.first_index - 1)), outbox
            )
            return None
        if not has_room and needs_room(entries):
            return self._without_entries(order)
        outbox.links.fill(node, channel, sum(entry.size for entry in entries))
        return self._append(order, entries), self._channel(order.target, entries[-1].index, from_disk)

    def _without_entries(self, order: AppendOrder) -> tuple[AppendEntries, Channel] | None:
        """Return an empty append, if one is due, for a member that cannot take entries now."""
        bare = self._node.next_append(order.target, bare=True)
        return None if bare is None else self._bare(bare)

    def _bare(self, order: AppendOrder) -> tuple[AppendEntries, Channel]:
        return self._append(order, ()), self._channel(order.target, order.prev_index, from_disk=False)

    def _append(self, order: AppendOrder, entries: tuple[LogEntry, ...]) -> AppendEntries:
        _check_runs(order, entries)
        return self._node.sent(
            order, tuple(Entry(e.index, e.term, e.kind, e, e.size, _membership_of(e)) for e in entries)
        )

    def _channel_of(self, order: AppendOrder) -> Channel:
        """Return the channel that the entries of `order` would use."""
        until = self._bulk_until.get(order.target, LogIndex(0))
        is_near = order.first >= self._tail.first_index and self._node.match_index(order.target) >= until
        return Channel.RAFT if is_near else Channel.BULK

    def _channel(self, target: ReplicaId, last: LogIndex, from_disk: bool) -> Channel:
        """Choose the channel. Appends to one follower must not overtake each other, so it returns to RAFT only when
        nothing is in flight on BULK."""
        until = self._bulk_until.get(target)
        if not from_disk:
            if until is None:
                return Channel.RAFT
            if self._node.match_index(target) >= until:
                del self._bulk_until[target]
                return Channel.RAFT
        self._bulk_until[target] = last if until is None else max(until, last)
        return Channel.BULK

    def _drop_spent(self) -> None:
        """Drop the read buffers that their followers no longer need."""
        leads = self._node.role is Role.LEADER
        for reader in self._read_back.readers:
            if reader is None:
                continue
            if leads:
                self._read_back.spent(reader, self._node.match_index(reader))
            else:
                self._read_back.forget(reader)


def _check_runs(order: AppendOrder, entries: tuple[LogEntry, ...]) -> None:
    """Check each entry's term against the one that the core expects. An index alone does not identify an entry."""
    runs = [*order.runs, (Term(0), LogIndex(order.last + 1))]
    position = 0
    for entry in entries:
        while entry.index >= runs[position + 1][1]:
            position += 1
        if entry.term != runs[position][0]:
            raise CorruptEntry(
                f"entry {entry.index} read back is of term {entry.term}, the log has term {runs[position][0]} there"
            )


def _membership_of(entry: LogEntry) -> Membership | None:
    return decode_membership(entry.inline) if entry.kind is EntryKind.MEMBERSHIP else None
