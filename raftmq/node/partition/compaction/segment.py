"""The compacted segment of a replica: how records move into it from the log, and how they are read.

Its content is a pure function B(F, T, L) of the log and of three offsets that only grow (``SegmentSummary``):

- F (`before`): it holds the latest record per key among the records before F, and the records without a key;
- T (`deletions_before`, at most F): it holds no tombstone before T;
- L (`log_start`): it holds nothing before L.

Records of aborted transactions and transaction markers do not count as records here.

**Why the result does not depend on the steps.** Each step raises one of the three offsets. The new B follows from the
old B and from the log entries between the old and the new F, which are still there. For a key k:

- *F rises.* If k was written in between, the latest of those writes is the latest of all, and replaces whatever B had.
  Otherwise nothing changes. It does not matter that B may lack older records of k (tombstones before T, anything before
  L): they would either be replaced, or be missing from the new B as well, since T and L have not fallen.
- *T rises.* The tombstones between the old and the new T are removed. Such a tombstone was the latest record of its
  key, so there is no older record that could reappear.
- *L rises.* The same holds for all records between the old and the new L.

So any order of steps, cut into slices at any point, even within a batch, leads to the same records. Each slice is one
write: the changed records, the segment's row, and the removal of the entries that have moved completely. A crash leaves
a segment that is correct for its row, and the next process resumes from there.

Everything in this module runs on a reader thread and writes nothing. The replica's next round writes the resulting
slice, provided that the segment and the log start have not changed meanwhile (``cleaner``).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Generation, LogIndex, Offset, Term
from raftmq.core.partition.transactions import AbortedTransaction, BatchFilter
from raftmq.core.records.batch import decode_record_set
from raftmq.core.records.column_decoder import decode_keys
from raftmq.core.records.compacted_segment import (
    DELETION,
    KEY,
    RECORD,
    ROW,
    CorruptSegment,
    KeyIndexEntry,
    SegmentSummary,
    WholeBatch,
    assemble_sparse_batches,
    decode_kept_record,
    encode_indexed,
    encode_record,
    encode_whole_batch,
    hash_of_key,
    hash_of_record,
    offset_of_storage_key,
    record_storage_key,
    tombstone_storage_key,
)
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.mirrored_batch import record_offsets
from raftmq.errors import RaftmqError
from raftmq.node.io_interfaces import BatchRow, StorageError, Store
from raftmq.node.replica.tiers.compaction_state import CompactionSlice
from raftmq.node.replica.tiers.stored_segment import parse_record, read_segment_summary
from raftmq.v1 import types_pb2

SLICE_BYTES = 512 * 1024
"""Size of the entries that are read for one slice."""
CHANGES_MAX = 1_000
"""Maximum number of records that one slice adds to a segment or removes from it, not counting those that it replaces.
This takes the storage thread a few milliseconds, during which other writes wait."""
BREATHE_EVERY = 32
"""Number of records after which the GIL is released."""

Rows = list[tuple[bytes, bytes | None]]
Breathe = Callable[[], None]


@frozen
class CompactionStep:
    """One planned step of log compaction. It either moves log entries into the compacted segment, removes old
    tombstones, or removes records below the log start offset.

    These raise the offsets F, T and L of the module docstring, respectively. The step is based on the state of the
    segment when it was planned.
    """

    generation: Generation
    segment: SegmentSummary
    first: LogIndex
    """First entry of the log."""
    end: LogIndex = LogIndex(0)
    """When F rises, the entries before this index move. It is 0 when T or L rises."""
    before: Offset = Offset(0)
    """When F rises, no record at or after this offset may move."""
    aborted: tuple[AbortedTransaction, ...] = ()
    """When F rises, the aborted transactions that have records in the moved entries."""
    deletions_before: Offset = Offset(0)
    log_start: Offset = Offset(0)


def make_slice(store: Store, order: CompactionStep, breathe: Breathe = lambda: None) -> CompactionSlice:
    """Compute the next batch of RocksDB writes and deletions for a log compaction step.

    `order` describes the step, and `breathe` is called periodically to release the GIL. Raises StorageError.
    """
    try:
        if order.log_start > order.segment.log_start:
            return _SliceBuilder(store, order, breathe).remove_below_log_start()
        if order.deletions_before > order.segment.deletions_before:
            return _SliceBuilder(store, order, breathe).remove_expired_tombstones()
        return _SliceBuilder(store, order, breathe).move_log_entries()
    except CorruptSegment as error:
        raise StorageError(
            f"a replica's compacted log is corrupt (storage generation {order.generation}): {error}"
        ) from error


class _SliceBuilder:
    """Computes the changes to the compacted segment for one part of a compaction step."""

    def __init__(self, store: Store, order: CompactionStep, breathe: Breathe) -> None:
        self._store = store
        self._compaction_step = order
        self._release_gil = breathe
        self._row_changes: Rows = []
        self._record_count_delta = self._bytes = self._digest = 0
        """Net changes to the segment's totals."""
        self._work_count = 0

    # -- moving entries into the segment (F) -------------------------------------------------------------------------

    def move_log_entries(self) -> CompactionSlice:
        """Move the records of the next log entries into the compacted segment. They are first reduced to the latest
        record per key, so that a frequently written key is updated only once per compaction step.
        """
        order = self._compaction_step
        moving = _MovedRecords(order)
        last: LogEntry | None = None
        entries = self._store.read_entries(order.generation, order.first, LogIndex(order.end - 1), SLICE_BYTES)
        for entry in entries:
            if entry.next_offset > order.before:
                raise StorageError(
                    f"cannot compact entry {entry.index}: it ends after the target offset {order.before}"
                )
            if not moving.add(entry):
                break
            last = entry
            self._release_gil_periodically()
        self._put(moving)
        return self._finish_slice(replace(order.segment, before=moving.before), last)

    def _put(self, moving: _MovedRecords) -> None:
        """Add the surviving records to the compacted segment: the latest of each key, which replaces the key's older
        record, the records without a key, and unreadable batches. The first loop runs once per record, so it makes as
        few calls as possible.
        """
        newest = list(moving.newest.items())
        keys = [hash_of_key(key) for key, _ in newest]
        olds = self._store.compacted_values(self._compaction_step.generation, [KEY + key for key in keys])
        put = self._row_changes.append
        log_start = self._compaction_step.segment.log_start
        size = 0
        digests = 0
        for number, (key, (_, place), old) in enumerate(zip(keys, newest, olds, strict=True)):
            if place.offset < log_start:
                continue  # the record that it replaced was older, and is already gone
            if old is not None:
                self._drop_record(KeyIndexEntry.decode(old))
            record = place.records[place.position]
            value, digest = encode_record(record, place.offset, place.wall_ms)
            is_deletion = not record.HasField("value")
            put((record_storage_key(place.offset), value))
            put((KEY + key, encode_indexed(place.offset, len(value), is_deletion, digest)))
            if is_deletion:
                put((tombstone_storage_key(place.offset), key))
            self._record_count_delta += 1
            size += len(value)
            digests += int.from_bytes(digest, "big")
            if number % BREATHE_EVERY == 0:
                self._release_gil()
        self._bytes += size
        self._digest += digests
        for place in moving.without_key:
            self._add_unkeyed(place.offset, *encode_record(place.records[place.position], place.offset, place.wall_ms))
        for entry in moving.unreadable:
            offset = Offset(entry.next_offset - 1)
            value = encode_whole_batch(entry.count, entry.inline, entry.payload, entry.wall_ms)
            self._add_unkeyed(offset, value, hash_of_record(offset, value), entry.count)

    def _add_unkeyed(self, offset: Offset, value: bytes, digest: bytes, count: int = 1) -> None:
        """Add a record without a key, or a whole batch, to the compacted segment, unless it is below the log start
        offset.
        """
        if offset >= self._compaction_step.segment.log_start:
            self._row_changes.append((record_storage_key(offset), value))
            self._count(count, len(value), digest)
            self._release_gil_periodically()

    def _drop_record(self, old: KeyIndexEntry) -> None:
        """Remove a record from the compacted segment. The caller must update its entry in the key index."""
        self._count(-1, -old.size, old.hash)
        self._row_changes.append((record_storage_key(old.offset), None))
        if old.is_deletion:
            self._row_changes.append((tombstone_storage_key(old.offset), None))

    # -- removing tombstones and trimmed records (T and L) -----------------------------------------------------------

    def remove_expired_tombstones(self) -> CompactionSlice:
        """Remove the next chunk of expired tombstones from the compacted segment."""
        order = self._compaction_step
        deletions = self._read_range(DELETION, order.segment.deletions_before, order.deletions_before)
        keys = [KEY + key for _, key in deletions]
        rows = self._store.compacted_values(order.generation, keys)
        for (offset, _), key, row in zip(deletions, keys, rows, strict=True):
            indexed = None if row is None else KeyIndexEntry.decode(row)
            if indexed is None or indexed.offset != offset:
                raise CorruptSegment(f"the tombstone at offset {offset} is not the latest record of its key")
            self._drop_record(indexed)
            self._row_changes.append((key, None))
            self._release_gil_periodically()
        reached = order.deletions_before if len(deletions) < CHANGES_MAX else Offset(deletions[-1][0] + 1)
        return self._finish_slice(replace(order.segment, deletions_before=reached))

    def remove_below_log_start(self) -> CompactionSlice:
        """Remove the next chunk of records below the log start offset from the compacted segment."""
        order = self._compaction_step
        rows = self._read_range(RECORD, order.segment.log_start, order.log_start)
        for offset, value in rows:
            kept = decode_kept_record(value)
            self._count(-kept.count, -len(value), hash_of_record(offset, value))
            self._row_changes.append((record_storage_key(offset), None))
            if not isinstance(kept.content, WholeBatch):
                record = parse_record(kept.content)
                if record.HasField("key"):
                    self._row_changes.append((KEY + hash_of_key(record.key), None))
                    if not record.HasField("value"):
                        self._row_changes.append((tombstone_storage_key(offset), None))
            self._release_gil_periodically()
        reached = order.log_start if len(rows) < CHANGES_MAX else Offset(rows[-1][0] + 1)
        return self._finish_slice(replace(order.segment, log_start=reached))

    def _read_range(self, kind: bytes, begin: Offset, end: Offset) -> list[tuple[Offset, bytes]]:
        """Return the offsets and values of up to ``CHANGES_MAX`` records or tombstones of the compacted segment, from
        offset `begin` to `end`.
        """
        rows: list[tuple[Offset, bytes]] = []
        row_key = record_storage_key if kind == RECORD else tombstone_storage_key
        for key, value in self._store.scan_compacted(self._compaction_step.generation, row_key(begin), row_key(end)):
            rows.append((offset_of_storage_key(key), value))
            if len(rows) == CHANGES_MAX:
                break
        return rows

    # -- shared helpers ----------------------------------------------------------------------------------------------

    def _count(self, records: int, size: int, digest: bytes) -> None:
        self._record_count_delta += records
        self._bytes += size
        number = int.from_bytes(digest, "big")
        self._digest += number if size > 0 else -number

    def _release_gil_periodically(self) -> None:
        self._work_count += 1
        if self._work_count % BREATHE_EVERY == 0:
            self._release_gil()

    def _finish_slice(self, reached: SegmentSummary, last: LogEntry | None = None) -> CompactionSlice:
        segment = reached.with_changes(self._record_count_delta, self._bytes, self._digest)
        return CompactionSlice(self._compaction_step, segment, (*self._row_changes, (ROW, segment.encode())), last)


class _RecordPosition(NamedTuple):
    """The position of a record in a batch that is being compacted. The record is not decoded yet, because most records
    are superseded by a later one with the same key."""

    offset: Offset
    wall_ms: int
    records: Sequence[types_pb2.Record]
    position: int


class _MovedRecords:
    """Collects at most ``CHANGES_MAX`` records from consecutive log entries, to be moved into the compacted segment."""

    def __init__(self, order: CompactionStep) -> None:
        self.before = order.segment.before
        """The value of F after the collected records. It may lie within an entry."""
        self.newest: dict[bytes, _RecordPosition] = {}
        """The latest record per key."""
        self.without_key: list[_RecordPosition] = []
        self.unreadable: list[LogEntry] = []
        self._filter = BatchFilter(order.aborted)

    def add(self, entry: LogEntry) -> bool:
        """Collect as many of the log entry's records as fit in this compaction step, and return whether all of them
        did."""
        if entry.next_offset <= self.before:
            return True
        header = types_pb2.BatchHeader.FromString(entry.inline)
        if self._filter.is_visible(header, entry.base_offset):
            try:
                record_set, raw = decode_record_set(header, entry.payload)
            except RaftmqError:  # keep the batch as its producer sent it
                self.unreadable.append(entry)
            else:
                offsets = record_offsets(header, record_set.records, entry.base_offset)
                return self._collect_records(entry.wall_ms, record_set.records, decode_keys(record_set, raw), offsets)
        self.before = entry.next_offset
        return True

    def _collect_records(
        self, wall_ms: int, records: Sequence[types_pb2.Record], keys: Sequence[bytes | None], offsets: Sequence[int]
    ) -> bool:
        first = bisect_left(offsets, self.before)
        while first < len(keys):
            room = CHANGES_MAX - len(self.newest) - len(self.without_key)
            if room <= 0:
                return False
            following = min(first + room, len(keys))
            newest = dict(zip(keys[first:following], range(first, following), strict=True))
            if None in newest:
                del newest[None]
                self.without_key += [
                    _RecordPosition(Offset(offsets[at]), wall_ms, records, at)
                    for at in range(first, following)
                    if keys[at] is None
                ]
            for key, at in newest.items():
                assert key is not None
                self.newest[key] = _RecordPosition(Offset(offsets[at]), wall_ms, records, at)
            first = following
            self.before = Offset(offsets[first - 1] + 1)
        return True


# -- reading ---------------------------------------------------------------------------------------------------------


@frozen
class SegmentRead:
    """The result of reading from a compacted partition."""

    batches: list[BatchRow]
    next_offset: Offset
    """The offset to read next: the end of the last batch or, without batches, the offset after the replaced records."""


def read_records(
    store: Store,
    generation: Generation,
    offset: Offset,
    end: Offset,
    max_bytes: int,
    term: Term,
    *,
    exact_times: bool = False,
) -> SegmentRead:
    """Read batches of a compacted partition from `offset` on: from the compacted segment, or from the log up to `end`
    if the segment ends before `offset`.

    Returns at least one batch if there is any, and further ones up to `max_bytes`. Batches of the segment are given
    `term`, the term of the log's first entry. See ``assemble_sparse_batches`` for `exact_times`.

    Records may move into the segment while the log is being read. They are then read from there. Raises StorageError.
    """
    from_segment = partial(read_segment_records, store, generation, offset, max_bytes, term, exact_times=exact_times)
    segment_read = from_segment()
    if segment_read is not None:
        return segment_read
    try:
        batches = store.read_batches(generation, offset, end, max_bytes)
    except StorageError:
        segment_read = from_segment()
        if segment_read is None:
            raise
        return segment_read
    if batches:
        return SegmentRead(batches, batches[-1].next_offset)
    return from_segment() or SegmentRead([], offset)


def read_segment_records(
    store: Store, generation: Generation, offset: Offset, max_bytes: int, term: Term, *, exact_times: bool = False
) -> SegmentRead | None:
    """Read batches from the compacted segment, starting at `offset`, up to about `max_bytes`. Return None if the
    segment ends at or before `offset`.

    The segment may change during the read. Its row is read first, and no record past the end given in that row is
    returned. Any record that was replaced since then was replaced by one past that end, which the reader has yet to
    reach.
    """
    segment = read_segment_summary(store, generation)
    if segment is None or offset >= segment.before:
        return None
    batches: list[BatchRow] = []
    size = 0
    try:
        rows = store.scan_compacted(generation, record_storage_key(offset), record_storage_key(segment.before))
        for made in assemble_sparse_batches(rows, offset, exact_times=exact_times):
            size += len(made.header) + len(made.payload)
            if batches and size > max_bytes:
                break
            span = made.end - made.first if made.is_sparse else 0
            batches.append(
                BatchRow(made.first, made.count, LogIndex(0), term, made.wall_ms, made.header, made.payload, span)
            )
            if size >= max_bytes:
                break
    except CorruptSegment as error:
        raise StorageError(
            f"a replica's compacted log is corrupt (storage generation {generation}): {error}"
        ) from error
    return SegmentRead(batches, batches[-1].next_offset if batches else segment.before)


def first_offset_since(store: Store, generation: Generation, wall_ms: int) -> Offset | None:
    """Return the offset of the first record in the compacted segment or the log that was appended at `wall_ms` or
    later, or None if there is none on disk. Raises StorageError.
    """
    first_offset = _first_segment_offset_since(store, generation, wall_ms)
    return store.offset_at(generation, wall_ms) if first_offset is None else first_offset


def _first_segment_offset_since(store: Store, generation: Generation, wall_ms: int) -> Offset | None:
    """Return the offset of the first record in the compacted segment that was appended at `wall_ms` or later, or None.
    A binary search works because append times never decrease.
    """
    segment = read_segment_summary(store, generation)
    if segment is None:
        return None
    low = segment.log_start
    high = segment.before
    first_offset = None
    while low < high:
        middle = Offset((low + high) // 2)
        first = next(store.scan_compacted(generation, record_storage_key(middle), record_storage_key(high)), None)
        if first is None:
            high = middle
            continue
        offset = offset_of_storage_key(first[0])
        try:
            is_late = decode_kept_record(first[1]).wall_ms >= wall_ms
        except CorruptSegment as error:
            raise StorageError(
                f"a replica's compacted log is corrupt (storage generation {generation}): {error}"
            ) from error
        if is_late:
            high = middle
            first_offset = offset
        else:
            low = Offset(offset + 1)
    return first_offset


def oldest_record_offset(store: Store, generation: Generation, begin: Offset) -> Offset:
    """Return the offset of the compacted segment's first record at or after `begin`, or `begin` if there is none.
    Raises StorageError.
    """
    first = next(store.scan_compacted(generation, record_storage_key(begin), KEY), None)
    try:
        return begin if first is None else offset_of_storage_key(first[0])
    except CorruptSegment as error:
        raise StorageError(
            f"a replica's compacted log is corrupt (storage generation {generation}): {error}"
        ) from error


def log_start_after_retention(store: Store, generation: Generation, until_ms: int, spare: int, begin: Offset) -> Offset:
    """Return the new log start offset after applying retention to the compacted segment, or 0 if no record is to be
    removed. The oldest records are removed if they were appended at `until_ms` or earlier, or as long as the total
    removed stays within `spare` bytes. The search starts at `begin`, which no record precedes. Raises StorageError.
    """
    start = Offset(0)
    for count, (key, value) in enumerate(store.scan_compacted(generation, record_storage_key(begin), KEY)):
        try:
            is_old = decode_kept_record(value).wall_ms <= until_ms
        except CorruptSegment as error:
            raise StorageError(
                f"a replica's compacted log is corrupt (storage generation {generation}): {error}"
            ) from error
        if not (is_old or spare >= len(value)) or count == EXPIRED_MAX:
            break
        spare -= len(value)
        start = Offset(offset_of_storage_key(key) + 1)
    return start


EXPIRED_MAX = 100_000
"""Maximum number of records that one trim removes from a segment. Later trims remove the rest."""
