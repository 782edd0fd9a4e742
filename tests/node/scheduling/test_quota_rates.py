"""A quota slows the clients of every protocol to its rate, without redelivering anything. All time is virtual."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from tests.node.scheduling.crowds import CROWDS
from tests.support.kafka.simulated import batch, by_partition, fetch_response, new_topic, now, one_node, produce
from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended

SECONDS = 60
COUNT = 60


@pytest.fixture
def cluster():
    with one_node() as cluster:
        yield cluster


async def set_quota(cluster, **rates):
    async with cluster.grpc() as client:
        await client.admin.set_quota("", **rates)


@pytest.fixture
def three_nodes():
    with front_end_cluster() as cluster:
        yield cluster


@pytest.mark.parametrize("protocol", ["amqp", "sqs", "kafka"])
@pytest.mark.parametrize("rate", [10_000, 200_000])
@pytest.mark.parametrize("quota", ["produce_bytes_per_s", "fetch_bytes_per_s"])
def test_backlog_passes_once_at_the_rate_of_the_quota(cluster, protocol, rate, quota):
    assert 0.9 * SECONDS < transfer_s(cluster, protocol, rate, quota) < 1.15 * SECONDS


@pytest.mark.parametrize("protocol", ["amqp", "sqs"])
@pytest.mark.parametrize("quota", ["produce_bytes_per_s", "fetch_bytes_per_s"])
def test_client_of_one_node_gets_the_whole_quota_of_the_cluster(three_nodes, protocol, quota):
    assert 0.9 * SECONDS < transfer_s(three_nodes, protocol, 10_000, quota) < 1.15 * SECONDS


@pytest.mark.parametrize(
    ("pauses_s", "expected"),
    [((0, 0), [300, 300]), ((0, 0, 0), [200, 200, 200]), ((0, 1), [540, 60]), ((0, 0, 0.5), [240, 240, 120])],
)
def test_nodes_divide_a_quota_by_what_the_client_asks_of_each(three_nodes, pauses_s, expected):
    async def count_publishes(node, pause_s):
        async with three_nodes.amqp(node) as amqp:
            await amqp.declare("jobs")
            published, end_s = 0, now() + SECONDS
            while now() < end_s:
                amqp.begin_publish("jobs", bytes(10_000))
                await asyncio.gather(amqp.until_confirmed(), asyncio.sleep(pause_s))
                published += 1
            return published

    async def publish():
        await set_quota(three_nodes, produce_bytes_per_s=100_000)
        return await asyncio.gather(*map(count_publishes, (1, 2, 3), pauses_s, strict=False))

    assert three_nodes.run(publish()) == pytest.approx(expected, rel=0.06)


def transfer_s(cluster, protocol, rate, quota):
    """Return the time in which a backlog of a minute's quota passes through a queue, each message once."""
    bodies = [f"{number}.".encode().ljust(rate * SECONDS // COUNT, b"x") for number in range(COUNT)]
    received = []

    async def handle(body):
        received.append(body)

    async def transfer():
        async with cluster.grpc() as client, asyncio.TaskGroup() as tasks:
            crowd = CROWDS[protocol](cluster, client, "jobs")
            await crowd.create()
            await set_quota(cluster, **{quota: rate})
            began_s = now()
            await crowd.publish(bodies)
            consumer = tasks.create_task(crowd.consume(handle))
            while len(received) < COUNT:  # noqa: ASYNC110  the time is virtual
                await asyncio.sleep(0.5)
            consumer.cancel()
            return now() - began_s

    seconds = cluster.run(transfer())
    assert sorted(received) == sorted(bodies)
    return seconds


def test_kafka_fetch_is_as_large_as_the_quota_allows_and_is_answered_at_once(cluster):
    async def read():
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka:
            for _ in range(20):
                await produce(kafka, topic, 0, batch(bytes(50_000)))
            await set_quota(cluster, fetch_bytes_per_s=10_000)
            began_s = now()
            first, second = [await fetch_response(kafka, topic, {0: 0}) for _ in range(2)]
            assert now() - began_s < 1.5
        assert [len(by_partition(response)[0].records) // 50_000 for response in (first, second)] == [1, 0]
        assert [round(response.throttle_time_ms, -3) for response in (first, second)] == [4_000, 3_000]

    cluster.run(read())


def test_kafka_producer_in_deep_debt_is_told_to_retry_within_its_timeout(cluster):
    async def write():
        topic = await new_topic(cluster, 1)
        await set_quota(cluster, produce_bytes_per_s=10_000)
        async with cluster.kafka_requests(1) as kafka:
            data = [{"name": topic, "partition_data": [{"index": 0, "records": batch(bytes(900_000))}]}]
            began_s = now()
            for _ in range(3):
                kafka.send(ApiKey.PRODUCE, 9, acks=-1, timeout_ms=30_000, topic_data=data)
            responses = [await kafka.receive(ApiKey.PRODUCE, 9) for _ in range(3)]
            assert now() - began_s < 25
        codes = [response.responses[0].partition_responses[0].error_code for response in responses]
        assert codes == [0, ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.NOT_ENOUGH_REPLICAS]
        assert all(response.throttle_time_ms for response in responses)

    cluster.run(write())


def test_amqp_publisher_that_closes_without_confirms_loses_nothing_to_its_quota(cluster):
    async def write():
        await set_quota(cluster, produce_bytes_per_s=10_000)
        async with cluster.amqp(1, confirms=False) as amqp:
            await amqp.declare("jobs")
            for _ in range(100):
                amqp.begin_publish("jobs", bytes(10_000))
            await amqp.close()
        async with cluster.amqp(1) as amqp:
            assert await amqp.count("jobs") == 100

    cluster.run(write())
