"""Encodes stored batches for a Fetch response.

A batch in Kafka's format is sent as it is stored, behind a new prefix. Any other batch is converted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import FLAG_CONTROL, open_record_set
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.replica.partition_reader import Fetched
from raftmq.v1 import types_pb2

WORK_AT_ONCE = 1_000
"""The work that is done without yielding to the event loop (a few milliseconds). One unit is a batch, or a record or a
kibibyte to convert."""

Pieces = tuple[bytes, ...]


class Readout(NamedTuple):
    """The result of reading a partition, with the bytes to send for each of its batches."""

    fetched: Fetched
    encoded: list[Pieces]


class Encoder:
    """Encodes batches without yielding, until it has done `WORK_AT_ONCE`."""

    __slots__ = ("_left",)

    def __init__(self) -> None:
        self._left = WORK_AT_ONCE

    def encode(self, fetched: Fetched, *, by_log: bool) -> Readout | None:
        """Return the encoded batches, or None if they take too much work. Raises CorruptBatch."""
        if len(fetched.batches) > self._left:
            return None
        batches = list(_with_headers(fetched.batches))
        work = sum(_work(header, by_log) for _, header in batches)
        if work > self._left:
            return None
        self._left -= work
        return Readout(fetched, [_encode(row, header, by_log) for row, header in batches])


async def encode_in_turn(fetched: Fetched, *, by_log: bool) -> Readout:
    """Encode any number of batches. `by_log` stamps the records with LogAppendTime. Raises CorruptBatch."""
    encoded, work = [], 0
    for row, header in _with_headers(fetched.batches):
        if work >= WORK_AT_ONCE:
            await asyncio.sleep(0)
            work = 0
        encoded.append(_encode(row, header, by_log))
        work += _work(header, by_log)
    return Readout(fetched, encoded)


def _with_headers(rows: Sequence[BatchRow]) -> Iterator[tuple[BatchRow, types_pb2.BatchHeader]]:
    return ((row, types_pb2.BatchHeader.FromString(row.header)) for row in rows)


def _work(header: types_pb2.BatchHeader, by_log: bool) -> int:
    if header.codec != types_pb2.CODEC_KAFKA:
        return 1 + header.count + header.raw_size // 1024
    return 1 + header.raw_size // (16 * 1024) if by_log else 1  # a copy and a checksum


def _encode(row: BatchRow, header: types_pb2.BatchHeader, by_log: bool) -> Pieces:
    record_set = None
    if header.codec != types_pb2.CODEC_KAFKA:
        record_set, _ = open_record_set(header, row.payload)
        if header.flags & FLAG_CONTROL:  # a gap of a mirrored topic, since markers are in Kafka's format
            return (kafka_batch.write_gap(row.base_offset + record_set.records[0].offset_delta + 1, row.term),)
    elif not by_log:
        return kafka_batch.write_prefix(row.base_offset, row.term, row.payload, header.crc32c), row.payload
    stored = types_pb2.StoredBatch(
        base_offset=row.base_offset,
        leader_epoch=row.term,
        append_time_ms=row.wall_ms,
        header=header,
        records=row.payload if record_set is None else b"",
    )
    return (kafka_batch.write_batch(stored, record_set, by_log=by_log),)
