"""How long writes pause when the leader is cut off, in simulated time with the default timeouts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from raftmq.common import rpc_methods
from raftmq.errors import NoLeader
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.network import CutMode
from raftmq.v1 import broker_pb2
from tests.protocols.sqs.speaker import Refused
from tests.support.kafka.connection import Connection
from tests.support.protocols.simulated import NODES, FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

ACCEPTS_S = 2.5
RESUMES_S = ACCEPTS_S + 1
Send = Callable[[], Awaitable[object]]


def default_cluster(seed: int):
    return front_end_cluster(plan=Plan(seed, 3, 3, heartbeat_ms=100, election_ms=1_000, front_ends=True))


def isolate_leader(cluster: FrontEndCluster, how: CutMode) -> int:
    (leader,) = (
        core.controller.node_id
        for core in cluster.sim.node_cores
        if core.replicas.leads(core.controller.image.topics["orders"].partitions[0].group)
    )
    for other in set(NODES) - {leader}:
        cluster.sim.network.cut(leader, other, how)
        cluster.sim.network.cut(other, leader, how)
    return leader


async def pauses(
    cluster: FrontEndCluster, how: CutMode, send_through: Callable[[int], Awaitable[object]]
) -> list[float]:
    """Cut off the leader four times, and return how long a send through another node took each time."""
    loop = asyncio.get_running_loop()
    found = []
    for _ in range(4):
        await asyncio.sleep(5)
        leader = isolate_leader(cluster, how)
        began = loop.time()
        await send_through(leader % len(NODES) + 1)
        found.append(loop.time() - began)
        await asyncio.sleep(began + 10 - loop.time())
        cluster.sim.network.heal_all()
    return found


async def pauses_of_kafka(cluster: FrontEndCluster, how: CutMode) -> list[float]:
    async def send_to_the_majority(node: int) -> None:
        async with cluster.kafka(node) as first, cluster.kafka(node % len(NODES) + 1) as second:
            while await first.produce("orders", b"x") and await second.produce("orders", b"x"):  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async with cluster.grpc() as grpc:
        await grpc.admin.create_topic("orders", partitions=1)
    return await pauses(cluster, how, send_to_the_majority)


async def pauses_of_python(cluster: FrontEndCluster, how: CutMode) -> list[float]:
    async with cluster.grpc() as grpc:
        await grpc.admin.create_topic("orders", partitions=1)
        async with grpc.producer("orders") as producer:
            await producer.send(b"x")
            return await pauses(cluster, how, lambda _: producer.send(b"x"))


async def pauses_of_amqp(cluster: FrontEndCluster, how: CutMode) -> list[float]:
    async def publish(node: int) -> None:
        async with cluster.amqp(node) as amqp:
            await amqp.publish("orders", b"x")

    async with cluster.amqp(1) as amqp:
        await amqp.declare("orders")
    return await pauses(cluster, how, publish)


async def pauses_of_sqs(cluster: FrontEndCluster, how: CutMode) -> list[float]:
    async def send(node: int) -> object:
        async with cluster.sqs(node) as sqs:
            while True:
                with suppress(Refused):
                    return await sqs.ask("SendMessage", QueueUrl=url, MessageBody="x")

    async with cluster.sqs(1) as sqs:
        url = (await sqs.ask("CreateQueue", QueueName="orders"))["QueueUrl"]
    return await pauses(cluster, how, send)


@pytest.mark.parametrize("how", [CutMode.DROP, CutMode.HOLD])
@pytest.mark.parametrize(
    ("measure", "limit_s"),
    [
        (pauses_of_kafka, ACCEPTS_S),
        (pauses_of_python, RESUMES_S),
        (pauses_of_amqp, RESUMES_S),
        (pauses_of_sqs, RESUMES_S),
    ],
)
def test_repeated_failovers_each_resume_writes_within_the_time_limit(measure, limit_s, how):
    with default_cluster(seed=1) as cluster:
        assert max(cluster.run(measure(cluster, how))) <= limit_s


async def time_until_rejection(cluster: FrontEndCluster) -> float:
    loop = asyncio.get_running_loop()
    async with cluster.grpc() as grpc:
        await grpc.admin.create_topic("orders", partitions=1)
        await asyncio.sleep(5)
        channel = grpc._router.metadata.node(isolate_leader(cluster, CutMode.DROP))
        await asyncio.sleep(ACCEPTS_S)
        began = loop.time()
        request = broker_pb2.ProduceRequest(topic="orders", records=[{"value": b"x"}])
        with pytest.raises(NoLeader, match="lost its quorum"):
            await channel.call(rpc_methods.PRODUCE, request, timeout_ms=30_000)
        return loop.time() - began


def test_a_node_that_has_lost_the_quorum_rejects_calls_at_once():
    with default_cluster(seed=1) as cluster:
        assert cluster.run(time_until_rejection(cluster)) < 0.1


def test_a_node_that_has_lost_the_quorum_lists_only_the_other_kafka_brokers():
    async def scenario():
        async with cluster.grpc() as grpc:
            await grpc.admin.create_topic("orders", partitions=1)
        await asyncio.sleep(5)
        isolated = isolate_leader(cluster, CutMode.DROP)
        await asyncio.sleep(ACCEPTS_S)
        async with cluster.kafka(isolated) as kafka:
            metadata = await Connection(kafka.reader, kafka.writer).call(ApiKey.METADATA, topics=[{"name": "orders"}])
        assert {broker.node_id for broker in metadata.brokers} == set(NODES) - {isolated}

    with default_cluster(seed=1) as cluster:
        cluster.run(scenario())
