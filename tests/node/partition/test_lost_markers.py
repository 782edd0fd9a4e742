"""A reader that filters aborted transactions itself still gets their markers after these were given up."""

from __future__ import annotations

from raftmq.core.partition.transactions import AbortedTransaction
from raftmq.core.records.batch import FLAG_COMMIT, FLAG_CONTROL
from raftmq.core.records.placeholders import placeholder
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.partition.lost_markers import with_abort_markers
from raftmq.v1 import types_pb2


def test_filler_batch_for_lost_records_keeps_transaction_abort_markers_at_their_original_offsets() -> None:
    lost = BatchRow.of(placeholder(7, 1, range(10, 20), 0, 0))
    aborted = [AbortedTransaction(1, 0, 19), AbortedTransaction(2, 3, 12), AbortedTransaction(3, 15, 25)]
    rows = with_abort_markers([lost], aborted)
    headers = [types_pb2.BatchHeader.FromString(row.header) for row in rows]
    assert [(row.base_offset, row.next_offset) for row in rows] == [(10, 12), (12, 13), (13, 19), (19, 20)]
    assert [header.producer_id for header in headers] == [0, 2, 0, 1]
    assert {header.flags & (FLAG_CONTROL | FLAG_COMMIT) for header in headers} == {FLAG_CONTROL}
