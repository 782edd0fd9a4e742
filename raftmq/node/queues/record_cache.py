"""Reads and caches a partition's records for its queue groups, so that each batch is decoded once for all workers."""

from __future__ import annotations

import asyncio
import math
import struct
from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from hashlib import blake2b
from typing import NamedTuple, overload

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LogIndex, Offset, QueueId, Term, WallMs
from raftmq.core.partition.queues.commands import DeliveryOptions, Enqueue
from raftmq.core.partition.queues.restore_gap import NEVER_RESTORED, RestoreGap
from raftmq.core.records.batch import FLAG_CONTROL, PRIORITY_MAX, TIMESTAMP_MAX_MS
from raftmq.core.records.batch_pieces import Piece, decode_in_one_piece
from raftmq.core.records.mirrored_batch import record_offsets
from raftmq.core.records.placeholders import LOST_ID
from raftmq.errors import NotLeader, NotReady, OffsetOutOfRange, RaftmqError
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.partition.stored_batches import decode_large_piece_at
from raftmq.node.scheduling.scheduler import is_budget_exhausted, pause
from raftmq.settings import QueueSettings
from raftmq.v1 import types_pb2

CACHE_BYTES = 64 * 1024 * 1024
"""Default size limit for the decoded batches of all partitions."""
RECORD_BYTES = 256
"""Roughly the memory that a decoded record takes beside its content."""
IDLE_S = 30.0
"""A batch that has been unused for this long is evicted."""
DOWNLOADED_IDLE_S = 3_600.0
"""The same while a queue reads from the object store. A slow worker may need this long to reach what was read ahead."""
READ_BYTES = 1024 * 1024
"""How much is read at once for a group that reads sequentially."""
NEAR_BYTES = READ_BYTES // 16
"""A read counts as sequential if it skips no more than this."""
DECODE_BYTES = 3 * READ_BYTES
"""The decoded size of what is decoded without a pause, which takes some milliseconds. A single batch may be larger."""
ENQUEUE_MAX = 16_384
"""Maximum number of records in one enqueue, which every replica applies in one step. A batch may hold a million."""
GAP_MIN = 1_024
"""A gap of a mirrored topic is skipped in one step, instead of offset by offset, if it has at least this size."""

Read = Callable[[Offset, int], Awaitable[list[BatchRow]]]
"""Reads batches from an offset on, up to a soft limit in bytes. Raises RaftmqError."""
Held = Callable[[Offset], Awaitable[bytes | None]]
"""Returns the copy of a record that is kept outside the log, or None if there is none. Raises RaftmqError."""


class SparseRecords(Sequence[types_pb2.Record]):
    """The records of a batch that was compacted or mirrored and has gaps in its offsets, indexed relative to
    its base offset. Gaps read as empty placeholders and take no memory.
    """

    def __init__(self, records: Sequence[types_pb2.Record], deltas: Sequence[int], span: int) -> None:
        self.deltas = deltas
        self._records = dict(zip(deltas, records, strict=True))
        self._offset_deltas = range(span)
        self._placeholder = types_pb2.Record()
        for record in records:
            record.ClearField("offset_delta")  # it is meaningless without the batch

    def __len__(self) -> int:
        return len(self._offset_deltas)

    @overload
    def __getitem__(self, index: int) -> types_pb2.Record: ...
    @overload
    def __getitem__(self, index: slice) -> list[types_pb2.Record]: ...
    def __getitem__(self, index: int | slice) -> types_pb2.Record | list[types_pb2.Record]:
        if isinstance(index, slice):
            return [self._records.get(delta, self._placeholder) for delta in self._offset_deltas[index]]
        return self._records.get(self._offset_deltas[index], self._placeholder)

    def is_gap(self, delta: int) -> bool:
        return delta not in self._records

    def gap_end(self, delta: int) -> int:
        """Return the offset delta (the offset relative to the batch's base offset) of the first record from `delta` on,
        or the batch's end if there is none.
        """
        position = bisect_left(self.deltas, delta)
        return self.deltas[position] if position < len(self.deltas) else len(self)


@frozen
class DecodedBatch:
    """The decoded records of one batch, or of one piece of a large batch. It is never empty, and has an element in
    `records` for each of its offsets.
    """

    base_offset: Offset
    records: list[types_pb2.Record] | SparseRecords
    wall_ms: int
    size: int
    """Size in bytes after decompression."""
    is_readable: bool = True
    """False if the content does not match the header; `records` are then empty placeholders. The log may contain
    such a batch, and it must not block the queue."""
    is_hidden: bool = False
    """Whether the batch is a transaction marker or was aborted. `records` are then empty placeholders."""
    is_compacted: bool = False
    """Whether the batch is from the compacted part of the log. A record in one of its gaps may still be held."""
    sizes: Sequence[int] = ()
    """The size of each record, if they are large. ``ByteSize`` would serialize a record to find it."""

    def lacks(self, offset: int) -> bool:
        """Return whether compaction has removed the record at `offset`."""
        records = self.records
        return self.is_compacted and isinstance(records, SparseRecords) and records.is_gap(offset - self.base_offset)

    @property
    def next_offset(self) -> Offset:
        return Offset(self.base_offset + len(self.records))

    @property
    def count(self) -> int:
        """The number of records, without gaps."""
        return len(self.records.deltas if isinstance(self.records, SparseRecords) else self.records)

    @property
    def memory(self) -> int:
        """Approximate memory use in bytes."""
        return self.size + RECORD_BYTES * max(1, self.count)


class AppendTimeResult(NamedTuple):
    """What a read has found out about the append times of a partition's records from some offset on."""

    oldest_ms: int
    """When the first was appended."""
    old_below: Offset
    """The offset before which they were appended by the time in question, or 0 if none was."""


class RecordCache:
    """An LRU cache of decoded batches for all partitions that this node leads, limited to `size_max` bytes. A single
    batch may be larger."""

    def __init__(self, size_max: int = CACHE_BYTES) -> None:
        self.size_max = size_max
        self.total = 0
        self.partitions = 0
        """The number of partitions that have batches in the cache."""
        self.downloaded_at = -math.inf
        """The loop time at which a queue last read ahead from the object store."""
        self._lru_batches: OrderedDict[tuple[Records, Offset], tuple[int, float]] = OrderedDict()
        """The size of each batch and the loop time of its last use, least recently used first."""

    @property
    def partition_share_bytes(self) -> int:
        """How much one partition may read at a time, so that all partitions can keep a few such reads."""
        return self.size_max // (4 * max(1, self.partitions))

    def touch(self, records: Records, batch: DecodedBatch) -> None:
        """Mark a batch as recently used, and evict others if necessary."""
        key = (records, batch.base_offset)
        size, _ = self._lru_batches.pop(key, (0, 0.0))
        self._lru_batches[key] = batch.memory, asyncio.get_running_loop().time()
        self.total += batch.memory - size
        while self.total > self.size_max and len(self._lru_batches) > 1:
            self._drop_oldest()

    def is_in_use(self) -> bool:
        """Return whether batches from the object store may still be waiting for their delivery."""
        return self.total > 0 and asyncio.get_running_loop().time() < self.downloaded_at + DOWNLOADED_IDLE_S

    def expire(self) -> None:
        """Evict the batches that have been unused for long. Call this periodically."""
        long_ago = asyncio.get_running_loop().time() - (DOWNLOADED_IDLE_S if self.is_in_use() else IDLE_S)
        while self._lru_batches and next(iter(self._lru_batches.values()))[1] < long_ago:
            self._drop_oldest()

    def forget(self, records: Records, base: Offset) -> None:
        self.total -= self._lru_batches.pop((records, base))[0]

    def shrink(self, size: int) -> None:
        """Evict the least recently used batches until at most `size` bytes are left."""
        while self.total > size:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        (records, base), (size, _) = self._lru_batches.popitem(last=False)
        self.total -= size
        records.drop(base)


class Records:
    """The decoded records of one partition, from its log or from the copies that queue groups keep when the originals
    are deleted or compacted. `compacted_before` returns the offset up to which compaction has rewritten the log.
    """

    def __init__(self, read: Read, held: Held, cache: RecordCache, compacted_before: Callable[[], int] = int) -> None:
        self._compacted_before = compacted_before
        self._was_compacted_before = 0
        self._read = read
        self._read_held_record = held
        self._cache = cache
        self._batches: dict[Offset, DecodedBatch] = {}
        """The cached batches by base offset."""
        self._base_offsets: list[Offset] = []
        self._bytes = self._count = 0
        self.mean_bytes = 1
        """Mean size of the records in memory; at least 1."""

    @property
    def share(self) -> int:
        """The number of records of the mean size in ``RecordCache.partition_share_bytes``."""
        return max(1, self._cache.partition_share_bytes // (self.mean_bytes + RECORD_BYTES))

    async def batch_at(self, offset: Offset) -> DecodedBatch | None:
        """Return the batch that contains `offset`, or None if it is not visible yet. Raises OffsetOutOfRange if it is
        below the log start offset, or another RaftmqError.
        """
        if (before := self._compacted_before()) != self._was_compacted_before:
            self._was_compacted_before = before
            for base in self._base_offsets[
                : bisect_left(self._base_offsets, before)
            ]:  # they may have values that are erased now
                self._evict(base)
        batch = self.cached_batch(offset, or_compacted=True)
        if batch is not None and not batch.is_compacted:
            return batch
        if (held := await self._read_held_record(offset)) is None:
            # During the read, the record may be held and then removed from the log.
            try:
                batch = batch or await self._read_batch(offset)
            except OffsetOutOfRange:
                if (held := await self._read_held_record(offset)) is None:
                    raise
            else:
                if batch is None or not batch.is_compacted or (held := await self._read_held_record(offset)) is None:
                    return batch
        return decode_held_record(offset, held)

    async def _read_batch(self, offset: Offset) -> DecodedBatch | None:
        wanted: DecodedBatch | None = None
        ahead = 0
        most_bytes = max(1, min(READ_BYTES, self._cache.partition_share_bytes))
        for row in await self._read(offset, most_bytes if self._is_sequential(offset) else 1):
            header = types_pb2.BatchHeader.FromString(row.header)
            if wanted is not None and ahead + _min_decoded_bytes(header) > min(
                DECODE_BYTES, self._cache.partition_share_bytes
            ):
                break  # decoded, the batches ahead would take too long, or drop others from the cache
            batch = self._cache_batch(row, header)
            if batch is None:
                return wanted or await self._read_piece(row, header, offset)
            ahead += batch.memory
            if batch.base_offset <= offset < batch.next_offset:
                wanted = batch
        return wanted

    async def _read_piece(self, row: BatchRow, header: types_pb2.BatchHeader, offset: Offset) -> DecodedBatch | None:
        """Decode and cache the piece that has `offset` of a batch that is too large to decode at once."""
        if not row.base_offset <= offset < row.next_offset:
            return None
        return self._add(row, _decoded_piece(row, header, await decode_large_piece_at(row, header, offset)))

    def _is_sequential(self, offset: Offset) -> bool:
        """Whether the read at `offset` looks sequential, because a cached batch ends there or a little before. If so,
        the following batches are read ahead. Reads for fair delivery, dead letters and retries are scattered, and
        decoding a MiB for each would keep the node busy."""
        at = bisect_right(self._base_offsets, offset) - 1
        return at >= 0 and (offset - self._batches[self._base_offsets[at]].next_offset) * self.mean_bytes <= NEAR_BYTES

    async def try_batch_at(self, offset: Offset) -> DecodedBatch | RaftmqError:
        """Return the batch that contains `offset`. An error that affects only this record is returned instead of
        raised.

        NotLeader and NotReady are still raised, because then no other record can be read either.
        """
        try:
            batch = await self.batch_at(offset)
        except NotLeader, NotReady:
            raise
        except RaftmqError as error:
            return error
        if batch is None:
            return NotReady(f"the record at offset {offset} is not visible")
        return batch

    async def batches(self, first: Offset, end: Offset, *, is_remote: bool = False) -> list[DecodedBatch]:
        """Return the batches with the records in [first, end): at least one, and as many as fit in the partition's
        share of the cache. `is_remote` says that they come from the object store.

        Raises NotReady if `first` is not visible, or another RaftmqError.
        """
        if is_remote:
            self._cache.downloaded_at = asyncio.get_running_loop().time()
        batches: list[DecodedBatch] = []
        offset, size = first, 0
        while offset < end and size <= self._cache.partition_share_bytes:
            if is_budget_exhausted():
                await pause()
            batch = await self.batch_at(offset)
            if batch is None:
                break
            batches.append(batch)
            offset, size = batch.next_offset, size + batch.memory
        if not batches:
            raise NotReady(
                "the record is not visible to consumers yet: it is uncommitted or follows an open transaction"
            )
        return batches

    def decode(self, rows: Iterable[BatchRow]) -> list[DecodedBatch]:
        """Decode and cache the first of `rows`, as many as can be decoded without a pause. That may be none."""
        batches: list[DecodedBatch] = []
        size = 0
        for row in rows:
            header = types_pb2.BatchHeader.FromString(row.header)
            if size + _min_decoded_bytes(header) > DECODE_BYTES or (batch := self._cache_batch(row, header)) is None:
                break
            batches.append(batch)
            size += batch.memory
        return batches

    def cached_batch(self, offset: Offset, *, or_compacted: bool = False) -> DecodedBatch | None:
        """Return the batch that contains `offset`, if it is in memory."""
        at = bisect_right(self._base_offsets, offset) - 1
        if at < 0:
            return None
        batch = self._batches[self._base_offsets[at]]
        if offset >= batch.next_offset or (batch.is_compacted and not or_compacted):
            return None
        self._cache.touch(self, batch)
        return batch

    def drop(self, base: Offset) -> None:
        """Forget a batch."""
        gone = self._batches.pop(base)
        self._bytes -= gone.size
        self._count -= 0 if gone.is_hidden else gone.count
        del self._base_offsets[bisect_right(self._base_offsets, base) - 1]
        self._cache.partitions -= not self._base_offsets

    def _evict(self, base: Offset) -> None:
        self._cache.forget(self, base)
        self.drop(base)

    def clear(self) -> None:
        """Forget all batches."""
        for base in self._base_offsets:
            self._cache.forget(self, base)
        self._cache.partitions -= bool(self._base_offsets)
        self._batches = {}
        self._base_offsets = []
        self._bytes = 0
        self._count = 0

    def _cache_batch(self, row: BatchRow, header: types_pb2.BatchHeader) -> DecodedBatch | None:
        """Decode a batch, if it is not in memory yet. Return None if it is too large to decode at once."""
        cached_batch = self._batches.get(row.base_offset)
        if cached_batch is not None and not cached_batch.is_compacted and row.index:
            return cached_batch if cached_batch.next_offset == row.next_offset else None
        decoded = _decode_row(row, header)
        return None if decoded is None else self._add(row, decoded)

    def _add(self, row: BatchRow, decoded: DecodedBatch) -> DecodedBatch:
        """Cache what was decoded from `row`."""
        if decoded.base_offset in self._batches:
            self._evict(decoded.base_offset)  # compaction cuts the log into other batches
        if not row.index:
            decoded = replace(decoded, is_compacted=True)
        self._batches[decoded.base_offset] = decoded
        self._cache.partitions += not self._base_offsets
        insort(self._base_offsets, decoded.base_offset)
        self._bytes += decoded.size
        self._count += 0 if decoded.is_hidden else decoded.count
        self.mean_bytes = max(1, self._bytes // max(1, self._count))
        self._cache.touch(self, decoded)
        return decoded


def _min_decoded_bytes(header: types_pb2.BatchHeader) -> int:
    """Return the memory that a batch will take when it is decoded, or less if it is in Kafka's format."""
    return header.raw_size + RECORD_BYTES * header.count


def as_empty_control_batch(row: BatchRow) -> BatchRow:
    """Return a copy of an aborted batch that has no payload and is flagged as a control batch, so that queue groups
    skip its offsets.
    """
    header = types_pb2.BatchHeader.FromString(row.header)
    header.flags |= FLAG_CONTROL
    return replace(row, header=header.SerializeToString(), payload=b"")


def compacted_gap_batch(first: Offset, end: Offset, wall_ms: int) -> BatchRow:
    """Return a batch without records for a range of offsets from which compaction has removed all."""
    header = types_pb2.BatchHeader(flags=FLAG_CONTROL).SerializeToString()
    return BatchRow(first, 0, LogIndex(0), Term(0), wall_ms, header, b"", end - first)


def is_scheduled_at(row: BatchRow, offset: Offset) -> bool:
    """Return whether the record at `offset` has a delivery time. This decodes the batch without caching it."""
    batch = _decode_row(row, types_pb2.BatchHeader.FromString(row.header))
    if batch is None:
        return False  # only Kafka's batches are that large, and their records have no delivery times
    return (
        batch.base_offset <= offset < batch.next_offset and batch.records[offset - batch.base_offset].deliver_at_ms > 0
    )


def _decode_row(row: BatchRow, header: types_pb2.BatchHeader) -> DecodedBatch | None:
    """Return None if the batch is too large to decode at once."""
    if header.flags & FLAG_CONTROL and row.span and header.message_id == LOST_ID:
        return DecodedBatch(row.base_offset, [types_pb2.Record()] * row.span, row.wall_ms, 0, is_readable=False)
    if header.flags & FLAG_CONTROL and row.span:
        return DecodedBatch(row.base_offset, SparseRecords((), (), row.span), row.wall_ms, 0, is_readable=False)
    if header.flags & FLAG_CONTROL:
        return DecodedBatch(row.base_offset, [types_pb2.Record()] * header.count, row.wall_ms, 0, is_hidden=True)
    piece = decode_in_one_piece(header, row.payload)
    return None if piece is None else _decoded_piece(row, header, piece)


def _decoded_piece(row: BatchRow, header: types_pb2.BatchHeader, piece: Piece) -> DecodedBatch:
    base = Offset(row.base_offset + piece.first)
    if piece.error:
        nothing = [types_pb2.Record()] * (row.span or piece.end - piece.first)
        return DecodedBatch(base, nothing, row.wall_ms, len(row.payload), is_readable=False)
    records = list(piece.record_set.records)
    size = len(piece.raw)
    if row.span:
        return DecodedBatch(
            base, SparseRecords(records, record_offsets(header, records, 0), row.span), row.wall_ms, size
        )
    return DecodedBatch(base, records, row.wall_ms, size, sizes=piece.large_record_sizes())


_WALL = struct.Struct(">Q")
_UNREADABLE, _COMPACTED = 1 << 63, 1 << 62
_MARKS = _UNREADABLE | _COMPACTED


def encode_held_record(batch: DecodedBatch, offset: Offset) -> bytes:
    """Encode a record so that it can be kept after it is removed from the log, with its append time and whether it is
    readable. If compaction has removed it since it was enqueued, the copy says so.
    """
    if batch.lacks(offset):
        return _WALL.pack(batch.wall_ms | _COMPACTED)
    mark = 0 if batch.is_readable else _UNREADABLE
    return _WALL.pack(batch.wall_ms | mark) + batch.records[offset - batch.base_offset].SerializeToString()


def held_wall_ms(held: bytes) -> int:
    """Return the append time of a record copy that a queue group keeps outside the log."""
    return int(_WALL.unpack_from(held)[0]) & ~_MARKS


def decode_held_record(offset: Offset, held: bytes) -> DecodedBatch:
    """Decode a record copy that a queue group keeps outside the log, as a batch of one record."""
    (marked,) = _WALL.unpack_from(held)
    if marked & _COMPACTED:
        return DecodedBatch(offset, SparseRecords((), (), 1), marked & ~_MARKS, 0, is_compacted=True)
    record = types_pb2.Record.FromString(held[_WALL.size :])
    return DecodedBatch(offset, [record], marked & ~_MARKS, len(held), not marked & _UNREADABLE)


def enqueue_op(
    queue: QueueId,
    settings: QueueSettings,
    first: Offset,
    batches: Sequence[DecodedBatch],
    delay_at: Callable[[int], int] = lambda _: 0,
    gap: RestoreGap = NEVER_RESTORED,
) -> Enqueue:
    """Return the queue operation that makes a queue group track the records of `batches` from offset `first` on for
    delivery, at most ENQUEUE_MAX of them.

    ``delay_at`` returns the group's delay in
    milliseconds for the batch at an offset.
    """
    if isinstance(sparse := batches[0].records, SparseRecords):
        gap_end = Offset(batches[0].base_offset + sparse.gap_end(first - batches[0].base_offset))
        if gap_end - first >= GAP_MIN:
            return Enqueue(queue, first, gap_end, is_gap=True)
    records: list[types_pb2.Record] = []
    hidden: list[int] = []
    options: list[DeliveryOptions] = []
    for batch in batches:
        # A batch may begin with records that were already taken: a held record is followed by the batch that it came
        # from.
        at = first + len(records)
        records += batch.records[at - batch.base_offset : first + ENQUEUE_MAX - batch.base_offset]
        if batch.is_hidden:
            hidden += range(at, first + len(records))
        else:
            due_ms = batch.wall_ms + delay_ms if (delay_ms := delay_at(at)) else 0
            placed: Iterable[tuple[int, types_pb2.Record]] = enumerate(records[at - first :], at)
            if isinstance(sparse := batch.records, SparseRecords):
                base = batch.base_offset
                hidden += [offset for offset in range(at, first + len(records)) if sparse.is_gap(offset - base)]
                placed = [(offset, record) for offset, record in placed if not sparse.is_gap(offset - base)]
            batch_gap = gap if batch.wall_ms < gap.restored_ms else NEVER_RESTORED
            options += [
                delivery_options(Offset(offset), record, due_ms, batch_gap)
                for offset, record in placed
                if due_ms or record.priority or record.deliver_at_ms or record.expires_at_ms
            ]
        if len(records) == ENQUEUE_MAX:
            break
    keys = [key_hash(record) for record in records] if settings.ordered_by_key else ()
    lanes = [fairness_key_hash(record, settings.fair_by) for record in records] if settings.fair_by else ()
    sizes = [len(record.value) for record in records] if settings.max_value_bytes else ()
    following = Offset(first + len(records))
    return Enqueue(
        queue, first, following, keys if any(keys) else (), lanes if any(lanes) else (), options, hidden, sizes
    )


def delivery_options(
    offset: Offset,
    record: types_pb2.Record,
    due_ms: int = 0,
    gap: RestoreGap = NEVER_RESTORED,
) -> DeliveryOptions:
    """Return a record's priority, delivery time and expiry time. The delivery time is `due_ms` unless the record
    specifies one.

    The values are cut to the limits of the API: the records of a batch are not checked when it is appended, and an op
    beyond the limits would halt every replica.
    """
    priority = min(record.priority, PRIORITY_MAX)
    expires_at_ms = gap.postpone_expiry(record.expires_at_ms)
    return DeliveryOptions(offset, priority, _clamp_time(record.deliver_at_ms or due_ms), _clamp_time(expires_at_ms))


def _clamp_time(wall_ms: int) -> WallMs:
    return WallMs(max(0, min(wall_ms, TIMESTAMP_MAX_MS)))


def key_hash(record: types_pb2.Record) -> int:
    """Return a non-zero hash of the record's key, or 0 if it has no key."""
    return _nonzero_hash(record.key) if record.HasField("key") else 0


def fairness_key_hash(record: types_pb2.Record, fair_by: str) -> int:
    """Return the hash of the record's key or header that `fair_by` names, or 0 if it has none. Fair queuing takes turns
    among these values, for example one per tenant.
    """
    if fair_by == "key":
        return key_hash(record)
    name = fair_by.removeprefix("header:")
    return next((_nonzero_hash(header.value) for header in record.headers if header.name == name), 0)


def _nonzero_hash(value: bytes) -> int:
    return int.from_bytes(blake2b(value, digest_size=8).digest(), "big") or 1
