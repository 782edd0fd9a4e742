"""Creating several topics at once with their queue groups, and the settings and labels stored for other protocols."""

from __future__ import annotations

import pytest
from grpc import aio

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.v1 import admin_pb2, admin_pb2_grpc, exchanges_pb2, exchanges_pb2_grpc, queue_pb2
from tests.integration.workload import until

pytestmark = pytest.mark.integration


def _queue(name: str, dead_letters: str = "") -> admin_pb2.CreateTopicRequest:
    settings = queue_pb2.QueueGroupSettings(start=queue_pb2.QUEUE_START_LATEST, dead_letter_topic=dead_letters)
    group = admin_pb2.NewQueueGroup(name="work", settings=settings)
    return admin_pb2.CreateTopicRequest(name=name, partitions=1, amqp_settings=f"of {name}", queue_groups=[group])


async def test_create_topics_returns_a_result_or_an_error_for_each_topic(cluster: LocalCluster) -> None:
    topics = [_queue("first", "second"), _queue("second"), _queue("third", "nowhere"), _queue("no name")]
    async with aio.insecure_channel(str(cluster.config.node(NodeId(1)).client_address)) as channel:
        answer = await admin_pb2_grpc.AdminStub(channel).CreateTopics(admin_pb2.CreateTopicsRequest(topics=topics))
    assert [result.topic.amqp_settings for result in answer.results] == ["of first", "of second", "", ""]
    fields = [result.error.detail.field for result in answer.results]
    assert fields == ["", "", "queue_groups[0].settings.dead_letter_topic", "name"]


async def test_redeclared_exchange_keeps_its_first_label_and_unbind_removes_bindings_with_any_label(
    cluster: LocalCluster,
) -> None:
    address = str(cluster.config.node(NodeId(1)).client_address)
    async with raftmq.connect(cluster.bootstrap) as client, aio.insecure_channel(address) as channel:
        await client.admin.create_topic("bound", partitions=1)
        stub = exchanges_pb2_grpc.ExchangesStub(channel)
        for label in ("first", "second"):
            declared = await stub.DeclareExchange(
                exchanges_pb2.DeclareExchangeRequest(name="all", kind=exchanges_pb2.EXCHANGE_KIND_FANOUT, label=label)
            )
            binding = exchanges_pb2.Binding(topic="bound", label=label)
            bound = await stub.Bind(exchanges_pb2.BindRequest(exchange="all", binding=binding, brief=label == "first"))
            assert declared.exchange.label == "first"
            assert [known.label for known in bound.exchange.bindings] == ([] if label == "first" else ["first", label])
        traced = await stub.TraceRoute(
            exchanges_pb2.TraceRouteRequest(exchange="all", min_metadata_version=bound.metadata_version)
        )
        assert traced.topics == ["bound"]
        assert (await client.exchanges.unbind("all", topic="bound")).bindings == ()


async def test_recreated_queue_topic_starts_at_offset_zero_and_is_deleted_after_its_unused_timeout(
    cluster: LocalCluster,
) -> None:
    groups = {"work": raftmq.QueueSettings(start="latest")}
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topics(raftmq.NewTopic(name, 1, queue_groups=groups) for name in ("kept", "again"))
        for value in (b"first", b"second", b"third"):
            await client.admin.delete_topic("again")
            await client.admin.create_topic("again", partitions=1, queue_groups=groups)
            async with client.producer("again") as producer, client.queue("again", "work") as queue:
                assert (await producer.send(value)).offset == 0
                assert (await anext(aiter(queue))).value == value
        await client.admin.alter_topic("again", unused_ms=1)

        async def is_gone() -> bool:
            return [topic.name for topic in await client.admin.list_topics()] == ["kept"]

        await until(is_gone)
