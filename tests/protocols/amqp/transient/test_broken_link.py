"""Transient queues outlive a link that a relay bypasses, on a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.node.transport.path_finder import PathFinder
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.network import CutMode
from tests.support.protocols.simulated import SETTINGS, front_end_cluster

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("how", [CutMode.DROP, CutMode.REFUSE])
@pytest.mark.parametrize("seed", range(4))
def test_consumer_of_a_transient_queue_on_another_node_is_not_cancelled(seed, how, monkeypatch):
    """Stalls are ignored, so that connections fail before the relay is ready, as with a long election timeout."""
    monkeypatch.setattr(PathFinder, "on_stall", lambda finder, node: None)

    async def scenario():
        async with cluster.amqp(1) as publisher, cluster.amqp(2) as consumer:
            await publisher.declare("events", lasts=False, auto_delete=True)
            await consumer.consume("events", 100)
            await asyncio.sleep(1 + seed / 2)
            cluster.sim.network.cut(1, 2, how)
            cluster.sim.network.cut(2, 1, how)
            await consumer.declare("other", lasts=False, auto_delete=True)  # node 2 fails to tell node 1 of it
            for body in bodies:
                await publisher.publish("events", body)
                await asyncio.sleep(0.5)
            return [(await consumer.delivery()).body for _ in bodies]

    bodies = [b"%d" % number for number in range(12)]
    with front_end_cluster(plan=Plan(seed, 3, 3, relays=True, **SETTINGS)) as cluster:
        assert cluster.run(scenario()) == bodies
