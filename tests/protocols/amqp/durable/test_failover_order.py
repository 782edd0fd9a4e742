"""A change of a queue's leader keeps the order of first deliveries, on a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest
from pamqp.commands import Basic

from raftmq.node.queues import group_calls
from raftmq.protocols.amqp.durable.durable_queues import Topic
from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended

BODIES = [b"%d" % number for number in range(12)]


def leader_of(cluster):
    (node,) = cluster.sim.serving_leaders(
        cluster.sim.node_cores[0].controller.image.topics["events"].partitions[0].group
    )
    return node


async def consume(consumer, seen):
    while len(seen) < len(BODIES):
        delivery = await consumer.delivery()
        seen.setdefault(delivery.body)
        consumer.send(Basic.Ack(delivery.tag))


@pytest.mark.parametrize("pause_s", [0.03, 1.0], ids=["steady", "idle"])
def test_delivery_that_is_lost_with_its_leader_is_not_overtaken(pause_s, monkeypatch):
    read_deliveries = group_calls.read_deliveries
    withheld = []

    async def never_send_one_response(group, records, leased, max_bytes):
        if 8 in leased.granted.offsets and not withheld:
            withheld.extend(leased.granted.offsets)
            await asyncio.Event().wait()
        return await read_deliveries(group, records, leased, max_bytes)

    async def scenario():
        async with cluster.amqp(1) as admin:
            await admin.declare("events")
            await admin.count("events")
        leader = leader_of(cluster)
        far, third = (number for number in cluster.sim.nodes if number != leader.number)
        async with cluster.amqp(third) as publisher, cluster.amqp(far) as consumer:
            await consumer.consume("events", 10)
            consuming = asyncio.create_task(consume(consumer, seen))
            for body in BODIES[:8]:
                await publisher.publish("events", body)
                await asyncio.sleep(pause_s)
            await publisher.publish("events", BODIES[8])
            await asyncio.sleep(0.3)
            assert withheld == [8]
            leader.kill()
            leader.store.kill()
            await publisher.publish("events", *BODIES[9:])
            await consuming

    seen = {}
    monkeypatch.setattr(group_calls, "read_deliveries", never_send_one_response)
    with front_end_cluster() as cluster:
        cluster.run(scenario())
    assert list(seen) == BODIES


def test_lease_of_a_call_that_reported_only_its_acknowledgements_is_not_overtaken(monkeypatch):
    """A leader responds like that if it is deposed after the acknowledgements, and before the lease, are committed."""
    receive = Topic.receive
    withheld = []

    async def withhold_one_lease(source, worker, attempt, demand, count, wait_ms, acks=()):
        result = await receive(source, worker, attempt, demand, count, wait_ms, acks)
        if withheld or not acks or not result.messages:
            return result
        withheld.extend(result.messages)
        return result._replace(messages=[])

    async def scenario():
        async with cluster.amqp(1) as publisher, cluster.amqp(2) as consumer:
            await publisher.declare("events")
            await consumer.consume("events", 10)
            consuming = asyncio.create_task(consume(consumer, seen))
            for body in BODIES:
                await publisher.publish("events", body)
                await asyncio.sleep(0.03)
            await consuming

    seen = {}
    monkeypatch.setattr(Topic, "receive", withhold_one_lease)
    with front_end_cluster() as cluster:
        cluster.run(scenario())
    assert withheld
    assert list(seen) == BODIES
