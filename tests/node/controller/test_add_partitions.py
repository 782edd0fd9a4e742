"""Adding partitions to a topic on simulated nodes: the new ones get leaders, and the existing ones are unchanged."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.topics import AlterTopic
from raftmq.errors import InvalidArgument
from raftmq.node.broker.deduplication import former_partition_counts
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.v1 import admin_pb2, broker_pb2, types_pb2
from tests.node.broker.fakes import topic_record
from tests.node.controller.nodes import Nodes, running
from tests.support.controller.unused import ask

pytestmark = pytest.mark.extended


def grow(cluster: Nodes, partitions: int, *, validate_only: bool = False) -> TopicRecord:
    leader = cluster.leader()
    request = AlterTopic("orders", partitions=partitions)
    return cluster.do(leader, cluster.at(leader).alter_topic(request, 10_000, validate_only=validate_only))


def test_added_partitions_get_leaders_and_existing_ones_are_unchanged() -> None:
    with running() as cluster:
        before = cluster.create_topic("orders", 2)
        assert len(grow(cluster, 5, validate_only=True).partitions) == 5
        assert cluster.image(cluster.leader()).topics["orders"] == before
        topic = grow(cluster, 5)
        assert topic.partitions[:2] == before.partitions
        assert all(partition.added_ms > 0 for partition in topic.partitions[2:])
        for partition in topic.partitions:
            assert cluster.leader(partition.group) in cluster.up()
        cluster.settle()
        assert {cluster.image(number).topics["orders"] for number in cluster.up()} == {topic}
        with pytest.raises(InvalidArgument):
            grow(cluster, 4)
        assert grow(cluster, 5) == topic


def test_long_poll_returns_at_once_when_partitions_are_added() -> None:
    with running() as cluster:
        cluster.create_topic("orders", 1)
        cluster.pass_time(2)

        async def fetch_while_growing() -> int:
            fetch = broker_pb2.FetchRequest(topic="orders", partition=0, offset=0, max_wait={"seconds": 40})
            waiting = asyncio.ensure_future(ask(cluster, 2, "Broker/Fetch", fetch))
            await asyncio.sleep(1)
            await ask(cluster, 2, "Admin/AlterTopic", admin_pb2.AlterTopicRequest(name="orders", partitions=2))
            return int((await waiting).header.topic_partitions)

        assert cluster.do(2, fetch_while_growing(), seconds=2) == 2


def produce(cluster: Nodes, message_id: str, *keys: bytes) -> dict[int, tuple[int, bool]]:
    """Produce through any node, and return each partition's base offset and duplicate flag."""
    request = broker_pb2.ProduceRequest(topic="orders", message_id=message_id)
    request.records.extend(types_pb2.Record(key=key, value=message_id.encode()) for key in keys)
    node = cluster.up()[0]

    async def call() -> broker_pb2.ProduceResponse:
        context = CallContext.for_new_call(10_000, NODE)
        response: broker_pb2.ProduceResponse = await cluster.node_core(node).dispatcher.call(
            rpc_methods.PRODUCE, request, context
        )
        return response

    answer = cluster.do(node, call())
    receipts = [result.receipt for result in answer.results] or [answer.receipt]
    return {receipt.partition: (receipt.base_offset, receipt.duplicate) for receipt in receipts}


def test_message_id_deduplication_survives_adding_partitions() -> None:
    keys = [b"%d" % number for number in range(12)]
    with running() as cluster:
        cluster.create_topic("orders", 2)
        first = produce(cluster, "first", *keys)
        single = produce(cluster, "single", keys[0])
        assert first.keys() == {0, 1}
        for partitions in (4, 7):
            grow(cluster, partitions)
            assert produce(cluster, "first", *keys) == {number: (base, True) for number, (base, _) in first.items()}
            assert produce(cluster, "single", keys[0]) == {number: (base, True) for number, (base, _) in single.items()}
            name = f"of {partitions}"
            spread = produce(cluster, name, *keys)
            assert len(spread) > 2
            assert not any(duplicate for _, duplicate in spread.values())
            assert produce(cluster, name, *keys) == {number: (base, True) for number, (base, _) in spread.items()}


def test_topic_reports_its_former_partition_counts_until_the_deduplication_window_ends() -> None:
    topic = topic_record("orders", [1, 2, 3, 4, 5])
    assert former_partition_counts(topic, 10**12) == []
    added = [0, 0, 1_000, 1_000, 5_000]
    partitions = tuple(
        replace(partition, added_ms=added_ms) for partition, added_ms in zip(topic.partitions, added, strict=True)
    )
    settings = replace(topic.settings, message_id_window_ms=2_000)
    topic = replace(topic, partitions=partitions, settings=settings)
    assert [former_partition_counts(topic, now) for now in (2_000, 2_999, 3_000, 5_500, 7_000)] == [
        [4, 2],
        [4, 2],
        [4],
        [4],
        [],
    ]
