"""Whole nodes under virtual time: the simulator's cluster without its faults and clients."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, StoreId
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.topics import CreateTopic
from raftmq.node.controller.controller import Controller
from raftmq.node.replica.replica import Replica
from raftmq.node.wiring import NodeCore
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.testing.sim.world.memory_store import MemoryStore
from raftmq.testing.sim.world.network import CutMode, NetworkConditions
from raftmq.testing.sim.world.node import NodeProcess

SECOND = 1_000_000
ELECTION_MS = 500


class Nodes(SimCluster):
    """A simulated cluster whose methods take times in seconds of virtual time."""

    def __init__(self, nodes: int = 3, seed: int = 1, processes: int = 1) -> None:
        super().__init__(
            Plan(
                seed=seed,
                nodes=nodes,
                replication_factor=min(3, nodes),
                heartbeat_ms=50,
                election_ms=ELECTION_MS,
                conditions=NetworkConditions(latency=(100, 500)),
                sync=(300, 1_000),
                processes=processes,
            )
        )

    def until(self, holds: Callable[[], bool], seconds: float = 30) -> None:
        assert self.run(int(seconds * SECOND), holds), self.describe()

    def pass_time(self, seconds: float) -> None:
        self.run(int(seconds * SECOND))

    def settle(self) -> None:
        """Run until every node that is up knows a controller that knows every node."""

        def settled() -> bool:
            return all(
                node.node_core is not None
                and len(self.image(number).nodes) == len(self.nodes)
                and self.at(number).controller() is not None
                for number, node in self.nodes.items()
                if node.process is not None
            )

        self.until(settled)

    # -- looking -------------------------------------------------------------------------------------------------------

    def up(self) -> list[int]:
        """Nodes that run and belong to a cluster."""
        return [number for number, node in self.nodes.items() if node.node_core is not None]

    def process(self, number: int) -> NodeProcess:
        process = self.nodes[number].process
        assert process is not None, f"node {number} is down"
        return process

    def node_core(self, number: int) -> NodeCore:
        node_core = self.process(number).node_core
        assert node_core is not None, f"node {number} is in no cluster"
        return node_core

    def at(self, number: int) -> Controller:
        return self.node_core(number).controller

    def image(self, number: int) -> MetadataImage:
        return self.at(number).image

    def group(self, number: int, group: int = CONTROLLER_GROUP) -> Replica:
        found = self.node_core(number).replicas.group(GroupId(group))
        assert found is not None, f"node {number} has no replica of group {group}"
        return found

    def leader(self, group: int = CONTROLLER_GROUP) -> int:
        """Run until exactly one node leads the group and serves, and return its number."""

        def serving() -> list[int]:
            return [
                number
                for number in self.up()
                if (found := self.node_core(number).replicas.group(GroupId(group))) is not None and found.can_serve()
            ]

        self.until(lambda: len(serving()) == 1)
        return serving()[0]

    def others(self, number: int) -> list[int]:
        return [other for other in self.nodes if other != number]

    # -- doing ---------------------------------------------------------------------------------------------------------

    def do[T](self, number: int, work: Coroutine[Any, Any, T], seconds: float = 60) -> T:
        """Run a coroutine on a node to its end."""
        return self.finish(self.process(number), work, seconds)

    def create_topic(self, name: str, partitions: int = 1, replicas: int = 3) -> TopicRecord:
        leader = self.leader()
        spec = CreateTopic(name, partitions=partitions, replication_factor=replicas)
        return self.do(leader, self.at(leader).create_topic(spec, 20_000))

    def cut_off(self, number: int) -> None:
        for other in self.others(number):
            self.network.cut(number, other, CutMode.DROP)
            self.network.cut(other, number, CutMode.DROP)

    def stop(self, number: int) -> None:
        """Kill the process, and cut the power: only what was synced stays."""
        self.nodes[number].kill()
        self.nodes[number].store.crash()

    def restart(self, number: int) -> None:
        self.stop(number)
        self.nodes[number].boot()

    def replace_disk(self, number: int, store: int) -> None:
        """The node comes back with an empty disk."""
        node = self.nodes[number]
        node.kill()
        node.store = MemoryStore(node=node.number, store_id=StoreId(store))
        node.store.kill()  # as every disk is before its node boots
        node.boot()


@contextmanager
def formed[NodesT: Nodes](cluster: NodesT) -> Iterator[NodesT]:
    """Start the cluster, and yield it once it has formed and its nodes have registered."""
    try:
        cluster.start()
        cluster.until(lambda: all(node.process is not None for node in cluster.nodes.values()))
        cluster.settle()
        yield cluster
    finally:
        cluster.close()


def running(nodes: int = 3, seed: int = 1, processes: int = 1) -> AbstractContextManager[Nodes]:
    """A cluster that has formed."""
    return formed(Nodes(nodes, seed, processes))
