"""Recreates, for a read, the abort markers that were given up with a lost entry.

A Kafka client skips a producer's records from the start of an aborted transaction until it meets the marker. Without
the marker it would skip that producer's committed records too. The partition's state still says where the marker was.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from operator import attrgetter

from raftmq.core.partition.transactions import AbortedTransaction
from raftmq.core.records.batch import transaction_marker
from raftmq.core.records.placeholders import LOST_ID, placeholder
from raftmq.node.io_interfaces import BatchRow
from raftmq.v1 import types_pb2


def with_abort_markers(rows: list[BatchRow], aborted: Sequence[AbortedTransaction]) -> list[BatchRow]:
    """Return `rows`, with each placeholder split at the markers of `aborted` that it covers."""
    if not aborted or not any(row.span for row in rows):
        return rows
    by_marker = sorted(aborted, key=attrgetter("marker"))
    return [part for row in rows for part in (_split_placeholder(row, by_marker) if _is_placeholder(row) else (row,))]


def _is_placeholder(row: BatchRow) -> bool:
    return bool(row.span) and types_pb2.BatchHeader.FromString(row.header).message_id == LOST_ID


def _split_placeholder(row: BatchRow, by_marker: Sequence[AbortedTransaction]) -> Iterator[BatchRow]:
    def gap(offsets: range) -> list[BatchRow]:
        return [BatchRow.of(placeholder(row.index, row.term, offsets, 0, row.wall_ms))] if offsets else []

    position: int = row.base_offset
    for transaction in by_marker:
        if position <= transaction.marker < row.next_offset:
            yield from gap(range(position, transaction.marker))
            marker = transaction_marker(transaction.producer_id, 0, 0, row.wall_ms, commit=False)
            yield replace(
                row, base_offset=transaction.marker, count=1, header=marker.header_bytes, payload=marker.payload, span=0
            )
            position = transaction.marker + 1
    yield from gap(range(position, row.next_offset))
