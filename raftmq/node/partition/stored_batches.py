"""Decodes stored batches for a node's readers: a large one in pieces, and a malformed one as a reported gap."""

from __future__ import annotations

import asyncio

import structlog

from raftmq.core.records.batch_pieces import Piece, decode_in_one_piece, decode_large_batch
from raftmq.node.io_interfaces import BatchRow
from raftmq.v1 import types_pb2

_log = structlog.get_logger(__name__)


async def decode_piece_at(row: BatchRow, header: types_pb2.BatchHeader, offset: int) -> Piece:
    """Decode the batch or, if it is too large, the piece of it that has `offset`."""
    return decode_in_one_piece(header, row.payload) or await decode_large_piece_at(row, header, offset)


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
