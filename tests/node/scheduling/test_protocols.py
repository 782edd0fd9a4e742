"""How a busy node treats the clients of each protocol, and what they cost it. All sleeps are in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest
from pamqp.commands import Channel, Tx

from raftmq.node.broker.dispatch import overload
from raftmq.node.broker.dispatch.overload import THROTTLED_PER_S
from raftmq.node.scheduling.memory_budget import Purpose
from raftmq.protocols.amqp.streams.stream_delivery import Stream
from raftmq.protocols.kafka import request_handler
from raftmq.protocols.kafka.share.share_acquisition import Acquisition
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.sqs.http_server import BODY_S
from tests.protocols.amqp.client import Client, rejection
from tests.protocols.sqs.speaker import refused
from tests.support.kafka.share import ShareMember, delete_group
from tests.support.kafka.simulated import batch, fetch_response, new_topic, one_node, produce
from tests.support.protocols.simulated import FrontEndCluster

pytestmark = pytest.mark.extended

MB = 2**20


@pytest.fixture
def cluster() -> Iterator[FrontEndCluster]:
    with one_node() as cluster:
        yield cluster


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> list[object]:
    calls = []
    method = getattr(owner, name)

    def counted(*arguments):
        calls.append(arguments)
        return method(*arguments)

    monkeypatch.setattr(owner, name, counted)
    return calls


async def begin_transaction(amqp: Client) -> None:
    await amqp.call(Channel.Close(200, "", 0, 0))
    amqp.confirms = False
    await amqp.open_channel()
    await amqp.call(Tx.Select())


async def joined(kafka, topic: str) -> ShareMember:
    await kafka.call(ApiKey.FIND_COORDINATOR, key_type=0, coordinator_keys=["workers"])
    await asyncio.sleep(3)  # The first request creates the coordinators.
    return await ShareMember(kafka, "workers", topic).join()


def test_amqp_consumers_of_a_stream_share_one_fetch(cluster: FrontEndCluster, monkeypatch) -> None:
    async def follow() -> None:
        async with cluster.amqp(1) as amqp:
            await amqp.declare("prices", x_queue_type="stream")
            for _ in range(30):
                await amqp.consume("prices", 100)
            fetches = count_calls(monkeypatch, Stream, "fetch")
            for number in range(10):
                await amqp.publish("prices", b"%d" % number)
                assert {(await amqp.delivery()).body for _ in range(30)} == {b"%d" % number}
            assert len(fetches) <= 10
        await asyncio.sleep(15)

    cluster.run(follow())
    assert cluster.sim.node_cores[0].local_partitions.budget.by_purpose == dict.fromkeys(Purpose, 0)


def test_a_share_fetch_does_not_poll_idle_partitions(cluster: FrontEndCluster, monkeypatch) -> None:
    async def receive() -> None:
        topic = await new_topic(cluster, 40)
        async with cluster.kafka_requests(1) as kafka, cluster.kafka_requests(1) as producer:
            member = await joined(kafka, topic)
            assert await member.fetch() == []
            calls = count_calls(monkeypatch, Acquisition, "_receive")
            fetching = asyncio.create_task(member.fetch(max_wait_ms=5_000))
            await asyncio.sleep(1)
            await produce(producer, topic, 27, batch(b"job"))
            assert [record.partition for record in await fetching] == [27]
            assert len(calls) <= 3

    cluster.run(receive())


def test_overloaded_node_extends_the_sessions_of_share_group_members(cluster: FrontEndCluster) -> None:
    scheduler = cluster.sim.node_cores[0].scheduler

    async def stay_silent() -> None:
        async with cluster.kafka_requests(1) as kafka:
            await joined(kafka, await new_topic(cluster, 1))
            scheduler.paused_s = lambda _: 10
            await asyncio.sleep(50)
            assert await delete_group(kafka, "workers") != 0
            await asyncio.sleep(10)
            assert await delete_group(kafka, "workers") == 0

    cluster.run(stay_silent())


def test_delayed_kafka_fetch_returns_a_throttle_time(cluster: FrontEndCluster, monkeypatch) -> None:
    async def fetch_twice() -> None:
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka:
            assert (await fetch_response(kafka, topic, {0: 0})).throttle_time_ms == 0
            monkeypatch.setattr(request_handler, "collect_wait_s", lambda: 1.0)
            assert (await fetch_response(kafka, topic, {0: 0}, max_bytes=1_000)).throttle_time_ms == 500
            assert (await kafka.call(ApiKey.METADATA, topics=[])).throttle_time_ms == 0

    cluster.run(fetch_twice())


def test_only_a_few_delayed_sqs_requests_are_throttled_each_second(cluster: FrontEndCluster, monkeypatch) -> None:
    async def flood() -> None:
        monkeypatch.setattr(overload, "collect_wait_s", lambda: 1.0)
        async with cluster.sqs(1) as sqs:
            for _ in range(2):
                for _ in range(THROTTLED_PER_S):
                    assert await refused(sqs.ask("ListQueues")) == "RequestThrottled"
                await sqs.ask("ListQueues")
                await asyncio.sleep(1)

    cluster.run(flood())


def test_amqp_transaction_over_the_memory_limit_fails_without_blocking_others(cluster: FrontEndCluster) -> None:
    budget = cluster.sim.node_cores[0].local_partitions.budget
    budget.capacity = 16 * MB
    body = bytes(100_000)

    async def publish() -> None:
        async with cluster.amqp(1) as other, cluster.amqp(1) as greedy:
            await other.declare("jobs")
            await begin_transaction(greedy)
            for _ in range(50):
                greedy.begin_publish("jobs", body)
            await asyncio.sleep(1)
            await other.publish("jobs", body)
            await greedy.call(Tx.Commit())
            assert await other.count("jobs") == 51
            for _ in range(200):
                greedy.begin_publish("jobs", body)
            closed = await rejection(greedy.call(Tx.Commit()))
            assert (closed.code, "commit fewer messages" in closed.text) == (506, True)
            await other.publish("jobs", body)
            assert await other.count("jobs") == 52
        await asyncio.sleep(15)

    cluster.run(publish())
    assert not any(budget.by_purpose.values())


def test_blocked_amqp_publisher_stops_waiting_for_memory_when_it_is_closed(cluster: FrontEndCluster) -> None:
    budget = cluster.sim.node_cores[0].local_partitions.budget
    budget.capacity = 16 * MB

    async def publish() -> None:
        async with cluster.amqp(1) as amqp, cluster.grpc() as client:
            await amqp.declare("jobs")
            budget.take(16 * MB, Purpose.PUBLISHES)
            amqp.begin_publish("jobs", bytes(1_000_000))
            await asyncio.sleep(3)
            assert len(budget._waiting_reservations) == 1
            (blocked,) = [one for one in (await client.connections.list()).connections if one.protocol == "amqp"]
            await client.connections.close(blocked.id)
            await asyncio.sleep(15)
            assert not budget._waiting_reservations

    cluster.run(publish())


def test_only_large_sqs_requests_wait_for_memory(cluster: FrontEndCluster) -> None:
    budget = cluster.sim.node_cores[0].local_partitions.budget
    budget.capacity = 16 * MB

    async def send() -> None:
        async with cluster.sqs(1) as sqs, cluster.sqs(1) as other:
            await sqs.create("jobs")
            budget.take(16 * MB, Purpose.PUBLISHES)
            large = asyncio.create_task(other.send("jobs", "x" * 200_000))
            await sqs.send("jobs", "small")
            await asyncio.sleep(2 * BODY_S)
            assert not large.done()
            budget.release(16 * MB, Purpose.PUBLISHES)
            await large
            assert await sqs.counts("jobs") == (2, 0, 0)

    cluster.run(send())
    assert not budget.used_bytes
