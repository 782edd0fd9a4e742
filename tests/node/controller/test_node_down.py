"""The controller creates topics and carries out operations while a node is down."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.common.ids import NodeId
from raftmq.core.metadata.image import OperationState
from raftmq.core.metadata.topics import CreateTopic
from tests.node.controller.nodes import ELECTION_MS, Nodes, running
from tests.support.controller.operations import ask, until_over
from tests.support.controller.recovery import produce, recover, repair, values

pytestmark = pytest.mark.extended


def stop_a_follower(cluster: Nodes, *, until_fenced: bool = True) -> int:
    """Stop a node that does not lead the controller, and return its number."""
    leader = cluster.leader()
    down = cluster.others(leader)[0]
    cluster.stop(down)
    if until_fenced:
        cluster.until(lambda: all(cluster.image(node).nodes[down].fenced for node in cluster.up()))
    else:
        cluster.until(lambda: cluster.at(leader).node_silence_ms(down) > ELECTION_MS)
        assert not cluster.image(leader).nodes[down].fenced
    return down


def test_topic_created_with_a_node_down_gets_leaders_now_and_replicas_later():
    with running() as cluster:
        down = stop_a_follower(cluster)
        leader = cluster.leader()
        create = cluster.at(leader).create_topic(CreateTopic("orders", partitions=3), timeout_ms=ELECTION_MS)
        topic = cluster.do(leader, create)
        assert sorted(partition.replicas[0].node for partition in topic.partitions) == [1, 2, 3]
        produce(cluster, 30)
        cluster.nodes[down].boot()
        replicas = cluster.node_core(leader).replicas
        cluster.until(lambda: all(replicas.in_sync(partition.group) == (1, 2, 3) for partition in topic.partitions))
        cluster.stop(leader)
        assert values(cluster) == list(range(30))


@pytest.mark.parametrize("replicas", [1, 2])
def test_topic_with_one_or_two_replicas_is_not_placed_on_a_node_that_has_just_gone_down(replicas):
    with running() as cluster:
        down = stop_a_follower(cluster, until_fenced=False)
        topic = cluster.create_topic("orders", partitions=3, replicas=replicas)
        assert down not in {replica.node for partition in topic.partitions for replica in partition.replicas}


def test_topic_can_be_created_between_node_repairs_after_a_recovery():
    with running() as cluster:
        for lost in (2, 3):
            cluster.replace_disk(lost, 900 + lost)
        cluster.pass_time(2)
        recover(cluster, 1)
        repair(cluster, 2)
        topic = cluster.create_topic("orders", partitions=3)
        produce(cluster, 30)
        repair(cluster, 3)
        replicas = cluster.node_core(1).replicas
        cluster.until(lambda: all(replicas.in_sync(partition.group) == (1, 2, 3) for partition in topic.partitions))
        cluster.stop(1)
        assert values(cluster) == list(range(30))


def test_offline_node_can_be_drained_and_removed():
    with running(nodes=5) as cluster:
        cluster.create_topic("orders", partitions=5)
        produce(cluster, 30)
        down = stop_a_follower(cluster)
        other = next(node for node in cluster.up() if node != cluster.leader())
        for method, node in (("drain_node", down), ("remove_node", down), ("drain_node", other)):
            assert until_over(cluster, ask(cluster, method, NodeId(node))).state is OperationState.DONE
        assert values(cluster) == list(range(30))


def test_node_drain_completes_while_topics_are_being_created():
    with running(nodes=4) as cluster:
        leader = cluster.leader()
        controller = cluster.at(leader)

        async def drain_beside_creations():
            creations = []
            for number in range(100):
                creations.append(asyncio.create_task(controller.create_topic(CreateTopic(f"t{number}", 1), 10_000)))
                if number == 20:
                    drain = asyncio.create_task(cluster.node_core(leader).operations.drain_node(NodeId(1), 10_000))
                await asyncio.sleep(0.001)
            await asyncio.gather(*creations)
            return await drain

        assert until_over(cluster, cluster.do(leader, drain_beside_creations())).state is OperationState.DONE
