"""Transient queues do not ask a timer for its time. A timer that is already due has none on uvloop, which nodes use."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.testing.sim.world.event_loop import Handle
from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.delattr(Handle, "when")
    with front_end_cluster() as cluster:
        yield cluster


def test_each_message_expires_at_its_own_time(cluster):
    async def scenario():
        async with cluster.amqp(1) as amqp:
            await amqp.declare("expired", lasts=False)
            await amqp.consume("expired", no_ack=True)
            await amqp.declare(
                "jobs", lasts=False, x_max_priority=1, x_dead_letter_exchange="", x_dead_letter_routing_key="expired"
            )
            await amqp.publish("jobs", b"late", b"late", expiration="60000")
            await amqp.publish("jobs", b"early", expiration="100", priority=1)
            async with asyncio.timeout(1):
                assert (await amqp.delivery()).body == b"early"
            assert await amqp.count("jobs") == 2
            assert [(await amqp.delivery()).body for _ in range(2)] == [b"late", b"late"]

    cluster.run(scenario())


def test_consumer_on_another_node_renews_its_lease(cluster):
    async def scenario():
        async with cluster.amqp(1) as publisher, cluster.amqp(2) as consumer:
            await publisher.declare("jobs", lasts=False)
            await consumer.consume("jobs", no_ack=True)
            for body in (b"first", b"second"):
                await publisher.publish("jobs", body)
                async with asyncio.timeout(1):
                    assert (await consumer.delivery()).body == body

    cluster.run(scenario())
