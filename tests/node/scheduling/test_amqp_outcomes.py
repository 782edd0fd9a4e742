"""Waiting for a turn or for memory changes when AMQP clients get something, but not what. All time is virtual."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest
from pamqp import body, frame, header
from pamqp.commands import Basic, Channel, Connection, Tx

from raftmq.node.scheduling.load_history import Client, WorkClass
from raftmq.node.scheduling.memory_budget import Purpose
from tests.node.scheduling.crowds import AmqpCrowd, send_as_burst
from tests.support.kafka.simulated import now, one_node
from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended

MB = 2**20


@pytest.fixture
def cluster():
    with one_node() as cluster:
        yield cluster


@pytest.fixture
def budget(cluster):
    budget = cluster.sim.node_cores[0].local_partitions.budget
    budget.capacity = 8 * MB
    return budget


@pytest.mark.parametrize("channels", [1, 3])
def test_publishers_of_more_than_the_memory_all_finish(cluster, budget, channels):
    """The frames of a connection's channels alternate, so several of its messages are incomplete at once."""
    numbers = range(2, 2 + channels)
    parts = [
        Basic.Publish(routing_key="jobs"),
        header.ContentHeader(body_size=100_000),
        *[body.ContentBody(bytes(50_000))] * 2,
    ]
    frames = b"".join(frame.marshal(part, number) for part in parts for number in numbers) * (6 // channels)

    async def publish():
        async with cluster.amqp(1) as amqp:
            for number in numbers:
                amqp.send(Channel.Open(), number)
                await amqp.expect(Channel.OpenOk)
            for at in range(0, len(frames), 250_000):
                amqp.writer.write(frames[at : at + 250_000])
            await amqp.close()

    async def publish_together():
        async with cluster.amqp(1) as amqp:
            await amqp.declare("jobs")
            await asyncio.gather(*(publish() for _ in range(30)))
            assert await amqp.count("jobs") == 30 * 6

    cluster.run(publish_together())
    assert not budget.used_bytes


def test_transactions_that_fit_one_at_a_time_all_commit(cluster, budget):
    async def commit():
        async with cluster.amqp(1, confirms=False) as amqp:
            await amqp.call(Tx.Select())
            for _ in range(3):
                send_as_burst(amqp, "jobs", [bytes(200_000)])
                await asyncio.sleep(0.5)
            await amqp.call(Tx.Commit())

    async def commit_together():
        async with cluster.amqp(1) as amqp:
            await amqp.declare("jobs")
            await asyncio.gather(*(commit() for _ in range(24)))
            assert await amqp.count("jobs") == 24 * 3

    cluster.run(commit_together())
    assert not budget.used_bytes


def test_small_messages_get_through_while_others_hold_all_memory(cluster, budget):
    budget.take(8 * MB, Purpose.PUBLISHES)

    async def publish():
        async with cluster.amqp(1) as amqp:
            await amqp.declare("jobs")
            send_as_burst(amqp, "jobs", [bytes(1_000)] * 200)
            await amqp.until_confirmed()
            assert await amqp.count("jobs") == 200

    cluster.run(publish())


def test_another_users_waits_do_not_keep_a_dead_consumer_alive(cluster):
    scheduler = cluster.sim.node_cores[0].scheduler
    crowd = AmqpCrowd(cluster, None, "jobs")

    async def take_over():
        await crowd.create()
        await crowd.publish([b"job"])
        async with AsyncExitStack() as frozen, cluster.amqp(1) as amqp:
            await crowd.take_and_freeze(frozen)
            frozen_at = now()
            while await amqp.get("jobs") is None:
                scheduler.history.add(scheduler.clock(), Client("other", "kafka"), WorkClass.NEW, 5, 0)
                await asyncio.sleep(0.25)
            assert now() - frozen_at < crowd.timeout_s + 1

    cluster.run(take_over())


@pytest.mark.parametrize("limit", [{"x_max_length": 1}, {"x_max_length_bytes": 150_000}])
def test_deferred_deliveries_do_not_count_against_a_queues_length(cluster, budget, limit):
    async def publish():
        async with cluster.amqp(1) as amqp, cluster.amqp(1) as consumer:
            await amqp.declare("short", lasts=False, x_overflow="reject-publish", **limit)
            await consumer.consume("short", 3)
            budget.take(8 * MB, Purpose.RESPONSES)
            await amqp.publish("short", *[bytes(100_000)] * 6)
            assert amqp.refused == [5, 6], "the consumer has credit for three, and the queue has room for one"
            budget.release(8 * MB, Purpose.RESPONSES)
            for _ in range(3):
                await consumer.delivery()
            assert await amqp.count("short") == 1

    cluster.run(publish())


@pytest.mark.parametrize("seed", [0, 2, 3])
def test_slow_consumer_of_a_capped_queue_does_not_block_its_publisher(seed):
    async def consume_slowly(consumer):
        while True:
            message = await consumer.delivery()
            await asyncio.sleep(0.1)
            consumer.send(Basic.Ack(message.tag))

    async def publish():
        async with cluster.amqp(1) as amqp, cluster.amqp(2) as consumer, asyncio.TaskGroup() as tasks:
            await amqp.declare("readings", x_max_length=10)
            await consumer.consume("readings", 2)
            consuming = tasks.create_task(consume_slowly(consumer))
            await amqp.publish("readings", b"first")
            await asyncio.sleep(1)
            send_as_burst(amqp, "readings", [bytes(50_000)] * 250)
            await amqp.until_confirmed()
            consuming.cancel()
            assert not any(isinstance(method, Connection.Blocked) for method in amqp.unasked)

    with front_end_cluster(seed) as cluster:
        cluster.run(publish())
