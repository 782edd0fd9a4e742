"""Encodes stored batches for a Fetch response.

A batch in Kafka's format is sent as it is stored, behind a new prefix. Any other batch is converted, or
reported and replaced with a gap if it is malformed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import FLAG_CONTROL
from raftmq.core.records.batch_pieces import decode_pieces
from raftmq.node.client_context import BatchRow, FetchResult, report_skipped
from raftmq.node.scheduling.memory_budget import COPIES, Reservation
from raftmq.node.scheduling.scheduler import collect_wait_s, is_budget_exhausted, pause
from raftmq.v1 import types_pb2

WORK_AT_ONCE = 1_000
"""The work that a request does itself instead of in the background (a few milliseconds). One unit is a batch, or a
record or a kibibyte to convert."""
WAIT_MAX_S = 0.1
"""A conversion that has waited this long for its turns returns what it has, so that a busy node responds sooner."""

Pieces = tuple[bytes, ...]


class EncodedPartitionRead(NamedTuple):
    """The result of reading a partition, with the bytes to send for each of its batches."""

    fetched: FetchResult
    encoded: list[Pieces]


class InlineBatchEncoder:
    """Encodes batches without yielding, until it has done `WORK_AT_ONCE`."""

    __slots__ = ("_work_budget_left",)

    def __init__(self) -> None:
        self._work_budget_left = WORK_AT_ONCE

    def encode(self, fetched: FetchResult, partition_name: str, *, by_log: bool) -> EncodedPartitionRead | None:
        """Return the encoded batches, or None if they take too much work."""
        if len(fetched.batches) > self._work_budget_left:
            return None
        batches = list(_with_batch_headers(fetched.batches))
        work = sum(_conversion_cost(header, by_log) for _, header in batches)
        if work > self._work_budget_left:
            return None
        self._work_budget_left -= work
        return EncodedPartitionRead(
            fetched, [_encode_batch(row, header, by_log, partition_name) for row, header in batches]
        )


async def encode_paced(
    fetched: FetchResult, max_bytes: int, memory: Reservation, partition_name: str, *, by_log: bool
) -> EncodedPartitionRead:
    """Encode at least one batch, and more while time and memory allow, up to about `max_bytes`. `by_log` stamps the
    records with LogAppendTime. `memory` is left with the size of the result.
    """
    encoded: list[Pieces] = []
    stored = sum(len(row.payload) for row in fetched.batches)
    converted = 0
    waited_s = 0.0
    memory.resize(stored)
    for row, header in _with_batch_headers(fetched.batches):
        if is_budget_exhausted():
            await pause()
            waited_s += collect_wait_s()
        if header.codec == types_pb2.CODEC_KAFKA and not by_log:
            encoded.append(_encode_batch(row, header, by_log, partition_name))
            continue
        size = stored + converted + COPIES * header.raw_size
        if not encoded:
            await memory.acquire(size, is_resuming=True)  # the batches stay in memory meanwhile
        elif converted >= max_bytes or waited_s > WAIT_MAX_S or not memory.try_resize(size):
            fetched = replace(fetched, batches=fetched.batches[: len(encoded)], next_offset=row.base_offset)
            break
        encoded.append(_encode_batch(row, header, by_log, partition_name))
        converted += sum(map(len, encoded[-1]))
    sent = sum(len(piece) for pieces in encoded for piece in pieces)
    memory.resize(sent + (stored if converted else 0))
    return EncodedPartitionRead(fetched, encoded)


def _with_batch_headers(rows: Sequence[BatchRow]) -> Iterator[tuple[BatchRow, types_pb2.BatchHeader]]:
    return ((row, types_pb2.BatchHeader.FromString(row.header)) for row in rows)


def _conversion_cost(header: types_pb2.BatchHeader, by_log: bool) -> int:
    if header.codec != types_pb2.CODEC_KAFKA:
        return 1 + header.count + header.raw_size // 1024
    return 1 + header.raw_size // (16 * 1024) if by_log else 1  # a copy and a checksum


def _encode_batch(row: BatchRow, header: types_pb2.BatchHeader, by_log: bool, partition_name: str) -> Pieces:
    record_set = None
    if header.codec != types_pb2.CODEC_KAFKA:
        (piece,) = decode_pieces(header, row.payload)
        if piece.error:
            report_skipped(partition_name, row, piece)
            return (kafka_batch.encode_gap_batch(row.next_offset, row.term),)
        record_set = piece.record_set
        if header.flags & FLAG_CONTROL:  # a gap of a mirrored topic, since markers are in Kafka's format
            return (kafka_batch.encode_gap_batch(row.base_offset + record_set.records[0].offset_delta + 1, row.term),)
    elif not by_log:
        return kafka_batch.encode_batch_prefix(row.base_offset, row.term, row.payload, header.crc32c), row.payload
    stored = types_pb2.StoredBatch(
        base_offset=row.base_offset,
        leader_epoch=row.term,
        append_time_ms=row.wall_ms,
        header=header,
        records=row.payload if record_set is None else b"",
    )
    return kafka_batch.encode_stored_batch(stored, record_set, by_log=by_log)
