"""Tests recovery after a majority of the disks is lost at a random moment.

Every entry that a survivor knew to be committed is kept, and in the end all replicas agree.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random

import pytest

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex, NodeId, StoreId
from raftmq.errors import RaftmqError
from raftmq.testing.sim.world.memory_store import MemoryStore
from tests.node.controller.nodes import Nodes, running

pytestmark = pytest.mark.extended

TIMEOUT_MS = 10_000


def produce_meanwhile(cluster: Nodes, count: int) -> None:
    """Produce records in the background. Some of them never arrive."""
    process, client = cluster.client()

    async def work() -> None:
        with suppress(RaftmqError):
            async with client, client.producer("orders") as producer:
                for number in range(count):
                    await producer.send(b"%d" % number)

    process.start_task(work())


def known_committed(cluster: Nodes, number: int, group: GroupId) -> tuple[LogIndex, bytes]:
    """Return a replica's applied index and the chain hash at that index."""
    replica = cluster.group(number, group)
    applied = replica.machine.applied_index
    return applied, replica.header(applied).chain


def repair(cluster: Nodes, number: int) -> None:
    node = cluster.nodes[number]
    node.disks += 1
    node.store = MemoryStore(node=NodeId(number), store_id=StoreId(900 + number))
    node.store.kill()
    node.boot()
    cluster.until(lambda: "repair-node" in cluster.process(number).waiting_for)
    leader = cluster.leader()
    operation = cluster.do(leader, cluster.node_core(leader).operations.repair_node(NodeId(number), TIMEOUT_MS))
    cluster.until(lambda: cluster.image(leader).operations[operation.id].is_over, 60)


@pytest.mark.parametrize(("seed", "count"), [(1, 3), (3, 5), (4, 5)])
def test_recovery_from_majority_loss_keeps_entries_committed_on_survivors(seed: int, count: int) -> None:
    rng = Random(seed)
    with running(nodes=count, seed=seed) as cluster:
        group = cluster.create_topic("orders", replicas=count).partitions[0].group
        cluster.leader(group)
        produce_meanwhile(cluster, 200)
        cluster.pass_time(rng.uniform(0.05, 0.4))
        cluster.cut_off(rng.randint(1, count))  # whoever it is falls behind
        cluster.pass_time(rng.uniform(0, 3))
        left = sorted(rng.sample(range(1, count + 1), count // 2))
        lost = [number for number in cluster.nodes if number not in left]
        for number in lost:
            cluster.stop(number)
        cluster.network.heal_all()
        cluster.pass_time(3)
        cluster.checker.mute()  # what only the lost ones had committed may be gone: that is what it looks for
        known = [(one, known_committed(cluster, number, one)) for number in left for one in (CONTROLLER_GROUP, group)]
        recovery = cluster.node_core(left[0]).recovery
        plan, _ = cluster.do(left[0], recovery.plan())
        assert {disk.node for disk in plan.given_up} == set(lost)
        cluster.do(left[0], recovery.execute_plan(plan.id))
        for one, (index, chain) in known:
            assert cluster.group(cluster.leader(one), one).header(index).chain == chain
        for number in lost:
            repair(cluster, number)
        for one in (CONTROLLER_GROUP, group):
            cluster.until(lambda one=one: len({cluster.group(n, one).end_chain_hash for n in cluster.nodes}) == 1)  # type: ignore[misc]
        cluster.until(lambda: len(cluster.node_core(cluster.leader()).replicas.in_sync(group)) == count)
