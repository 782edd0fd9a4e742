"""A simulated cluster for application tests, which use the real client under virtual time.

    def test_every_order_is_counted_once():
        with Cluster(seed=7) as cluster:
            cluster.create_topic("orders")
            counting = cluster.spawn(count_orders(cluster.client()))
            cluster.run(place_orders(cluster.client(), 10))
            cluster.isolate(cluster.leader("orders"))
            ...
            assert cluster.wait(counting) == 10

An election takes a second of virtual time and a millisecond of real time. A seed always gives the same run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Self

from raftmq.client.client import Client
from raftmq.common.ids import CONTROLLER_GROUP, GroupId
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.testing.sim.world.network import CutMode

ELECTION_MS = 1_000
FORM_S = 60.0


class Cluster:
    """A simulated cluster of `nodes` nodes.

    The simulator's invariants on replicas and their messages are checked while it runs. Those that need a recorded
    client history or a final read are not.

    Coroutines run on the simulated event loop, where ``asyncio.sleep``, timeouts and tasks work in virtual time. They
    must not use threads, sockets or the real clock. Methods raise TimeoutError after `limit_s` virtual seconds.
    """

    def __init__(self, nodes: int = 3, seed: int = 0) -> None:
        self._cluster = SimCluster(Plan(seed, nodes, min(3, nodes), heartbeat_ms=100, election_ms=ELECTION_MS))
        self._client_process = self._cluster.client_process("user")
        self._client_count = 0

    def __enter__(self) -> Self:
        self._cluster.start()
        if not self._cluster.run(int(FORM_S * 1_000_000), self._is_formed):
            raise TimeoutError(f"the simulated cluster did not form within {FORM_S:g} s of virtual time")
        return self

    def __exit__(
        self, _type: type[BaseException] | None, _error: BaseException | None, _traceback: TracebackType | None
    ) -> None:
        self._cluster.close()

    def _is_formed(self) -> bool:
        count = len(self._cluster.nodes)
        assemblies = self._cluster.node_cores
        return len(assemblies) == count and all(
            len(node_core.controller.image.nodes) == count for node_core in assemblies
        )

    # -- your code ---------------------------------------------------------------------------------------------------

    def client(self) -> Client:
        """Return a client that knows every node. Use it in an ``async with`` block of your coroutine."""
        self._client_count += 1
        return self._cluster.create_client_in_process(self._client_process, f"user {self._client_count}")

    def run[T](self, work: Coroutine[Any, Any, T], limit_s: float = 60.0) -> T:
        """Run a coroutine to completion and return its result."""
        return self.wait(self.spawn(work), limit_s)

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a coroutine, which runs whenever virtual time advances."""
        return self._client_process.start_task(work)

    def wait[T](self, task: asyncio.Task[T], limit_s: float = 60.0) -> T:
        """Advance time until the task is done, and return its result."""
        if not self._cluster.run(int(limit_s * 1_000_000), task.done):
            raise TimeoutError(f"the task did not finish within {limit_s} s of virtual time")
        return task.result()

    def pass_time(self, seconds: float) -> None:
        self._cluster.run(int(seconds * 1_000_000))

    def until(self, holds: Callable[[], bool], limit_s: float = 60.0) -> None:
        """Advance time until `holds` returns true."""
        if not self._cluster.run(int(limit_s * 1_000_000), holds):
            raise TimeoutError(f"the condition did not become true within {limit_s} s of virtual time")

    @property
    def now(self) -> float:
        """The virtual seconds since the cluster started."""
        return self._cluster.agenda.now / 1_000_000

    def create_topic(self, name: str, partitions: int = 1) -> None:
        async def create(client: Client) -> None:
            async with client:
                await client.admin.create_topic(name, partitions=partitions)

        self.run(create(self.client()))

    # -- what happens to it ------------------------------------------------------------------------------------------

    def leader(self, topic: str = "", partition: int = 0) -> int:
        """Wait for a leader of the partition, or of the controller if no topic is given, and return its node id."""
        leaders: list[int] = []

        def has_one_leader() -> bool:
            leaders[:] = [
                number for number in self._cluster.nodes if self._is_partition_leader(number, topic, partition)
            ]
            return len(leaders) == 1

        self.until(has_one_leader)
        return leaders[0]

    def _is_partition_leader(self, number: int, topic: str, partition: int) -> bool:
        process = self._cluster.nodes[number].process
        if process is None or process.node_core is None or process.is_paused:
            return False
        group = CONTROLLER_GROUP
        if topic:
            record = process.node_core.controller.image.topics.get(topic)
            if record is None:
                return False
            group = GroupId(record.partitions[partition].group)
        replica = process.node_core.replicas.group(group)
        return replica is not None and replica.can_serve()

    def isolate(self, node: int) -> None:
        """Cut a node off from the other nodes, until ``heal``. Clients still reach it."""
        for other in self._cluster.nodes:
            if other != node:
                self.cut(node, other)
                self.cut(other, node)

    def cut(self, source: int, target: int) -> None:
        """Cut one link, one way."""
        self._cluster.network.cut(source, target, CutMode.DROP)

    def heal(self) -> None:
        """Restore every link."""
        self._cluster.network.heal_all()

    def kill(self, node: int) -> None:
        """Kill a node as SIGKILL would. Data that was not synced is lost."""
        self._cluster.nodes[node].kill()
        self._cluster.nodes[node].store.crash()

    def restart(self, node: int) -> None:
        """Start a node that was killed."""
        self._cluster.nodes[node].boot()

    def pause(self, node: int) -> None:
        """Pause a node as SIGSTOP would, until ``resume`` is called."""
        process = self._cluster.nodes[node].process
        assert process is not None, f"node {node} is not running"
        process.pause()
        self._cluster.network.on_process_paused(process)

    def resume(self, node: int) -> None:
        """Resume a paused node as SIGCONT would."""
        process = self._cluster.nodes[node].process
        assert process is not None, f"node {node} is not running"
        process.resume()
