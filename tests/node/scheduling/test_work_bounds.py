"""Overloads a simulated node through each protocol, and bounds the work of each callback and pass.

Add a scenario here for each new kind of work whose amount a client controls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from pamqp.commands import Basic

from raftmq import NewRecord
from raftmq.node.scheduling import scheduler
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from tests.support.kafka.simulated import fetch, new_topic, one_node
from tests.support.protocols.simulated import FrontEndCluster
from tests.support.work_bounds import PASS_CALLS_MAX, bounded_work

pytestmark = pytest.mark.extended

CLIENTS = 40
Load = Callable[[], Awaitable[object]]


async def filled_topic(cluster: FrontEndCluster, partitions: int, batches: int) -> str:
    topic = await new_topic(cluster, partitions)
    async with cluster.grpc() as client, client.producer(topic) as producer:
        for number in range(partitions * batches):
            await producer.enqueue_batch([NewRecord(b"x" * 100)] * 200, partition=number % partitions)
            await producer.flush()
    return topic


async def kafka_consumers_replay(cluster: FrontEndCluster) -> Load:
    """Records of gRPC producers have to be converted."""
    topic = await filled_topic(cluster, 8, 2)

    async def replay() -> None:
        async with cluster.kafka_requests(1) as kafka:
            found = await fetch(kafka, topic, dict.fromkeys(range(8), 0))
        assert any(partition.records for partition in found.values())

    return lambda: asyncio.gather(*(replay() for _ in range(CLIENTS)))


async def kafka_clients_reconnect(cluster: FrontEndCluster) -> Load:
    await new_topic(cluster, 30)

    async def connect() -> None:
        async with cluster.kafka_requests(1) as kafka:
            await kafka.call(ApiKey.API_VERSIONS, 2)
            assert (await kafka.call(ApiKey.METADATA, topics=None)).topics

    return lambda: asyncio.gather(*(connect() for _ in range(5 * CLIENTS)))


async def amqp_burst(cluster: FrontEndCluster) -> Load:
    queues = [f"jobs-{number}" for number in range(CLIENTS)]
    async with cluster.amqp(1) as amqp:
        for queue in queues:
            await amqp.declare(queue)

    async def burst() -> None:
        async with cluster.amqp(1) as amqp:
            for queue in queues:
                await amqp.consume(queue, no_ack=True)
            for queue in queues * 50:
                amqp.begin_publish(queue, b"x" * 100, delivery_mode=2)
            for _ in queues * 50:
                await amqp.delivery()

    return burst


async def amqp_consumer_leaves_with_its_messages(cluster: FrontEndCluster) -> Load:
    async with cluster.amqp(1) as amqp:
        await amqp.declare("durable")
        await amqp.declare("transient", lasts=False)
        for queue in ("durable", "transient"):
            await amqp.publish(queue, *[b"x"] * 2_000)

    async def take_all() -> None:
        for queue in ("durable", "transient") * 2:
            async with cluster.amqp(1) as amqp:
                await amqp.consume(queue, 2_000)
                for _ in range(2_000):
                    await amqp.delivery()

    return take_all


async def amqp_consumers_replay_a_stream(cluster: FrontEndCluster) -> Load:
    async with cluster.amqp(1) as amqp:
        await amqp.declare("events", x_queue_type="stream")
        await amqp.publish("events", *[b"x" * 100] * 200)

    async def replay() -> None:
        async with cluster.amqp(1) as amqp:
            await amqp.consume("events", 200, arguments={"x-stream-offset": "first"})
            for _ in range(200):
                last = await amqp.delivery()
            amqp.send(Basic.Ack(last.tag, multiple=True))

    return lambda: asyncio.gather(*(replay() for _ in range(2 * CLIENTS)))


async def sqs_clients_send_and_receive(cluster: FrontEndCluster) -> Load:
    async with cluster.sqs(1) as sqs:
        queue = await sqs.create("jobs")

    async def exchange() -> None:
        async with cluster.sqs(1) as sqs:
            await sqs.send(queue, *"0123456789")
            assert await sqs.receive(queue, wait=5)

    return lambda: asyncio.gather(*(exchange() for _ in range(3 * CLIENTS)))


SCENARIOS = [
    kafka_consumers_replay,
    kafka_clients_reconnect,
    amqp_burst,
    amqp_consumer_leaves_with_its_messages,
    amqp_consumers_replay_a_stream,
    sqs_clients_send_and_receive,
]


def run(scenario: Callable[[FrontEndCluster], Awaitable[Load]]) -> None:
    async def apply(load: Load) -> None:
        await load()

    with one_node() as cluster:
        load = cluster.run(scenario(cluster))
        with bounded_work(cluster.sim) as bounds:
            cluster.run(apply(load))
    assert bounds.calls > 5 * PASS_CALLS_MAX, "the load is too small to show anything"


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_event_loop_work_is_bounded_under_overload_from_each_protocol(scenario) -> None:
    run(scenario)


def test_event_loop_work_check_fails_and_names_the_culprit_if_time_slicing_is_disabled(monkeypatch) -> None:
    monkeypatch.setattr(scheduler, "BUDGET_S", 1e9)
    with pytest.raises(AssertionError, match=r"one (pass|callback) made \d+ calls.*Most came from \w+"):
        run(amqp_consumers_replay_a_stream)
