"""A node that was down while another one joined and became the leader rejoins the cluster."""

from __future__ import annotations

import pytest

from raftmq.common.ids import NodeId
from tests.node.controller.nodes import SECOND, Nodes, running
from tests.support.controller.acquaintances import TIMEOUT_MS, lead, replace

pytestmark = pytest.mark.extended


def test_node_discovers_a_controller_that_joined_while_it_was_isolated() -> None:
    with running(nodes=3) as cluster:
        down = cluster.others(cluster.leader())[0]
        topic = cluster.create_topic("orders")
        cluster.cut_off(down)
        joined = join(cluster)
        replace(cluster, cluster.others(down)[0], joined)
        cluster.until(lambda: lead(cluster, joined), seconds=120)
        assert NodeId(joined) not in cluster.image(down).nodes

        cluster.network.heal_all()
        cluster.until(lambda: cluster.at(down).controller() is not None, seconds=60)
        cluster.until(lambda: NodeId(joined) in cluster.image(down).nodes)
        cluster.settle()
        assert cluster.leader(topic.partitions[0].group) in cluster.nodes


def test_node_not_yet_added_to_the_cluster_suggests_the_add_node_command() -> None:
    with running() as cluster:
        cluster.add().boot()
        cluster.run(5 * SECOND)
        assert "raftmq cluster add-node 4 --peer" in cluster.node_core(4).no_controller_reason
        assert cluster.node_core(cluster.leader()).no_controller_reason == ""


def join(cluster: Nodes) -> int:
    """Start a fourth node, add it to the cluster, and return its number once it is registered."""
    node = cluster.add()
    node.boot()
    leader = cluster.leader()
    entry = node.config.entry
    operations = cluster.node_core(leader).operations
    cluster.do(leader, operations.add_node(NodeId(node.number), entry.host, entry.peer_port, TIMEOUT_MS))
    cluster.until(lambda: NodeId(node.number) in cluster.image(cluster.leader()).nodes)
    return node.number
