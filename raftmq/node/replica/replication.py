"""Builds AppendEntries messages for the Raft core, from the entry cache or, for a lagging follower, from disk."""

from __future__ import annotations

from collections.abc import Callable

from raftmq.common.ids import Generation, GroupId, LogIndex, NodeId, ReplicaId
from raftmq.core.raft.messages import AppendOrder
from raftmq.core.raft.node import RaftNode
from raftmq.core.raft.types import Entry, EntryKind
from raftmq.core.records.log_entry import CorruptEntry, LogEntry
from raftmq.core.records.raft_membership_codec import decode_membership
from raftmq.node.io_interfaces import Channel, GroupMessage
from raftmq.node.replica.io_rounds import ReadOrder, RoundOutput
from raftmq.node.replica.log import EntryCache
from raftmq.node.replica.resource_limits import has_record_entries

READ_BYTES = 256 * 1024
"""How much is read at a time, for each follower that is behind in each group."""
LARGE_BYTES = 320 * 1024
"""A larger append takes the BULK channel. On the other one, heartbeats and all other groups would wait behind it. Only
a single large entry exceeds this, because appends are filled up to ``RaftConfig.max_append_bytes``."""

Prepared = dict[tuple[LogIndex, LogIndex, int], tuple[tuple[Entry, ...], int]]
"""The cached entries of one round's appends and their size, by first index, last index and size limit. Followers that
keep up all get the same ones."""


class ReadBackBuffers:
    """Buffers entries that were read back from disk, for a lagging follower or for the state machine.

    There is one buffer per reader, and the reader None is the state machine.

    A truncation starts a new *epoch*. A read that was requested before it may contain entries that are no longer in the
    log, and is discarded on arrival. So every buffered entry is in the log.
    """

    def __init__(self, group: GroupId, generation: Generation) -> None:
        self._group = group
        self._generation = generation
        self._buffers: dict[ReplicaId | None, EntryCache] = {}
        self._readers_awaiting_disk: set[ReplicaId | None] = set()
        self._damaged_index_by_reader: dict[ReplicaId | None, LogIndex] = {}
        """The damaged entry at which each reader waits."""
        self._truncation_epoch = 0

    def __bool__(self) -> bool:
        return bool(self._buffers)

    @property
    def readers(self) -> list[ReplicaId | None]:
        """The followers for which entries from disk are buffered. None stands for the local state machine."""
        return list(self._buffers)

    def request_read(self, reader: ReplicaId | None, first: LogIndex, last: LogIndex, outbox: RoundOutput) -> None:
        """Request a read of [first, last], unless one is in progress for `reader` or has met damage there."""
        if reader not in self._readers_awaiting_disk and self._damaged_index_by_reader.get(reader) != first:
            self._readers_awaiting_disk.add(reader)
            outbox.reads.append(
                ReadOrder(self._group, self._generation, first, last, READ_BYTES, reader, self._truncation_epoch)
            )

    def on_read_done(self, order: ReadOrder, entries: tuple[LogEntry, ...]) -> None:
        """Buffer the entries of a completed read."""
        self._readers_awaiting_disk.discard(order.reader)
        self.forget(order.reader)
        if entries and order.epoch == self._truncation_epoch:
            held = self._buffers[order.reader] = EntryCache(entries[0].index)
            held.append(entries)

    def on_read_failed(self, order: ReadOrder) -> bool:
        """Handle a failed disk read. Return True if it is a real failure, and False if the log was truncated after the
        read was requested.
        """
        self._readers_awaiting_disk.discard(order.reader)
        return order.epoch == self._truncation_epoch

    def park(self, order: ReadOrder) -> None:
        """Do not repeat this read until ``unpark_reads``."""
        self._damaged_index_by_reader[order.reader] = order.first

    def unpark_reads(self) -> None:
        self._damaged_index_by_reader.clear()

    def get(self, reader: ReplicaId | None, index: LogIndex) -> LogEntry | None:
        held = self._buffers.get(reader)
        return None if held is None else held.get(index)

    def range(self, reader: ReplicaId, first: LogIndex, last: LogIndex, max_bytes: int) -> tuple[LogEntry, ...]:
        """Return the buffered entries from `first` to `last` for the follower `reader`, up to `max_bytes` but at least
        one, or () if `first` is not buffered.
        """
        held = self._buffers.get(reader)
        return () if held is None else held.range(first, last, max_bytes)

    def drop_if_consumed(self, reader: ReplicaId | None, done: LogIndex) -> None:
        """Drop the entries buffered for `reader` if it has received all of them. It has the entries up to index
        `done`."""
        if reader in self._buffers and self._buffers[reader].next_index <= done + 1:
            del self._buffers[reader]

    def forget(self, reader: ReplicaId | None) -> None:
        self._buffers.pop(reader, None)

    def on_log_truncated(self) -> None:
        """Discard all buffers and reads in progress, because the log was truncated."""
        self._buffers.clear()
        self.unpark_reads()
        self._truncation_epoch += 1


class Replication:
    """Sends a leader's entries to its followers: on the BULK channel if they are large or come from the disk, and
    otherwise on the RAFT channel.

    ``takes_records`` returns whether a node's disk has space for records. A node without space would discard them.
    """

    def __init__(
        self, node: RaftNode, tail: EntryCache, read_back: ReadBackBuffers, takes_records: Callable[[NodeId], bool]
    ) -> None:
        self._raft_node = node
        self._entry_cache = tail
        self._read_back = read_back
        self._has_space_for_records = takes_records
        self._last_index_sent_on_bulk: dict[ReplicaId, LogIndex] = {}

    def start_term(self) -> None:
        """Forget which followers were on the BULK (catch-up) channel, because this node has become leader."""
        self._last_index_sent_on_bulk.clear()

    def end_term(self) -> None:
        """Drop the followers' read buffers, because this node does not lead."""
        for reader in self._read_back.readers:
            if reader is not None:
                self._read_back.forget(reader)

    def forget(self, member: ReplicaId) -> None:
        """Reset the choice of channel (RAFT or BULK) for the follower `member`. This is safe because the leader no
        longer relies on any message in flight to it, so their order does not matter."""
        self._last_index_sent_on_bulk.pop(member, None)

    def fill(self, group: GroupId, outbox: RoundOutput) -> None:
        """Send all entries that the core wants sent and that are in memory, and request reads for the rest."""
        if not self._send_to_all(group, outbox):
            node = self._raft_node
            prepared: Prepared = {}
            for target in node.append_targets():
                while (order := node.next_append(target)) is not None and self._send_append_entries(
                    group, order, prepared, outbox
                ):
                    pass
        if self._read_back:
            self._drop_consumed_buffers()

    def _send_to_all(self, group: GroupId, outbox: RoundOutput) -> bool:
        """Send the same new entries to all followers if all of them keep up, and return whether that was the case.

        This is a short cut: ``_send_append_entries`` would produce exactly the same messages, one follower at a time.
        It applies only if each follower needs one message from the entry cache, and its link and its disk can take that
        message.
        """
        order = self._raft_node.common_append()
        if order is None or self._last_index_sent_on_bulk:
            return False
        cached = self._entry_cache.range(order.first, order.last, order.max_bytes)
        if not cached or cached[-1].index != order.last:
            return False
        entries, size = _to_core_entries(cached)
        if size > LARGE_BYTES:
            return False
        links = outbox.links
        channel = Channel.RAFT
        for member in self._raft_node.followers():
            if not (links.has_capacity(group, member.node, channel, size) and self._has_space_for_records(member.node)):
                return False
        for message in self._raft_node.build_appends_for_all(order, entries, size):
            node = message.target.node
            links.fill(node, channel, size)
            outbox.send(node, GroupMessage(group, message), channel)
        return True

    def _send_append_entries(self, group: GroupId, order: AppendOrder, prepared: Prepared, outbox: RoundOutput) -> bool:
        """Send the AppendEntries message that `order` requests if that is possible now, and return whether another one
        may follow it."""
        if order.first > order.last:
            return self._send_empty_append(group, order, outbox)
        target = order.target
        links = outbox.links
        node = target.node
        is_cached = order.first >= self._entry_cache.first_index
        has_room = self._has_space_for_records(node)
        most = order.max_bytes if has_room else 1  # for a full disk, check only one entry per round
        size = READ_BYTES
        if is_cached:
            key = order.first, order.last, most
            if key not in prepared:
                prepared[key] = _to_core_entries(self._entry_cache.range(*key))
            entries, size = prepared[key]
        is_large = is_cached and size > LARGE_BYTES
        is_on_bulk = self._is_on_bulk(target)
        channel = Channel.BULK if is_large or is_on_bulk or not is_cached else Channel.RAFT
        # An append that overtook earlier ones would be rejected. Their replies lead to another attempt.
        could_overtake = is_large and not is_on_bulk and self._raft_node.match_index(target) < order.prev_index
        if could_overtake or not links.has_capacity(
            group, node, channel, size, urgent=is_cached and channel is Channel.BULK
        ):
            return self._send_empty_append(group, self._raft_node.next_append(target, bare=True), outbox)
        if not is_cached:
            entries, size = _to_core_entries(self._entries_from_disk(order, most, outbox))
        if not entries:
            links.fill(node, channel, READ_BYTES)
            return False
        if not has_room and has_record_entries(entries):
            return self._send_empty_append(group, self._raft_node.next_append(target, bare=True), outbox)
        links.fill(node, channel, size)
        last = entries[-1].index
        if channel is Channel.BULK:
            self._note_sent_on_bulk(target, last)
        outbox.send(node, GroupMessage(group, self._raft_node.build_append(order, entries)), channel)
        return last < order.last  # an append that reaches the end of the log also carries the commit index

    def _send_empty_append(self, group: GroupId, order: AppendOrder | None, outbox: RoundOutput) -> bool:
        """Send an AppendEntries message without entries, and return True. Return False if the Raft core requested
        none."""
        if order is None:
            return False
        channel = Channel.RAFT
        if self._is_on_bulk(order.target):
            channel = Channel.BULK
            self._note_sent_on_bulk(order.target, order.prev_index)
        outbox.send(order.target.node, GroupMessage(group, self._raft_node.build_append(order, ())), channel)
        return True

    def _entries_from_disk(self, order: AppendOrder, max_bytes: int, outbox: RoundOutput) -> tuple[LogEntry, ...]:
        """Return the entries to send to a lagging follower if they have been read from disk. Otherwise request a read
        and return ().

        Raises CorruptEntry if one has another term than the core expects. An index alone does not identify an entry.
        """
        entries = self._read_back.range(order.target, order.first, order.last, max_bytes)
        if not entries:
            # Read only what is certainly on disk. The rest is in the entry cache.
            last = min(order.last, LogIndex(self._entry_cache.first_index - 1))
            self._read_back.request_read(order.target, order.first, last, outbox)
        for at, entry in enumerate(entries):
            if entry.is_placeholder:  # The follower could not apply it.
                if not at:
                    self._raft_node.require_snapshot_before(LogIndex(entry.index + 1))
                    self._raft_node.next_append(order.target)
                return entries[:at]
            if entry.term != (term := self._raft_node.term_at(entry.index)):
                raise CorruptEntry(
                    f"entry {entry.index} was read from disk with term {entry.term}, but should have term {term}"
                )
        return entries

    def _is_on_bulk(self, target: ReplicaId) -> bool:
        """Return whether entries are in flight to the follower `target` on the BULK (catch-up) channel. Appends to one
        follower must not overtake each other, so it returns to the RAFT channel only when there are none."""
        if target not in self._last_index_sent_on_bulk:
            return False
        if self._raft_node.match_index(target) < self._last_index_sent_on_bulk[target]:
            return True
        del self._last_index_sent_on_bulk[target]
        return False

    def _note_sent_on_bulk(self, target: ReplicaId, last: LogIndex) -> None:
        self._last_index_sent_on_bulk[target] = max(last, self._last_index_sent_on_bulk.get(target, last))

    def _drop_consumed_buffers(self) -> None:
        """Drop the read buffers that their followers no longer need."""
        for reader in self._read_back.readers:
            if reader is not None:
                self._read_back.drop_if_consumed(reader, self._raft_node.match_index(reader))


def _to_core_entries(entries: tuple[LogEntry, ...]) -> tuple[tuple[Entry, ...], int]:
    """Convert stored log entries to the Raft core's ``Entry`` type, and return them with their total size in bytes."""
    wrapped = []
    total = 0
    for entry in entries:
        membership = decode_membership(entry.inline) if entry.kind is EntryKind.MEMBERSHIP else None
        size = entry.size
        wrapped.append(Entry(entry.index, entry.term, entry.kind, entry, size, membership))
        total += size
    return tuple(wrapped), total
