"""Tests that a failure of one Raft group, or of the controller, does not affect the other groups."""

from __future__ import annotations

import pytest

from raftmq.client import Client
from raftmq.common.ids import CONTROLLER_GROUP
from raftmq.testing.sim import Cluster
from raftmq.testing.sim.world.cluster import SimCluster

pytestmark = pytest.mark.extended

SLOW_SYNC_MICROS = 1_000_000
"""As long as an election timeout."""


async def place_orders(client: Client, partitions: int, count: int = 1) -> None:
    async with client, client.producer("orders") as producer:
        for number in range(count * partitions):
            await producer.send(b"order %d" % number, partition=number % partitions)


def terms(cluster: SimCluster, leader: int) -> dict[int, int]:
    """Return the term of each group that a node leads."""
    node_core = cluster.nodes[leader].node_core
    assert node_core is not None
    return {number: group.node.term for number, group in node_core.replicas.groups.items() if group.can_serve()}


def test_partitions_accept_writes_while_the_controller_has_no_quorum() -> None:
    """The controller decides where partitions are, not who leads them."""
    with Cluster(nodes=5, seed=3) as cluster:
        cluster.create_topic("orders")
        simulated = cluster._cluster
        image = simulated.nodes[1].node_core.controller.image  # type: ignore[union-attr]
        (partition,) = image.topics["orders"].partitions
        held_by = [int(replica.node) for replica in partition.replicas]
        cluster.pass_time(2)  # every node has ids for new producers in stock
        for node in [*(node for node in simulated.nodes if node not in held_by), held_by[-1]]:
            cluster.kill(node)
        cluster.pass_time(5)
        assert not any(cluster._is_partition_leader(node, "", 0) for node in simulated.nodes), (
            "two of its five voters are left"
        )
        cluster.run(place_orders(cluster.client(), partitions=1, count=3))


def test_slow_disk_on_one_node_causes_no_election() -> None:
    """Even the slow node keeps its leaderships, because heartbeats do not wait for the disk."""
    with Cluster(seed=5) as cluster:
        cluster.create_topic("orders", partitions=6)
        simulated = cluster._cluster
        cluster.pass_time(10)
        before = {node: terms(simulated, node) for node in simulated.nodes}
        simulated.nodes[2].speed.sync = (SLOW_SYNC_MICROS, SLOW_SYNC_MICROS)
        placing = cluster.spawn(place_orders(cluster.client(), partitions=6, count=3))
        cluster.pass_time(30)
        assert placing.done()
        assert {node: terms(simulated, node) for node in simulated.nodes} == before


@pytest.mark.parametrize("partitions", [60, pytest.param(1_000, marks=(pytest.mark.slow, pytest.mark.timeout(0)))])
def test_node_failure_causes_elections_only_in_raft_groups_it_led_and_few_need_a_second_round(partitions: int) -> None:
    with Cluster(seed=9) as cluster:
        cluster.create_topic("orders", partitions=partitions)
        simulated = cluster._cluster
        cluster.pass_time(20)
        before = {group: term for node in simulated.nodes for group, term in terms(simulated, node).items()}
        assert len(before) > partitions
        victim = 1 if cluster.leader() != 1 else 2
        lost = terms(simulated, victim)
        assert len(lost) >= partitions // 4
        cluster.kill(victim)
        left = [node for node in simulated.nodes if node != victim]
        cluster.until(lambda: sum(len(terms(simulated, node)) for node in left) == len(before), limit_s=15)
        after = {group: term for node in left for group, term in terms(simulated, node).items()}
        risen = {group: after[group] - before[group] for group in before}
        assert CONTROLLER_GROUP in risen
        assert {group for group, rise in risen.items() if rise} == lost.keys(), "nobody else was disturbed"
        assert sum(risen.values()) <= 2 * len(lost), "and few had to vote more than once"
