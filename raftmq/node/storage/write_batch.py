"""Translates write operations into RocksDB puts and deletes.

A batch may truncate a log that it has appended to, and append again. RocksDB would apply that in order, but what has to
be deleted from the time index depends on what the log holds at that point, and a batch cannot be read. So the
operations on each log are first reduced to at most one truncation of what is stored and one run of entries after it;
the rest of the batch keeps its order.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Generation, GroupId, LogIndex, Offset, Term
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.io_interfaces import (
    DropReplica,
    DropState,
    PutCompacted,
    PutEntries,
    PutNodeValue,
    PutReplica,
    PutState,
    TrimBefore,
    TruncateFrom,
    WriteOp,
)
from raftmq.node.storage.keys import (
    REPLICA_FAMILIES,
    TIME_BUCKET_MS,
    Family,
    compacted_segment_key,
    decode_key_number,
    decode_number,
    encode_number,
    generation_number_key,
    generation_range,
    node_key,
    replica_metadata_key,
    state_key,
    state_range,
)
from raftmq.node.storage.rocksdb_wrapper import Batch, Database
from raftmq.node.storage.row_codec import encode_offset_row, encode_replica


class LogChange:
    """The changes that a write batch makes to one log: an optional truncation followed by appends."""

    truncate: TruncateFrom | None = None
    trimmed_before = LogIndex(0)

    def __init__(self) -> None:
        self.entries: list[LogEntry] = []

    def append(self, entries: Sequence[LogEntry]) -> None:
        if self.entries and entries:
            first = entries[0].index
            last = self.entries[-1].index
            assert first == last + 1, f"entry {first} cannot follow entry {last}"
        self.entries += entries

    def add_truncation(self, op: TruncateFrom) -> None:
        while self.entries and self.entries[-1].index >= op.index:
            self.entries.pop()
        if not self.entries and (self.truncate is None or op.index < self.truncate.index):
            self.truncate = op


@frozen
class Tail:
    """The end of a stored log. ``next_index`` is None if the log is empty and may start anywhere."""

    next_index: LogIndex | None
    bucket: int
    """The newest bucket of the time index, or -1 if there is none."""


class LogEndCache:
    """Caches the end of each log on this disk. Each is read once and then updated after every successful write."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._by_generation: dict[Generation, Tail] = {}

    def get(self, generation: Generation) -> Tail:
        if (tail := self._by_generation.get(generation)) is None:
            tail = self._by_generation[generation] = self._read(generation)
        return tail

    def update(self, tails: dict[Generation, Tail | None]) -> None:
        """Record the new ends after a write. None means that the log was dropped."""
        for generation, tail in tails.items():
            if tail is None:
                self._by_generation.pop(generation, None)
            else:
                self._by_generation[generation] = tail

    def split_time_index(self, generation: Generation, offset: Offset) -> tuple[int, int | None]:
        """Split the time index, which maps each second to its first offset, at `offset`. Return the last second that
        begins below `offset` (or -1), and the first second that begins at or after it (or None)."""
        first: int | None = None
        with self._database.scan(Family.TIMES, *generation_range(generation), backwards=True) as cursor:
            for key, value in cursor:
                bucket = decode_key_number(key, generation)
                if decode_number(value) < offset:
                    return bucket, first
                first = bucket
        return -1, first

    def _read(self, generation: Generation) -> Tail:
        with self._database.scan(Family.LOG, *generation_range(generation), backwards=True) as cursor:
            row = cursor.next()
        next_index = None if row is None else LogIndex(decode_key_number(row[0], generation) + 1)
        with self._database.scan(Family.TIMES, *generation_range(generation), backwards=True) as cursor:
            row = cursor.next()
        return Tail(next_index, -1 if row is None else decode_key_number(row[0], generation))


class BatchBuilder:
    """Translates write operations into one RocksDB write batch.

    The results of ``build`` include the new log ends and replica data ids. The caller must cache them only after the
    write has succeeded.
    """

    def __init__(self, batch: Batch, tails: LogEndCache, generations: dict[GroupId, Generation]) -> None:
        """Prepare to add write operations to the RocksDB `batch`. `generations` maps each Raft group to the id of the
        current copy of its data on this disk."""
        self.batch = batch
        self.tails: dict[Generation, Tail | None] = {}
        """The ends of the logs after this batch, or None for a dropped log."""
        self.generations: dict[GroupId, Generation | None] = {}
        """The generations in the replica rows after this batch, or None for a deleted row."""
        self.appended: dict[Generation, int] = {}
        """The size of the entries that this batch appends to each log."""
        self.dropped: list[Generation] = []
        self.term = Term(0)
        self.groups = 0
        """The upper bounds on terms and Raft groups for the sync checkpoint."""
        self._stored_tails = tails
        self._stored_generations = generations
        self._log_changes: defaultdict[Generation, LogChange] = defaultdict(LogChange)

    def build(self, ops: Sequence[WriteOp]) -> Batch:
        """Translate `ops`, and return the write batch."""
        for op in ops:
            if isinstance(op, PutEntries):
                self._log_changes[op.generation].append(op.entries)
            else:
                self._add(op)
        for generation, change in self._log_changes.items():
            was_dropped = generation in self.tails
            tail = Tail(None, -1) if was_dropped else self._stored_tails.get(generation)
            if (tail.next_index or 0) < change.trimmed_before:
                tail = Tail(change.trimmed_before, tail.bucket)
            if change.truncate is not None:
                tail = self._truncate(change.truncate, tail)
            self.tails[generation] = self._append(generation, change.entries, tail) if change.entries else tail
        return self.batch

    def _add(self, op: WriteOp) -> None:
        match op:
            case TruncateFrom(generation):
                self._log_changes[generation].add_truncation(op)
            case TrimBefore():
                self._trim(op)
            case PutReplica(row):
                self.batch.put(Family.RAFT, replica_metadata_key(row.group), encode_replica(row))
                self.generations[row.group] = row.generation
                self.term = max(self.term, row.hard_state.term)
                self.groups = max(self.groups, row.group + 1)
            case DropReplica():
                self._drop_generation(op)
            case PutState(generation, kind, key, value):
                if value is None:
                    self.batch.delete(Family.STATE, state_key(generation, kind, key))
                else:
                    self.batch.put(Family.STATE, state_key(generation, kind, key), value)
            case DropState(generation, kind, begin, end):
                self.batch.delete_range(Family.STATE, *state_range(generation, kind, begin, end))
            case PutCompacted(generation, rows):
                put = self.batch.put
                delete = self.batch.delete
                prefix = compacted_segment_key(generation, b"")
                for key, kept in rows:
                    if kept is None:
                        delete(Family.HELD, prefix + key)
                    else:
                        put(Family.HELD, prefix + key, kept)
            case PutNodeValue(name, value):
                self.batch.put(Family.NODE, node_key(name), value)

    def _drop_generation(self, op: DropReplica) -> None:
        """Delete one stored copy of a replica's data. The replica's metadata is deleted too, unless it already refers
        to another copy, as after a snapshot install."""
        begin, end = generation_range(op.generation)
        for family in REPLICA_FAMILIES:
            self.batch.delete_range(family, begin, end)
        current = self.generations.get(op.group, self._stored_generations.get(op.group))
        if current == op.generation:
            self.batch.delete(Family.RAFT, replica_metadata_key(op.group))
            self.generations[op.group] = None
        self._log_changes.pop(op.generation, None)
        self.tails[op.generation] = None
        self.dropped.append(op.generation)

    def _trim(self, op: TrimBefore) -> None:
        """Delete the oldest entries of a log. The range deletions begin where the previous ones ended, because
        overlapping ones would slow all later reads.

        The time index loses only the seconds before that of the newest removed entry. A reader that looks up a later
        time finds the same row as before, and clamps its offset to the log start.
        """
        change = self._log_changes[op.generation]
        change.trimmed_before = op.end.index
        first = change.entries[0].index if change.entries else op.end.index
        assert op.begin.index <= op.end.index <= first, f"{op} trims what is not written yet, entry {first}"
        begin_second, end_second = (point.wall_ms // TIME_BUCKET_MS for point in (op.begin, op.end))
        self._delete_range(Family.LOG, op.generation, op.begin.index, op.end.index)
        self._delete_range(Family.PAYLOAD, op.generation, op.begin.index, op.end.index)
        self._delete_range(Family.OFFSETS, op.generation, op.begin.offset, op.end.offset)
        self._delete_range(Family.TIMES, op.generation, begin_second, end_second)

    def _delete_range(self, family: Family, generation: Generation, begin: int, end: int) -> None:
        assert begin <= end, f"inverted range in {family}: {begin} .. {end}"
        if begin < end:
            self.batch.delete_range(
                family, generation_number_key(generation, begin), generation_number_key(generation, end)
            )

    def _truncate(self, op: TruncateFrom, tail: Tail) -> Tail:
        generation = op.generation
        if tail.next_index is None or op.index >= tail.next_index:
            return tail
        _, end = generation_range(generation)
        self.batch.delete_range(Family.LOG, generation_number_key(generation, op.index), end)
        self.batch.delete_range(Family.PAYLOAD, generation_number_key(generation, op.index), end)
        self.batch.delete_range(Family.OFFSETS, generation_number_key(generation, op.offset), end)
        bucket, first = self._stored_tails.split_time_index(generation, op.offset)
        if first is not None:
            self.batch.delete_range(Family.TIMES, generation_number_key(generation, first), end)
        return Tail(op.index, bucket)

    def _append(self, generation: Generation, entries: Sequence[LogEntry], tail: Tail) -> Tail:
        put = self.batch.put
        bucket = tail.bucket
        size = 0
        index = entries[0].index if tail.next_index is None else tail.next_index
        for entry in entries:
            assert entry.index == index, f"entry {entry.index} cannot follow entry {index - 1}"
            key = generation_number_key(generation, index)
            index = LogIndex(index + 1)
            put(Family.LOG, key, entry.row)
            size += len(entry.row) + len(entry.payload)
            if entry.kind is not EntryKind.DATA:
                assert not entry.payload, f"entry {entry.index} is no data and has a payload"
                continue
            assert entry.count > 0, f"data entry {entry.index} has no records"
            put(Family.PAYLOAD, key, entry.payload)
            put(Family.OFFSETS, generation_number_key(generation, entry.base_offset), encode_offset_row(entry))
            if (entry_bucket := entry.wall_ms // TIME_BUCKET_MS) > bucket:
                bucket = entry_bucket
                put(Family.TIMES, generation_number_key(generation, bucket), encode_number(entry.base_offset))
        if entry.term > self.term:
            self.term = entry.term
        self.appended[generation] = size
        return Tail(index, bucket)
