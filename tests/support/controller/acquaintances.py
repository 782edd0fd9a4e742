"""Helpers that change the controller's voters and its leader."""

from __future__ import annotations

from raftmq.common.ids import CONTROLLER_GROUP, NodeId
from tests.node.controller.nodes import Nodes

TIMEOUT_MS = 10_000


def replace(cluster: Nodes, going: int, joined: int) -> None:
    """Drain the node `going`, and wait until `joined` has replaced it as a metadata voter."""
    leader = cluster.leader()
    cluster.do(leader, cluster.node_core(leader).operations.drain_node(NodeId(going), TIMEOUT_MS))

    def votes() -> bool:
        voters = {voter.node for voter in cluster.group(cluster.leader()).node.membership.voters}
        return joined in voters and going not in voters

    cluster.until(votes, seconds=120)


def lead(cluster: Nodes, wanted: int) -> bool:
    """Return whether `wanted` is the controller. If it is not, request a leadership transfer to it."""
    leader = cluster.leader()
    if leader != wanted:
        cluster.node_core(leader).replicas.transfer(CONTROLLER_GROUP, NodeId(wanted))
        cluster.pass_time(1)
    return leader == wanted
