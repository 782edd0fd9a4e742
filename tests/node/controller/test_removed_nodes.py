"""The cluster rejects requests from a removed node, and the other nodes keep working."""

from __future__ import annotations

import pytest

from raftmq.common.auth.principals import NODE
from raftmq.common.ids import NodeId
from raftmq.errors import NotReady, PreconditionFailed
from raftmq.node.controller.recovery import SURVEY
from tests.node.controller.nodes import Nodes, running
from tests.support.controller.acquaintances import TIMEOUT_MS, lead, replace

pytestmark = pytest.mark.extended


def operate(cluster: Nodes, method: str, node: int) -> None:
    leader = next(number for number in cluster.up() if number != node and cluster.group(number).can_serve())
    operations = cluster.node_core(leader).operations
    cluster.do(leader, getattr(operations, method)(NodeId(node), TIMEOUT_MS))
    cluster.until(lambda: not cluster.image(cluster.leader()).running_operations(), seconds=120)


def remove(cluster: Nodes, node: int) -> None:
    operate(cluster, "drain_node", node)
    operate(cluster, "remove_node", node)


def add_again(cluster: Nodes, node: int, store: int) -> None:
    """Add a removed node back with an empty disk."""
    cluster.replace_disk(node, store)
    leader = cluster.leader()
    entry = cluster.nodes[node].config.entry
    cluster.do(
        leader, cluster.node_core(leader).operations.add_node(NodeId(node), entry.host, entry.peer_port, TIMEOUT_MS)
    )
    cluster.until(lambda: not cluster.image(cluster.leader()).running_operations(), seconds=120)


def test_removed_nodes_peer_requests_are_rejected() -> None:
    with running(nodes=4) as cluster:
        gone = cluster.others(cluster.leader())[0]
        remove(cluster, gone)
        core = cluster.node_core(gone)
        other = NodeId(cluster.leader())
        with pytest.raises(PreconditionFailed, match=f"node {gone} was removed from the cluster: stop it"):
            cluster.do(gone, core.dispatcher._forwarder.forward_own_call(other, SURVEY.name, b"", 1_000))
        with pytest.raises(NotReady, match="cannot forward calls to other nodes"):  # its clients fail over
            cluster.do(gone, core.dispatcher._forwarder(other, "/raftmq.v1.Admin/ListTopics", b"", 1_000, NODE))
        cluster.restart(gone)
        cluster.pass_time(5)
        assert not any(cluster.node_core(gone)._links.is_connected(NodeId(node)) for node in cluster.others(gone))
        cluster.create_topic("orders")


@pytest.mark.parametrize("absence", ["cut off", "down"])
@pytest.mark.parametrize("missed", [("remove_node",), ("drain_node", "remove_node")], ids=["removal", "drain too"])
def test_a_node_that_missed_its_removal_learns_of_it_from_the_other_nodes(absence, missed) -> None:
    with running(nodes=4) as cluster:
        gone = cluster.others(cluster.leader())[0]
        if "drain_node" not in missed:
            operate(cluster, "drain_node", gone)
            cluster.pass_time(1)
        if absence == "cut off":
            cluster.cut_off(gone)
        else:
            cluster.stop(gone)
        for method in missed:
            operate(cluster, method, gone)
        if absence == "cut off":
            cluster.network.heal_all()
        else:
            cluster.nodes[gone].boot()
        cluster.until(lambda: gone in cluster.up() and cluster.node_core(gone).is_removed)
        cluster.pass_time(5)
        assert not cluster.image(gone).removed
        assert cluster.node_core(gone).is_removed
        assert not cluster.at(gone).is_current(), "it must not claim that newer topics do not exist"
        assert not any(cluster.node_core(node).is_removed for node in cluster.others(gone))


def test_node_that_missed_a_removed_peer_being_added_again_accepts_it_as_leader_and_catches_up() -> None:
    with running(nodes=4) as cluster:
        first = cluster.others(cluster.leader())[0]
        remove(cluster, first)
        down = next(node for node in cluster.others(first) if node != cluster.leader())
        cluster.until(lambda: cluster.image(down).has_removed(NodeId(first)))
        cluster.cut_off(down)
        add_again(cluster, first, store=4711)
        leader = cluster.leader()
        replace(cluster, next(node for node in cluster.nodes if node not in (first, down, leader)), first)
        cluster.until(lambda: lead(cluster, first), seconds=120)
        cluster.restart(down)
        cluster.until(lambda: cluster.nodes[down].node_core is not None)
        assert cluster.node_core(down).gate.has_removed(NodeId(first)), (
            "it goes by its log before it has read the metadata"
        )
        cluster.until(cluster.at(down).has_replayed_log)
        assert cluster.image(down).has_removed(NodeId(first)), "all that it knows"
        cluster.network.heal_all()
        cluster.until(lambda: NodeId(first) in cluster.image(down).nodes, seconds=60)
        cluster.settle()
