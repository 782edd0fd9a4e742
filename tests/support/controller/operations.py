"""Helpers that start cluster operations on the controller and wait for them."""

from __future__ import annotations

from typing import Any

from raftmq.common.ids import NodeId
from raftmq.core.metadata.image import OperationRecord, TopicRecord
from tests.node.controller.nodes import Nodes

TIMEOUT_MS = 10_000


def ask(cluster: Nodes, method: str, *arguments: Any) -> OperationRecord:
    """Call a method of ``Operations`` on the controller's leader."""
    leader = cluster.leader()
    return cluster.do(leader, getattr(cluster.node_core(leader).operations, method)(*arguments, TIMEOUT_MS))


def move(cluster: Nodes, topic: TopicRecord, source: int, target: int) -> OperationRecord:
    return ask(cluster, "move_replica", topic.name, 0, NodeId(source), NodeId(target))


def until_over(cluster: Nodes, operation: OperationRecord, seconds: float = 60) -> OperationRecord:
    def over() -> bool:
        images = [cluster.image(number) for number in cluster.up()]
        return any(operation.id in image.operations and image.operations[operation.id].is_over for image in images)

    cluster.until(over, seconds)
    return cluster.image(cluster.leader()).operations[operation.id]


def spare(cluster: Nodes, topic: TopicRecord) -> int:
    """Return the node that has no replica of the topic."""
    (free,) = set(cluster.nodes) - {replica.node for replica in topic.partitions[0].replicas}
    return free
