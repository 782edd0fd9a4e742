"""Fetching across offsets that have no records, because of transactions or log compaction."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from dataclasses import replace

import pytest

from raftmq.common.ids import GroupId, LogIndex, Offset
from raftmq.core.records.batch import FLAG_CONTROL, decode_records, make_batch
from raftmq.core.records.compacted_segment import assemble_sparse_batches, encode_record, record_storage_key
from raftmq.node.io_interfaces import BatchRow
from raftmq.v1 import broker_pb2, types_pb2
from tests.node.broker.cluster import Node, running
from tests.node.broker.fakes import TERM

pytestmark = pytest.mark.extended

GROUP = GroupId(1)


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    async with running(1) as (node,):
        yield node


def log_row(offset: int, *values: bytes) -> BatchRow:
    batch = make_batch([types_pb2.Record(value=value) for value in values])
    header = batch.header.SerializeToString()
    return BatchRow(Offset(offset), len(values), LogIndex(offset + 1), TERM, 5, header, batch.records)


def segment_row(position: int, *found: tuple[int, bytes]) -> BatchRow:
    """Build a row of compacted records for a reader at `position`."""
    rows = [
        (record_storage_key(offset), encode_record(types_pb2.Record(value=value), offset, 5)[0])
        for offset, value in found
    ]
    (made,) = assemble_sparse_batches(rows, Offset(position))
    return BatchRow(
        made.first, made.count, LogIndex(0), TERM, made.wall_ms, made.header, made.payload, made.end - made.first
    )  # fmt: skip


def stub_fetch(node: Node, rows: Sequence[BatchRow], following: int) -> None:
    """Make the host's fetch return these rows, which start at offset 2."""
    fetch = node.host.fetch

    async def found(group: GroupId, offset: Offset, *limits: object, **_: object) -> object:
        answer = await fetch(group, offset, 1, 1, 0)
        return replace(answer, batches=list(rows), next_offset=Offset(following))

    node.host.fetch = found  # type: ignore[method-assign, assignment]


ROWS = (segment_row(2, (4, b"a"), (9, b"b")), log_row(13, b"c", b"d"), log_row(16, b"e"))


async def test_fetch_for_kafka_fills_offset_gaps_with_control_batches(node: Node) -> None:
    stub_fetch(node, ROWS, 20)
    request = broker_pb2.FetchRequest(topic="orders", partition=0, offset=2, kafka_batches=True)
    answer = await node.broker.Fetch(request)
    position = 2
    values = dict[int, bytes]()
    for stored in answer.batches:
        assert stored.base_offset == position, "it would be taken for lost records"
        deltas = []
        for at, record in enumerate(decode_records(stored.header, stored.records)):
            deltas.append(record.offset_delta if record.HasField("offset_delta") else at)
            if not stored.header.flags & FLAG_CONTROL:
                values[stored.base_offset + deltas[-1]] = record.value
        position += deltas[-1] + 1
    assert position == answer.next_offset == 20
    assert values == {4: b"a", 9: b"b", 13: b"c", 14: b"d", 16: b"e"}


@pytest.mark.parametrize("more", [{}, {"kafka_batches": True, "with_aborted": True}])
async def test_fetch_fills_no_offset_gaps_for_non_kafka_clients_or_when_asked_to_include_aborted_records(
    node: Node, more: dict[str, bool]
) -> None:
    stub_fetch(node, ROWS, 20)
    answer = await node.broker.Fetch(broker_pb2.FetchRequest(topic="orders", partition=0, offset=2, **more))
    assert [stored.base_offset for stored in answer.batches] == [2, 13, 16]
    assert answer.next_offset == 20


async def test_fetch_of_decoded_records_returns_their_original_offsets_across_offset_gaps(node: Node) -> None:
    stub_fetch(node, ROWS, 20)
    request = broker_pb2.FetchRequest(topic="orders", partition=0, offset=5, plain_records=True)
    answer = await node.broker.Fetch(request)
    assert [(stored.offset, stored.record.value) for stored in answer.records] == [
        (9, b"b"), (13, b"c"), (14, b"d"), (16, b"e"),
    ]  # fmt: skip
    assert not any(stored.record.HasField("offset_delta") for stored in answer.records)
    assert answer.next_offset == 20
    request.max_bytes = 1
    answer = await node.broker.Fetch(request)
    assert [stored.offset for stored in answer.records] == [9]
    assert answer.next_offset == 13
