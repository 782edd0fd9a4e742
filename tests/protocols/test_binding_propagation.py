"""Changes to bindings apply on all nodes when they return. The cluster is simulated."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.testing.sim.world.network import CutMode
from tests.protocols.sqs.speaker import arn
from tests.support.protocols.simulated import NODES, FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

TOPIC = "arn:aws:sns:us-east-1:000000000000:shop"


def controller_and_follower(cluster: FrontEndCluster) -> tuple[int, int]:
    controller = cluster.sim.node_cores[0].controller.controller()[0]
    return controller, next(node for node in NODES if node != controller)


def test_new_sns_subscription_gets_what_is_published_through_a_lagging_node() -> None:
    async def scenario() -> None:
        controller, follower = controller_and_follower(cluster)
        async with cluster.sqs(controller) as near, cluster.sqs(follower) as far:
            await near.create("bills")
            await near.query("CreateTopic", Name="shop")
            await near.query("Subscribe", TopicArn=TOPIC, Protocol="sqs", Endpoint=arn(await near.create("audit")))
            await far.query("Publish", TopicArn=TOPIC, Message="early")
            cluster.sim.network.cut(controller, follower, CutMode.HOLD)
            asyncio.get_running_loop().call_later(0.5, cluster.sim.network.heal, controller, follower)
            await near.query("Subscribe", TopicArn=TOPIC, Protocol="sqs", Endpoint=arn("bills"))
            await far.query("Publish", TopicArn=TOPIC, Message="sold")
            assert await near.counts("bills") == (1, 0, 0)

    with front_end_cluster() as cluster:
        cluster.run(scenario())


def test_bindings_can_be_changed_while_a_node_is_silent() -> None:
    async def scenario() -> None:
        controller, follower = controller_and_follower(cluster)
        async with cluster.sqs(controller) as sqs:
            await sqs.create("bills")
            for node in set(NODES) - {follower}:
                cluster.sim.network.cut(node, follower, CutMode.DROP)
            await sqs.query("CreateTopic", Name="shop")
            await sqs.query("Subscribe", TopicArn=TOPIC, Protocol="sqs", Endpoint=arn("bills"))

    with front_end_cluster() as cluster:
        cluster.run(scenario())
