"""Finds records by timestamp for ListOffsets. The log indexes only append times, so this module scans the records.

Timestamps can be in any order, because events arrive late and history is replayed. Only one bound holds: a record's
timestamp is not much later than its append time. A binary search, which reads one batch per step, skips the records
that were appended too early to match, and a scan from there finds the first match. The scan leaves a `TimeIndex`
behind, so later searches skip what cannot match, and one that has timed out resumes where it stopped.

The record with the highest timestamp can be anywhere, so that search reads every batch once.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter, itemgetter
from typing import NamedTuple

from raftmq.common.ids import GroupId, Offset
from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import FLAG_CONTROL
from raftmq.core.records.batch_pieces import decode_pieces
from raftmq.core.records.column_decoder import decode_kafka_timestamps_ms
from raftmq.core.records.kafka_compression import is_too_large
from raftmq.core.records.mirrored_batch import record_offsets
from raftmq.errors import CorruptBatch
from raftmq.node.client_context import BatchRow
from raftmq.v1 import types_pb2

AT_ONCE_BYTES = 1024 * 1024
PARTITIONS_MAX = 10_000
SPANS_MAX = 1_024
"""Maximum number of spans in the index of one partition."""
_ANY_MS = -(2**63)

Read = Callable[[Offset, int], Awaitable[Sequence[BatchRow]]]
"""A function from (offset, bytes) to the batches from that offset on, or from the next record if it was removed. It
returns at least one batch if any exists."""


class _TimeIndexSpan(NamedTuple):
    """An entry of the timestamp index: no record in the offset range [`begin`, `end`) has a timestamp above
    `latest_ms`.
    """

    begin: Offset
    end: Offset
    latest_ms: int
    size: int


_BEGIN = attrgetter("begin")


class TimeIndex:
    """An in-memory index of one partition, with the highest record timestamp of each offset range that was scanned.

    Committed records never change, and removing some only lowers the highest timestamp, so a span stays valid.
    """

    def __init__(self) -> None:
        self._spans: list[_TimeIndexSpan] = []
        """Disjoint, and ordered by offset."""

    def first_candidate_offset(self, offset: Offset, at_ms: int) -> Offset:
        """Return the first offset from `offset` on at which a record may have a timestamp of `at_ms` or later."""
        for span in self._spans[max(bisect_right(self._spans, offset, key=_BEGIN) - 1, 0) :]:
            if span.begin > offset or (span.end > offset and span.latest_ms >= at_ms):
                break
            offset = max(offset, span.end)
        return offset

    def add(self, span: _TimeIndexSpan) -> None:
        """Add a scanned offset range and its highest timestamp to the index, except for the parts that are already
        covered.
        """
        spans = self._spans
        begin = span.begin
        while begin < span.end:
            at = bisect_right(spans, begin, key=_BEGIN)
            if at and spans[at - 1].end > begin:
                begin = spans[at - 1].end
                continue
            end = min(span.end, spans[at].begin) if at < len(spans) else span.end
            spans.insert(at, span._replace(begin=begin, end=end))
            begin = end
        while len(spans) > SPANS_MAX:
            self._merge_or_drop_span()

    def _merge_or_drop_span(self) -> None:
        """Merge the two smallest adjacent offset ranges of the timestamp index, or else drop the last range."""
        spans = self._spans
        adjacent = (at for at in range(len(spans) - 1) if spans[at].end == spans[at + 1].begin)
        at = min(adjacent, key=lambda at: spans[at].size + spans[at + 1].size, default=None)
        if at is None:
            del spans[-1]
            return
        span, other = spans[at : at + 2]
        spans[at : at + 2] = [
            _TimeIndexSpan(span.begin, other.end, max(span.latest_ms, other.latest_ms), span.size + other.size)
        ]


class TimeIndexes:
    """The timestamp indexes of the partitions that were searched on this node."""

    def __init__(self) -> None:
        self._indexes: dict[GroupId, TimeIndex] = {}

    def of(self, partition: GroupId) -> TimeIndex:
        if partition not in self._indexes and len(self._indexes) >= PARTITIONS_MAX:
            del self._indexes[next(iter(self._indexes))]
        return self._indexes.setdefault(partition, TimeIndex())


async def find_first_record_since(
    read: Read,
    start: Offset,
    end: Offset,
    at_ms: int,
    *,
    by_log: bool = False,
    index: TimeIndex | None = None,
    ahead_ms: int = 0,
) -> tuple[Offset, int] | None:
    """Return the offset and timestamp of the first record in [`start`, `end`) at or after `at_ms`, or None.

    `by_log` means that the topic uses LogAppendTime. Otherwise `index` is used and extended, and the result is exact
    unless a record's timestamp is more than `ahead_ms` after its append time.
    """
    if by_log or index is None:
        index = TimeIndex()
    low = await _find_scan_start_offset(read, start, end, at_ms if by_log else at_ms - ahead_ms, by_log)
    while (low := index.first_candidate_offset(low, at_ms)) < end and (batches := await read(low, AT_ONCE_BYTES)):
        latest = [_max_timestamp_ms(batch, by_log) for batch in batches]
        index.add(
            _TimeIndexSpan(low, batches[-1].next_offset, max(latest), sum(len(batch.payload) for batch in batches))
        )
        for batch, latest_ms in zip(batches, latest, strict=True):
            if latest_ms >= at_ms and (offset_and_time := _first_match_in_batch(batch, low, at_ms, by_log)) is not None:
                return offset_and_time
        low = batches[-1].next_offset
    return None


async def _find_scan_start_offset(read: Read, low: Offset, high: Offset, since_ms: int, by_log: bool) -> Offset:
    """Find by binary search the offset at which a timestamp scan should start. All records before it were appended
    before `since_ms`.

    The timestamps of the sampled batches count too, so that the records of a producer whose clock is far ahead are
    found as long as they are in order.
    """
    while low < high:
        middle = Offset(low + (high - low) // 2)
        batch = next(iter(await read(middle, 1)), None)
        if (
            batch is not None
            and max(_max_timestamp_ms(batch, by_log=True), _max_timestamp_ms(batch, by_log)) < since_ms
        ):
            low = batch.next_offset
        else:
            high = middle if batch is None else min(middle, batch.base_offset)
    return low


async def find_last_batch(read: Read, start: Offset, end: Offset) -> BatchRow | None:
    """Return the batch with the last record in [`start`, `end`), or None if there is none.

    This takes one read, or a binary search if log compaction has removed the records at the end.
    """
    last = None
    low = start
    high = end
    middle = Offset(end - 1)
    while low < high:
        batch = next(iter(await read(middle, 1)), None)
        if batch is None:
            high = middle
        else:
            last = batch
            low = batch.next_offset
        middle = Offset((low + high) // 2)
    return last


@dataclass(slots=True)
class _MaxTimestampScan:
    """The progress of a search for a partition's highest timestamp: how far it has scanned, and the offset (`begin`)
    and timestamp of the best batch so far. `begin` is -1 if there is none.
    """

    scanned_until: Offset
    begin: Offset = Offset(-1)
    time_ms: int = kafka_batch.NO_TIMESTAMP - 1


class MaxTimestampFinder:
    """Finds the record with the highest timestamp.

    It remembers how far it has scanned each partition, so the next call resumes there, even after a timeout.
    """

    def __init__(self) -> None:
        self._scans_by_partition: dict[GroupId, _MaxTimestampScan] = {}

    async def find(self, partition: GroupId, read: Read, start: Offset, end: Offset) -> tuple[Offset, int] | None:
        """Return the offset and timestamp of the first record with the highest timestamp in [`start`, `end`), or
        None."""
        cached = self._scans_by_partition.get(partition)
        if is_new := cached is None or cached.begin < start:  # the newest one is deleted, or may be
            if len(self._scans_by_partition) >= PARTITIONS_MAX:
                self._scans_by_partition.clear()
            cached = self._scans_by_partition[partition] = _MaxTimestampScan(start)
        while cached.scanned_until < end and (batches := await read(cached.scanned_until, AT_ONCE_BYTES)):
            for batch in batches:
                if (time_ms := _max_timestamp_ms(batch)) > cached.time_ms:
                    cached.begin = max(batch.base_offset, start)
                    cached.time_ms = time_ms
                cached.scanned_until = batch.next_offset
        if cached.begin < 0:
            return None
        times = [
            offset_and_time
            for batch in await read(cached.begin, 1)
            for offset_and_time in _offsets_and_timestamps(batch, start)
        ]
        newest = max(times, key=lambda offset_and_time: (offset_and_time[1], -offset_and_time[0]), default=None)
        if not is_new and (newest is None or newest[1] < cached.time_ms):  # replaced by a record with an earlier time
            del self._scans_by_partition[partition]
            return await self.find(partition, read, start, end)
        return newest


def _max_timestamp_ms(batch: BatchRow, by_log: bool = False) -> int:
    if by_log:  # after compaction, a batch has the time of its first record, and the others are from the same second
        return batch.wall_ms - batch.wall_ms % 1000 + 999 if batch.span else batch.wall_ms
    header = types_pb2.BatchHeader.FromString(batch.header)
    if header.last_timestamp_ms and (header.codec == types_pb2.CODEC_KAFKA or header.count == 1):
        return header.last_timestamp_ms  # Kafka's header has the highest timestamp, and raftmq's has the last
    return max(map(itemgetter(1), _offsets_and_timestamps(batch, Offset(0))), default=kafka_batch.NO_TIMESTAMP)


def _first_match_in_batch(batch: BatchRow, start: Offset, at_ms: int, by_log: bool) -> tuple[Offset, int] | None:
    if by_log:
        first = next(_offsets_and_timestamps(batch, start), None) if batch.span else (max(batch.base_offset, start), 0)
        return None if first is None else (first[0], batch.wall_ms)
    return next(_offsets_and_timestamps(batch, start, at_ms), None)


def _offsets_and_timestamps(batch: BatchRow, start: Offset, since_ms: int = _ANY_MS) -> Iterator[tuple[Offset, int]]:
    """Yield the offset and timestamp of each record in the batch from offset `start` and time `since_ms` on. Records
    that cannot be read are left out, and a placeholder for missing offsets has none.
    """
    header = types_pb2.BatchHeader.FromString(batch.header)
    if batch.span and header.flags & FLAG_CONTROL:
        return
    if header.codec == types_pb2.CODEC_KAFKA:
        try:
            for position, time_ms in kafka_batch.timestamps_since(
                batch.payload, header.count, since_ms, batch.wall_ms, keeps_nulls=header.keeps_nulls
            ):
                if (offset := batch.base_offset + position) >= start:
                    yield Offset(offset), time_ms
        except CorruptBatch as error:
            if not is_too_large(error):
                return
        else:
            return
    for piece in decode_pieces(header, batch.payload, start - batch.base_offset):
        offsets = record_offsets(header, piece.record_set.records, batch.base_offset + piece.first)
        times_ms = decode_kafka_timestamps_ms(piece.record_set, piece.raw, batch.wall_ms)
        for offset, time_ms in zip(offsets, times_ms, strict=True):
            if time_ms >= since_ms and offset >= start:
                yield Offset(offset), time_ms
