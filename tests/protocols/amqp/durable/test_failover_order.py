"""A change of a queue's leader keeps the order of first deliveries, on a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest
from pamqp.commands import Basic

from raftmq.errors import Unavailable
from raftmq.node.broker.queue_links import feed
from raftmq.node.broker.queue_links.client import QueueLinks
from raftmq.node.client_context import LinkedCalls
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


def withhold_pushes(monkeypatch, offsets):
    """Lose the first push of each of `offsets`, and return a list that receives them."""
    withheld = []
    on_response = feed._Subscriber._on_response

    def lose_pushes(subscriber, response):
        pushed = [message.offset for message in response.pushed.messages] if response else []
        if set(pushed) & set(offsets) - set(withheld):
            withheld.extend(pushed)
        else:
            on_response(subscriber, response)

    monkeypatch.setattr(feed._Subscriber, "_on_response", lose_pushes)
    return withheld


def kill(cluster, leader):
    leader.kill()
    leader.store.kill()


def close_links(cluster, leader):
    for node in cluster.sim.nodes:
        leader.process.post(leader.node_core.link_server.close_link, node)


@pytest.mark.parametrize("fault", [kill, close_links])
@pytest.mark.parametrize("lost", [[8], [6, 7, 8]], ids=["one", "several"])
@pytest.mark.parametrize("pause_s", [0.03, 1.0], ids=["steady", "idle"])
def test_delivery_that_is_lost_with_its_leader_is_not_overtaken(pause_s, lost, fault, monkeypatch):
    async def scenario():
        async with cluster.amqp(1) as admin:
            await admin.declare("events")
            await admin.count("events")
        leader = leader_of(cluster)
        far, third = (number for number in cluster.sim.nodes if number != leader.number)
        async with cluster.amqp(third) as publisher, cluster.amqp(far) as consumer:
            await consumer.consume("events", 10)
            consuming = asyncio.create_task(consume(consumer, seen))
            for body in BODIES[:9]:
                await publisher.publish("events", body)
                await asyncio.sleep(pause_s)
            assert withheld == lost
            fault(cluster, leader)
            await publisher.publish("events", *BODIES[9:])
            await consuming

    seen = {}
    withheld = withhold_pushes(monkeypatch, lost)
    with front_end_cluster() as cluster:
        cluster.run(scenario())
    assert list(seen) == BODIES


def test_lease_of_a_call_whose_response_is_lost_is_not_overtaken(monkeypatch):
    """Without a link, each lease is a Receive call."""
    call = LinkedCalls._call_receive
    withheld = []

    async def lose_one_response(calls, *arguments):
        response = await call(calls, *arguments)
        if not withheld and any(message.offset == 8 for message in response.messages):
            withheld.append(response)
            raise Unavailable("the response was lost")
        return response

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
    monkeypatch.setattr(QueueLinks, "to_leader", lambda *_: None)
    monkeypatch.setattr(LinkedCalls, "_call_receive", lose_one_response)
    with front_end_cluster() as cluster:
        cluster.run(scenario())
    assert withheld
    assert list(seen) == BODIES
