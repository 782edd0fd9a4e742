"""Small batches of one connection that arrive together."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftmq.common.ids import NodeId
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.core.records.batch import make_batch
from raftmq.errors import NotLeader, RaftmqError
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.net.interceptor import CallCounts
from raftmq.protocols.kafka.batch_merging import Appended, Appends
from raftmq.protocols.kafka.errors import ErrorCode
from raftmq.protocols.kafka.produce_handlers import RecordHandlers
from raftmq.protocols.kafka.session import Session
from raftmq.v1 import broker_pb2, types_pb2
from tests.node.broker.cluster import Node, running
from tests.node.broker.fakes import FakeQueues
from tests.support.kafka.batches import batch_of


class Counting(CallCounts):
    calls = 0

    def add(self, method: str, reason: str) -> None:
        self.calls += 1


@pytest.fixture
async def connection() -> AsyncIterator[SimpleNamespace]:
    async with running(1) as (node,):
        counts = Counting()
        appends = Appends(MetadataView(node.host, node.cluster, FakeQueues()))
        yield SimpleNamespace(node=node, appends=appends, counts=counts, session=Session(node.calls, counts, "host"))


async def send(connection: SimpleNamespace, *requests: broker_pb2.ProduceRequest) -> list[int | RaftmqError | None]:
    """All at once."""
    answers = (connection.appends.append(request, connection.session, 5_000) for request in requests)
    results = await asyncio.gather(*answers, return_exceptions=True)
    return [result.base_offset if isinstance(result, Appended) else result for result in results]


def small(*values: bytes, partition: int = 0, topic: str = "orders") -> broker_pb2.ProduceRequest:
    records = [types_pb2.Record(value=value) for value in values]
    return broker_pb2.ProduceRequest(topic=topic, partition=partition, records=records, no_forward=True)


async def stored(node: Node, partition: int = 0) -> list[bytes]:
    fetch = broker_pb2.FetchRequest(topic="orders", partition=partition, offset=0, plain_records=True)
    return [record.record.value for record in (await node.broker.Fetch(fetch)).records]


async def test_they_are_one_request_and_each_hears_its_offset(connection: SimpleNamespace) -> None:
    found = await send(connection, small(b"a"), small(b"b", b"c"), small(b"other", partition=2), small(b"d"))
    assert (found, connection.counts.calls) == ([0, 1, 0, 3], 2)
    assert await stored(connection.node) == [b"a", b"b", b"c", b"d"]


async def test_a_batch_of_its_own_overtakes_none(connection: SimpleNamespace) -> None:
    for pause in range(4):
        whole = broker_pb2.ProduceRequest(topic="orders", partition=0, no_forward=True)
        whole.batch.CopyFrom(make_batch([types_pb2.Record(value=b"whole")]))
        first = asyncio.create_task(send(connection, small(b"a"), small(b"b")))
        for _ in range(pause):
            await asyncio.sleep(0)
        ((last,), (before, _)) = await asyncio.gather(send(connection, whole), first)
        assert last > before, pause


async def test_a_bad_record_spoils_none_beside_it(connection: SimpleNamespace) -> None:
    bad = small(b"b")
    bad.records[0].headers.add(name="")
    first, refused, last = await send(connection, small(b"a"), bad, small(b"c"))
    assert (first, type(refused).__name__, last) == (0, "InvalidArgument", 1)


async def test_small_entries_are_not_joined_beyond_their_limit(connection: SimpleNamespace) -> None:
    found = await send(connection, *(small(b"x" * 3_000, topic="single") for _ in range(3)))
    assert (found, connection.counts.calls) == ([0, 1, 2], 3)


async def test_all_hear_that_the_leader_is_elsewhere(connection: SimpleNamespace) -> None:
    connection.node.host.leaders = dict.fromkeys(connection.node.host.leaders, NodeId(2))
    assert [type(answer) for answer in await send(connection, small(b"a"), small(b"b"))] == [NotLeader] * 2


@pytest.mark.parametrize("producer", [{}, {"id": 7, "epoch": 0}])
async def test_a_request_for_one_partition_overtakes_none_for_several(
    connection: SimpleNamespace, producer: dict[str, int]
) -> None:
    handlers = RecordHandlers(MetadataView(connection.node.host, connection.node.cluster, FakeQueues()))

    async def produce(number: int, *partitions: int) -> None:
        named = {**producer, "sequence": number} if producer else {}
        records = batch_of(records=[(None, b"%d" % number, [])], **named)
        data = [SimpleNamespace(index=partition, records=records) for partition in partitions]
        topic = SimpleNamespace(name="orders", partition_data=data)
        request = SimpleNamespace(transactional_id=None, acks=-1, timeout_ms=5_000, topic_data=[topic])
        answer = await handlers.produce(request, 9, connection.session)
        assert answer is not None
        codes = {part.get("error_code", 0) for part in answer["responses"][0]["partition_responses"]}
        assert codes == {0}

    async with asyncio.TaskGroup() as requests:
        for number, partitions in enumerate([(0, 2), (0,), (0,), (2, 0), (0,)]):
            requests.create_task(produce(number, *partitions))
    assert await stored(connection.node) == [b"0", b"1", b"2", b"3", b"4"]


@pytest.mark.parametrize(("topic", "size"), [("orders", 1_700_000), ("single", 10_000)])
async def test_the_size_limit_applies_to_the_compressed_batch(
    connection: SimpleNamespace, topic: str, size: int
) -> None:
    cluster = connection.node.cluster
    cluster.image = replace(cluster.image, cluster_version=CLUSTER_VERSION)
    handlers = RecordHandlers(MetadataView(connection.node.host, cluster, FakeQueues()))

    async def error_code(codec: str) -> int:
        data = [SimpleNamespace(index=0, records=batch_of(codec, records=[(None, b"x" * size, [])]))]
        topics = [SimpleNamespace(name=topic, partition_data=data)]
        request = SimpleNamespace(transactional_id=None, acks=-1, timeout_ms=5_000, topic_data=topics)
        response = await handlers.produce(request, 9, connection.session)
        return response["responses"][0]["partition_responses"][0].get("error_code", ErrorCode.NONE)

    assert [await error_code("zstd"), await error_code("none")] == [ErrorCode.NONE, ErrorCode.MESSAGE_TOO_LARGE]
