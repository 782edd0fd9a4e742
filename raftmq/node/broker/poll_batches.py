"""Converts fetched batches to a form that the caller of Poll can read, which need not have any codec.

Batches are fetched as they are stored, and expanded only here. So no poll holds a large result while it waits.
"""

from __future__ import annotations

from raftmq.common.ids import LogIndex, Offset, Term
from raftmq.core.records.batch import FLAG_CONTROL, FLAG_SPARSE, build_batch
from raftmq.core.records.batch_pieces import decode_in_one_piece
from raftmq.node.broker.fetch import unpack
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.scheduling.memory_budget import MemoryBudget, Purpose, Reservation
from raftmq.node.scheduling.scheduler import is_budget_exhausted, pause
from raftmq.v1 import broker_pb2, types_pb2


async def decompressed_response(
    fetched: broker_pb2.FetchResponse,
    offset: int,
    max_bytes: int,
    budget: MemoryBudget,
    partition_name: str,
    *,
    accepts_batches: bool,
) -> broker_pb2.FetchResponse:
    """Return the response to a Fetch from `offset` with uncompressed batches if those are accepted, and otherwise with
    plain records. `fetched` is not changed. Malformed records are skipped and logged.
    """
    if not fetched.batches or (accepts_batches and not any(batch.header.codec for batch in fetched.batches)):
        return fetched
    response = broker_pb2.FetchResponse()
    with Reservation(budget, Purpose.RESPONSES) as memory:
        if accepts_batches:
            await _add_decompressed_batches(response, fetched, max_bytes, memory)
        if not response.batches:  # plain records can begin and end within a batch
            response.next_offset = fetched.next_offset
            await unpack(response, _to_batch_rows(fetched), offset, max_bytes, memory, partition_name)
    return response


async def _add_decompressed_batches(
    response: broker_pb2.FetchResponse, fetched: broker_pb2.FetchResponse, max_bytes: int, memory: Reservation
) -> None:
    """Add the batches of `fetched` to `response`, up to the first that is corrupt or does not fit."""
    size = 0
    for batch in fetched.batches:
        response.next_offset = batch.base_offset
        raw = _decompress(batch, max_bytes - size)
        if raw is None or not memory.try_resize(size := size + len(raw)):
            return
        added = response.batches.add(
            base_offset=batch.base_offset,
            leader_epoch=batch.leader_epoch,
            append_time_ms=batch.append_time_ms,
            header=batch.header,
        )
        added.records = build_batch(added.header, raw).records
        if is_budget_exhausted():
            await pause()
    response.next_offset = fetched.next_offset


def _decompress(batch: types_pb2.StoredBatch, size_max: int) -> bytes | None:
    """Return the serialized records of a batch, or None if they are corrupt or take more than `size_max` bytes."""
    if batch.header.raw_size > size_max:
        return None
    if not batch.header.codec:
        return batch.records
    piece = decode_in_one_piece(batch.header, batch.records, size_max)
    return None if piece is None or piece.error or len(piece.raw) > size_max else piece.raw


def drop_gap_batches(fetched: broker_pb2.FetchResponse) -> None:
    """Remove the placeholders for skipped offsets, which a Fetch with ``kafka_batches`` adds."""
    batches = fetched.batches
    for position in reversed([at for at, batch in enumerate(batches) if batch.header.flags & FLAG_CONTROL]):
        del batches[position]


def _to_batch_rows(fetched: broker_pb2.FetchResponse) -> list[BatchRow]:
    ends = [*(batch.base_offset for batch in fetched.batches[1:]), fetched.next_offset]
    return [
        BatchRow(
            Offset(batch.base_offset),
            batch.header.count,
            LogIndex(0),
            Term(batch.leader_epoch),
            batch.append_time_ms,
            batch.header.SerializeToString(),
            batch.records,
            span=end - batch.base_offset if batch.header.flags & FLAG_SPARSE else 0,
        )
        for batch, end in zip(fetched.batches, ends, strict=True)
    ]
