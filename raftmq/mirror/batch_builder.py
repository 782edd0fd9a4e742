"""Packs the records of a source partition into mirrored batches (``core.records.mirrored_batch``)."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import accumulate
from typing import NamedTuple

from raftmq.core.records.batch import FLAG_SPARSE, GAP_MAX, TIMESTAMP_MAX_MS, build_batch
from raftmq.mirror.source import RecordSlice
from raftmq.v1 import types_pb2

BATCH_BYTES = 512 * 1024
BATCH_RECORDS = 4_096
"""Batches are limited because a node converts a whole batch at once for a Kafka consumer. A record that is larger than
`BATCH_BYTES` gets a batch of its own."""
ZSTD_LEVEL = 1
"""Compression is a large part of a mirror's CPU time, and higher levels gain little on batches of short records."""


class Append(NamedTuple):
    """One write to a mirrored partition, which covers the offsets [`base_offset`, `end_offset`).

    `batch` is None if the source has no records at these offsets.
    """

    base_offset: int
    end_offset: int
    batch: types_pb2.RecordBatch | None = None


def parse_record(encoded: bytes) -> types_pb2.Record:
    """Decode one serialized record that was read from the source cluster (an element of ``RecordSlice.records``)."""
    return types_pb2.RecordSet.FromString(encoded).records[0]


def pack(source: RecordSlice, position: int) -> Iterator[Append]:
    """Split the source records in `source` into batches to append to the mirrored partition, from offset `position` on.

    Gaps between records do not end a batch, so a compacted topic is copied in batches as large as any other.
    """
    offsets = source.offsets
    records = source.records
    sizes = [0, *accumulate(map(len, records))]
    first = bisect_left(offsets, position)
    while position < source.end:
        reachable = bisect_left(offsets, position + GAP_MAX, first)
        if reachable == first:
            append = Append(position, min(position + GAP_MAX, source.end))
        else:
            fitting = max(first + 1, bisect_right(sizes, sizes[first] + BATCH_BYTES) - 1)
            after = min(reachable, fitting, first + BATCH_RECORDS)
            batch = _build_batch(position, offsets[first:after], records[first:after], source.priority)
            append = Append(position, offsets[after - 1] + 1, batch)
            first = after
        yield append
        position = append.end_offset


def _build_batch(base_offset: int, offsets: list[int], records: list[bytes], priority: int) -> types_pb2.RecordBatch:
    first_ms, last_ms = (min(max(parse_record(records[at]).timestamp_ms, 0), TIMESTAMP_MAX_MS) for at in (0, -1))
    header = types_pb2.BatchHeader(
        count=len(records), first_timestamp_ms=first_ms, last_timestamp_ms=last_ms, priority=priority
    )
    raw = b"".join(records)
    if offsets[-1] - base_offset + 1 != len(records):
        header.flags = FLAG_SPARSE
        record_set = types_pb2.RecordSet.FromString(raw)
        for record, offset in zip(record_set.records, offsets, strict=True):
            record.offset_delta = offset - base_offset
        raw = record_set.SerializeToString()
    return build_batch(header, raw, types_pb2.CODEC_ZSTD, ZSTD_LEVEL)
