"""Helpers for tests of recovery from a lost quorum."""

from __future__ import annotations

from raftmq.common.ids import NodeId
from raftmq.core.metadata.image import OperationState
from raftmq.node.controller.recovery import QuorumRecoveryPlan
from tests.node.controller.nodes import Nodes

TIMEOUT_MS = 10_000


def produce(cluster: Nodes, count: int, topic: str = "orders") -> None:
    process, client = cluster.client()

    async def work() -> None:
        async with client, client.producer(topic) as producer:
            for number in range(count):
                await producer.send(b"%d" % number)

    cluster.finish(process, work())


def values(cluster: Nodes, topic: str = "orders") -> list[int]:
    process, client = cluster.client()

    async def work() -> list[int]:
        async with client, client.consumer(topic, start="earliest", until="high_watermark") as consumer:
            return sorted([int(record.value or b"-1") async for record in consumer])

    return cluster.finish(process, work())


def plan(cluster: Nodes, number: int) -> QuorumRecoveryPlan:
    return cluster.do(number, cluster.node_core(number).recovery.plan())[0]


def recover(cluster: Nodes, number: int) -> QuorumRecoveryPlan:
    made = plan(cluster, number)
    assert made.id
    cluster.do(number, cluster.node_core(number).recovery.execute_plan(made.id))
    return made


def repair(cluster: Nodes, number: int) -> None:
    leader = cluster.leader()
    operation = cluster.do(leader, cluster.node_core(leader).operations.repair_node(NodeId(number), TIMEOUT_MS))
    cluster.until(lambda: cluster.image(leader).operations[operation.id].is_over, 60)
    assert cluster.image(leader).operations[operation.id].state is OperationState.DONE
