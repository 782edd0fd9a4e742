"""Several batches of one queue are in flight together, on a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.protocols.amqp.durable import durable_queues
from raftmq.protocols.amqp.durable.batch_producer import BatchProducer
from raftmq.testing.sim.world.network import CutMode
from tests.support.protocols.simulated import front_end_cluster

BODIES = [b"%02d" % number * 100 for number in range(24)]


@pytest.mark.parametrize("fault", ["none", "the appends are lost", "the replies are lost"])
def test_batches_in_flight_are_confirmed_and_stored_once_in_order_after_a_leader_change(fault, monkeypatch):
    append_together = BatchProducer.try_append_pipelined
    outcomes = []
    changes = []

    async def cut_links_and_append(producer, partition, batches):
        if fault != "none" and len(batches) == 4 and not changes:
            changes.append(asyncio.create_task(change_leader(leader())))
            await asyncio.sleep(0)
        outcomes.append((await append_together(producer, partition, batches), len(batches)))
        return outcomes[-1][0]

    async def change_leader(old):
        for follower in set(cluster.sim.nodes) - {old}:
            link = (old, follower) if fault == "the appends are lost" else (follower, old)
            cluster.sim.network.cut(*link, CutMode.DROP)
        while all(node.number == old for node in serving()):  # noqa: ASYNC110  the time is simulated
            await asyncio.sleep(0.01)
        cluster.sim.network.heal_all()

    def serving():
        return cluster.sim.serving_leaders(
            cluster.sim.node_cores[0].controller.image.topics["events"].partitions[0].group
        )

    def leader():
        (node,) = serving()
        return node.number

    async def scenario():
        async with cluster.amqp(1) as admin:
            await admin.declare("events")
            await admin.count("events")
        async with cluster.amqp(leader()) as publisher:
            await publisher.publish("events", b"first")
            await publisher.publish("events", *BODIES)
            await asyncio.sleep(1)
            return await publisher.drain("events")

    monkeypatch.setattr(durable_queues, "BATCH_BYTES", 600)
    monkeypatch.setattr(BatchProducer, "try_append_pipelined", cut_links_and_append)
    with front_end_cluster() as cluster:
        assert cluster.run(scenario()) == [b"first", *BODIES]
    assert (4 if fault == "none" else 0, 4) in outcomes
