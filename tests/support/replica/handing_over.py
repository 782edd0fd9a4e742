"""Runs a node's queues on a hand-driven Raft group."""

from __future__ import annotations

import asyncio
from typing import Any

from raftmq.common.ids import NodeId
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.queues.leader_lookup import LocalQueues
from raftmq.node.queues.settings import SettingsContext
from tests.support.replica.world import World


def host_of(world: World) -> LocalQueues:
    node = world.nodes[NodeId(world.elect())]

    reader: Any = None
    log = LocalPartitions(node.replicas, node.maintenance, reader, world.time, 1 << 20)
    return LocalQueues(node.replicas, log, world.time, bytes, lambda _: SettingsContext(1, CLUSTER_VERSION))


async def drive(world: World, *tasks: asyncio.Task[Any]) -> None:
    """Run both the event loop and the simulated world until the tasks are done."""
    while not all(task.done() for task in tasks):
        for _ in range(10):
            await asyncio.sleep(0)
        world.run(1)
