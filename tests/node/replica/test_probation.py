"""A node that keeps falling behind stays out of the in-sync replicas, in simulated time with the default timeouts."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from raftmq.cli.commands.operations.cluster import take_snapshot
from raftmq.errors import PreconditionFailed
from raftmq.health.assessment import findings
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.network import CutMode
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

SECOND = 1_000_000


class Orders:
    """A topic of which node 1 leads three partitions. Node 3 is the one that misbehaves."""

    def __init__(self, cluster: FrontEndCluster) -> None:
        self.sim = cluster.sim
        self.run = cluster.run
        self.client = self.run(cluster.grpc().__aenter__())
        topic = self.run(self.client.admin.create_topic("orders", partitions=9))
        self.partitions = [one.partition for one in topic.partitions if one.replicas[0] == 1]
        self.producer = self.run(self.client.producer("orders").__aenter__())
        self.sim.run(3 * SECOND)
        self.leader = self.sim.nodes[1].core
        self.groups = [self.leader.controller.image.topics["orders"].partitions[n].group for n in self.partitions]

    def write(self, lane: int = 0) -> float:
        """Return the seconds that a write with acks ALL takes."""

        async def send() -> float:
            began = asyncio.get_running_loop().time()
            await self.producer.send(b"x", partition=self.partitions[lane])
            return asyncio.get_running_loop().time() - began

        return self.run(send())

    def cut(self) -> None:
        for other in (1, 2):
            self.sim.network.cut(3, other, CutMode.DROP)
            self.sim.network.cut(other, 3, CutMode.DROP)

    def flap(self, times: int) -> list[bool]:
        """Cut node 3 off several times, and return whether a write stalled each time."""
        stalls = []
        for _ in range(times):
            self.cut()
            took_s = self.write()
            stalls.append(took_s > 1)
            self.sim.run(int((3 - took_s) * SECOND))
            self.sim.network.heal_all()
            self.sim.run(5 * SECOND)
        return stalls

    def starve(self, *nodes: int) -> None:
        for _ in range(30):
            for node in nodes:
                self.sim.nodes[node].process.pause()
            self.sim.run(SECOND * 6 // 10)
            for node in nodes:
                self.sim.nodes[node].process.resume()
            self.sim.run(SECOND // 20)

    def in_sync(self) -> set[tuple[int, ...]]:
        return {self.leader.replicas.in_sync(group) for group in self.groups}


@pytest.fixture
def orders() -> Iterator[Orders]:
    with front_end_cluster(plan=Plan(1, 3, 3, heartbeat_ms=100, election_ms=1_000)) as cluster:
        yield Orders(cluster)


def test_flapping_follower_stalls_writes_only_twice_and_returns_when_it_is_steady(orders: Orders) -> None:
    assert orders.flap(8) == [True] * 2 + [False] * 6
    assert orders.in_sync() == {(1, 2)}
    orders.sim.run(30 * SECOND)
    assert orders.in_sync() == {(1, 2, 3)}


def test_status_names_the_node_on_probation(orders: Orders) -> None:
    orders.flap(2)
    found = findings(orders.run(take_snapshot(orders.client)))
    assert [finding.nodes for finding in found if finding.kind == "probation"] == [(3,)]


def test_one_outage_stalls_only_the_first_partition_and_causes_no_probation(orders: Orders) -> None:
    orders.cut()
    for lane in range(3):
        assert (orders.write(lane) > 1) == (lane == 0)
        orders.sim.run(3 * SECOND)
    orders.sim.network.heal_all()
    orders.sim.run(5 * SECOND)
    assert orders.in_sync() == {(1, 2, 3)}


def test_outages_that_are_far_apart_cause_no_probation(orders: Orders) -> None:
    orders.flap(1)
    orders.sim.run(60 * SECOND)
    orders.flap(1)
    assert orders.in_sync() == {(1, 2, 3)}


def test_starved_node_is_put_on_probation(orders: Orders) -> None:
    orders.starve(3)
    assert orders.in_sync() == {(1, 2)}


def test_nodes_that_are_equally_starved_stay_in_sync(orders: Orders) -> None:
    orders.starve(1, 2, 3)
    assert not any(core.replicas.probation.nodes for core in orders.sim.node_cores)


def test_node_on_probation_is_admitted_when_another_node_dies(orders: Orders) -> None:
    orders.flap(2)
    orders.sim.nodes[2].kill()
    assert orders.write() < 1
    assert orders.in_sync() == {(1, 3)}
    assert orders.leader.replicas.transfer(orders.groups[0], None) == 3


def test_node_on_probation_is_admitted_when_an_idle_topic_begins_to_need_it(orders: Orders) -> None:
    orders.flap(2)
    orders.run(orders.client.admin.alter_topic("orders", min_in_sync_replicas=3))
    orders.sim.run(SECOND)
    assert orders.in_sync() == {(1, 2, 3)}
    with pytest.raises(PreconditionFailed):
        orders.leader.replicas.transfer(orders.groups[0], 3)


def test_restart_ends_probation_and_excuses_the_node_while_it_catches_up(orders: Orders) -> None:
    orders.flap(2)
    orders.sim.nodes[3].kill()
    orders.sim.nodes[3].store.kill()
    orders.sim.nodes[3].boot()
    orders.sim.run(3 * SECOND)
    assert orders.in_sync() == {(1, 2, 3)}
    orders.flap(2)
    assert orders.in_sync() == {(1, 2, 3)}
