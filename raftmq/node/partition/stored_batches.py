"""Decodes stored batches for a node's readers: a large one in pieces, and a malformed one as a reported gap."""

from __future__ import annotations

import asyncio

import structlog

from raftmq.core.records.batch_pieces import Piece, decode_in_one_piece, decode_large_batch, measure_kafka_batch
from raftmq.core.records.compression import RAW_SIZE_MAX
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.scheduling.memory_budget import COPIES, Reservation
from raftmq.v1 import types_pb2

TRIAL_BYTES = 8 * 1024 * 1024
"""Kafka's format does not say how large a batch will be. So this much is decompressed to find out. A larger batch is
taken to have the maximum size, or measured if there is no memory for that."""
DECODING_COPIES = COPIES + 1
"""Serialising the records takes a buffer besides."""

_log = structlog.get_logger(__name__)


async def decode_piece_at(
    row: BatchRow, header: types_pb2.BatchHeader, offset: int, memory: Reservation, *, may_wait: bool
) -> Piece | None:
    """Decode the batch or, if it is too large, the piece of it that has `offset`, and add its size to `memory`.

    Return None if there is no memory for it, unless the caller `may_wait`, which it must not with earlier results.
    """
    piece = None
    size = header.raw_size
    if header.codec == types_pb2.CODEC_KAFKA:
        piece = decode_in_one_piece(header, row.payload, TRIAL_BYTES)
        size = RAW_SIZE_MAX if piece is None else len(piece.raw)
    held = memory.size
    if not memory.try_resize(held + DECODING_COPIES * size):
        if not may_wait:
            return None
        if piece is None and header.codec == types_pb2.CODEC_KAFKA:
            size = await asyncio.to_thread(measure_kafka_batch, row.payload)
        piece = None
        await memory.acquire(held + DECODING_COPIES * size, is_resuming=True)  # the rows stay in memory meanwhile
    piece = piece or decode_in_one_piece(header, row.payload) or await decode_large_piece_at(row, header, offset)
    memory.resize(held + COPIES * len(piece.raw))
    return piece


async def decode_large_piece_at(row: BatchRow, header: types_pb2.BatchHeader, offset: int) -> Piece:
    """Decode one piece of a large batch on a thread, because all that precedes it must be decompressed too."""
    return await asyncio.to_thread(lambda: next(decode_large_batch(header, row.payload, offset - row.base_offset)))


def offset_after(row: BatchRow, piece: Piece) -> int:
    return row.next_offset if row.span else row.base_offset + piece.end


def report_skipped(partition_name: str, row: BatchRow, piece: Piece) -> None:
    """Log that a reader skips `piece`, which cannot be decoded."""
    _log.warning(
        "malformed records skipped",
        partition=partition_name,
        first_offset=row.base_offset + piece.first,
        next_offset=offset_after(row, piece),
        reason=piece.error,
    )
