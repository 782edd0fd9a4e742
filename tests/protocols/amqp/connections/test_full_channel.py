"""A consumer still counts as present while a message of another queue uses up its channel's prefetch limit."""

from __future__ import annotations

import asyncio

import pytest
from pamqp.commands import Basic

from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended

BUSY_S = 30


@pytest.fixture
def cluster():
    with front_end_cluster() as cluster:
        yield cluster


async def consume_with_full_channel(publisher, consumer):
    """Consume from `jobs`, and return the message of another queue that keeps the consumer from getting any."""
    await publisher.declare("other")
    await consumer.call(Basic.Qos(prefetch_count=1, global_=True))
    for queue in ("jobs", "other"):
        await consumer.call(Basic.Consume(queue=queue))
    await asyncio.sleep(1)
    await publisher.publish("other", b"slow")
    return await consumer.delivery()


async def take(consumer, count):
    bodies = []
    for _ in range(count):
        delivery = await consumer.delivery()
        assert not delivery.method.redelivered
        consumer.send(Basic.Ack(delivery.tag))
        bodies.append(delivery.body)
    return bodies


@pytest.mark.parametrize("lasts", [True, False])
def test_queue_does_not_expire_until_its_busy_consumer_has_left(cluster, lasts):
    async def scenario():
        async with cluster.amqp(1) as publisher:
            await publisher.declare("jobs", lasts=lasts, x_expires=4_000)
            async with cluster.amqp(2) as consumer:
                slow = await consume_with_full_channel(publisher, consumer)
                await publisher.publish("jobs", b"1", b"2")
                await asyncio.sleep(BUSY_S)
                consumer.send(Basic.Ack(slow.tag))
                assert await take(consumer, 2) == [b"1", b"2"]
            await asyncio.sleep(BUSY_S)
        assert "jobs" not in cluster.sim.node_cores[0].controller.image.topics

    cluster.run(scenario())


@pytest.mark.parametrize("lasts", [True, False])
@pytest.mark.parametrize("idle_s", [0, BUSY_S])
def test_busy_single_active_consumer_stays_active(cluster, lasts, idle_s):
    async def scenario():
        async with cluster.amqp(1) as publisher, cluster.amqp(2) as active, cluster.amqp(3) as standby:
            await publisher.declare("jobs", lasts=lasts, x_single_active_consumer=True)
            slow = await consume_with_full_channel(publisher, active)
            await standby.consume("jobs", no_ack=True)
            await asyncio.sleep(idle_s)
            await publisher.publish("jobs", b"1", b"2", b"3")
            await asyncio.sleep(BUSY_S)
            active.send(Basic.Ack(slow.tag))
            async with asyncio.timeout(1):
                assert await take(active, 3) == [b"1", b"2", b"3"]

    cluster.run(scenario())
