"""The queue drivers that a node keeps for the partitions that it leads."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from raftmq.common.ids import NodeId
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.restore_gap import NEVER_RESTORED
from raftmq.errors import NotLeader
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.leader_lookup import LocalQueues
from raftmq.node.queues.request_types import ReceiveRequest
from raftmq.node.queues.settings import SettingsContext
from raftmq.node.scheduling.scheduler import Scheduler
from raftmq.settings import QueueSettings
from tests.support.replica.world import GROUP, World


async def test_node_discards_a_partitions_leader_side_queue_state_when_it_loses_leadership() -> None:
    world = World().create_group()
    leader = world.elect()
    replicas = world.nodes[NodeId(leader)].replicas
    log: Any = SimpleNamespace(restore_gap=NEVER_RESTORED, reader=None, scheduler=Scheduler(lambda: 0.0))
    host = LocalQueues(replicas, log, world.time, bytes, lambda _: SettingsContext(1, CLUSTER_VERSION))
    queues = host.driver(GROUP)
    assert host.drivers == {GROUP: queues}
    others = [node for node in world.nodes if node != leader]
    world.cut = {(NodeId(leader), node) for node in others} | {(node, NodeId(leader)) for node in others}
    assert world.run(20_000, lambda: world.group(leader).leadership is None)
    assert queues.is_closed
    assert host.drivers == {}


async def test_receive_fails_at_once_during_a_leadership_transfer() -> None:
    """Otherwise its operation would be proposed again in every iteration of the event loop."""
    world = World().create_group()
    leader = world.elect()
    replicas = world.nodes[NodeId(leader)].replicas
    log: Any = SimpleNamespace(restore_gap=NEVER_RESTORED, reader=None, scheduler=Scheduler(lambda: 0.0))
    queues = LocalQueues(replicas, log, world.time, bytes, lambda _: SettingsContext(1, CLUSTER_VERSION)).driver(GROUP)
    node = world.group(leader).node
    node.transfer_leadership(
        next(voter for voter in node.membership.voters_in_order if voter.node != leader), world.time.tick()
    )
    group = GroupCalls(queues, QueueGroupRecord(7, 1, "workers", QueueSettings()))  # it is not registered yet
    call = asyncio.create_task(group.receive(ReceiveRequest("a", 1, 1_000, 1_000, wait_ms=60_000)))
    for _ in range(10):
        await asyncio.sleep(0)
    assert isinstance(call.exception(), NotLeader)
