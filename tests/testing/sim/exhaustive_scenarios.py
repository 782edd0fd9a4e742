"""Checks small scenarios exhaustively, such as every combination of cut links or every crash point.

They cover every combination of broken links between three nodes, every point at which a node can crash during a short
workload or a snapshot installation, and every turn of a replica move at which a node can die or the move can be
cancelled.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count, islice, product

from raftmq.client.types import Acks
from raftmq.common.ids import CONTROLLER_GROUP, GroupId
from raftmq.errors import RaftmqError
from raftmq.node.controller.reassignment_driver import Operations
from raftmq.testing.sim.scenarios.retention_scenario import RetentionPlan
from raftmq.testing.sim.scenarios.scenario_generator import Plan, ScheduledFault
from raftmq.testing.sim.simulation import Result, Simulation, finish
from raftmq.testing.sim.workloads.workload import ProducerPlan
from raftmq.testing.sim.world.network import CutMode
from raftmq.testing.sim.world.node import NodeProcess, SimNode

PAIRS = tuple((a, b) for a in (1, 2, 3) for b in (1, 2, 3) if a != b)
ELECTION_MS = 200
TIMEOUT_MS = 5_000
Happens = Callable[[Simulation, SimNode], None]


def small_plan(seed: int) -> Plan:
    """Return a simulation scenario with three nodes, one partition, one producer and no faults."""
    producer = ProducerPlan(
        topic="t0",
        partitions=1,
        acks=Acks.ALL,
        idempotent=True,
        in_flight=3,
        pause_ms=20.0,
        burst=3,
        delivery_ms=2_000,
        request_ms=400,
    )
    return Plan(
        seed=seed,
        nodes=3,
        topics={"t0": 1},
        replication_factor=3,
        heartbeat_ms=20,
        election_ms=ELECTION_MS,
        safety=4 * ELECTION_MS * 1000,
        producers=[producer],
        consumers=1,
    )


def link_graphs(seed: int = 0, how: CutMode = CutMode.DROP, every: int = 1) -> Iterator[tuple[str, Result]]:
    """Run one simulation for each of the 64 combinations of cut links between three nodes, or for every `every`-th one.

    The links stay cut for the whole fault injection phase.
    """
    for cuts in islice(product((False, True), repeat=len(PAIRS)), 0, None, every):
        pairs = [pair for pair, is_cut in zip(PAIRS, cuts, strict=True) if is_cut]
        simulation = Simulation(small_plan(seed))
        simulation.began = lambda pairs=pairs, simulation=simulation: [  # type: ignore[misc]
            simulation.cluster.network.cut(a, b, how) for a, b in pairs
        ]
        yield " ".join(f"{a}>{b}" for a, b in pairs) or "none", finish(simulation)


def crash_points(node: int, power: bool, seed: int = 0, every: int = 1) -> Iterator[tuple[str, Result]]:
    """Test every crash point of a short workload: run it repeatedly, and crash and restart `node` one event loop
    iteration later each time (or `every` iterations later).

    With `power`, the crash also loses unsynced data.
    """
    plan = replace(small_plan(seed), safety=ELECTION_MS * 1000)
    return _points(plan, node, die if power else kill, every)


def install_points(
    node: int, power: bool, seed: int = 0, every: int = 1, first: int = 0
) -> Iterator[tuple[str, Result]]:
    """Test every crash point of a snapshot installation: while node 3 catches up, crash `node` one event loop iteration
    later in each run (or `every` iterations later), starting at iteration `first`.

    Node 3 is offline until the others have deleted the entries that it lacks. The crash points lie between its return
    and the moment at which its log starts where theirs do. One of the other nodes sends the snapshot, and both keep
    deleting old entries.
    """
    down = ScheduledFault(50_000, "isolate", int(2.5 * ELECTION_MS * 1000), (2, 0, 0))
    plan = replace(
        small_plan(seed),
        safety=8 * ELECTION_MS * 1000,
        steps=[down],
        retention=RetentionPlan(size_bytes=200, trim_ms=20, part_bytes=1, bytes_per_s=4_000),
    )
    return _points(plan, node, die if power else kill, every, _is_returning, first=first)


def _is_returning(simulation: Simulation) -> bool:
    """Return whether node 3 is reachable again and lacks log entries that the other nodes have already deleted."""
    cluster = simulation.cluster
    groups = [
        group
        for node_core in cluster.node_cores
        for number, group in node_core.replicas.groups.items()
        if number != CONTROLLER_GROUP
    ]
    if cluster.network.cuts or not len(cluster.node_cores) == len(groups) == len(cluster.nodes):
        return False
    return groups[-1].node.last_index + 1 < max(replica.row.raft_start for replica in groups[:-1])


def moves(happens: Happens, node: int, seed: int = 0, every: int = 1, first: int = 0) -> Iterator[tuple[str, Result]]:
    """Test every point of a replica move: move a replica of partition 0 repeatedly, and inject an event one event loop
    iteration of `node` later each time (or `every` iterations later), starting at iteration `first`.

    Each run calls `happens` at its turn.
    """
    plan = replace(small_plan(seed), nodes=4, safety=10 * ELECTION_MS * 1000)

    def is_moving(simulation: Simulation) -> bool:
        node_core = simulation.cluster.nodes[node].node_core
        return node_core is not None and bool(node_core.controller.image.running_operations())

    return _points(plan, node, happens, every, is_moving, _move, first=first)


def _move(simulation: Simulation) -> None:
    leading = simulation.cluster.serving_leaders(CONTROLLER_GROUP)[0]
    image = leading.core.controller.image
    held = [replica.node for replica in image.topics["t0"].partitions[0].replicas]
    (free,) = set(image.nodes) - set(held)
    _operate(simulation, lambda operations: operations.move_replica("t0", 0, held[0], free, TIMEOUT_MS))


# -- what happens ------------------------------------------------------------------------------------------------------


def die(simulation: Simulation, node: SimNode) -> None:
    """Cut the node's power, and restart it a moment later."""
    if node.process is not None:
        node.kill()
        node.store.crash()
        simulation.cluster.agenda.after(100_000, simulation.cluster.restart_if_stopped, node)


def kill(simulation: Simulation, node: SimNode) -> None:
    """Kill the node's process, and restart it a moment later."""
    if node.process is not None:
        node.kill()
        node.store.kill()
        simulation.cluster.agenda.after(100_000, simulation.cluster.restart_if_stopped, node)


def cancel(simulation: Simulation, _node: SimNode) -> None:
    """Cancel the replica move as an operator would, unless it has finished."""
    _operate(simulation, lambda operations: operations.cancel(1, TIMEOUT_MS))


def _operate(simulation: Simulation, work: Callable[[Operations], Awaitable[object]]) -> None:
    """Send a request to the controller's leader, if there is one. It may reject the request or be deposed."""

    async def quietly(operations: Operations) -> None:
        with suppress(RaftmqError):
            await work(operations)

    for leading in simulation.cluster.serving_leaders(CONTROLLER_GROUP):
        if leading.process is not None:
            simulation.cluster.spawn(leading.process, quietly(leading.core.operations))


# -- at every turn -----------------------------------------------------------------------------------------------------


def _points(
    plan: Plan,
    node: int,
    happens: Happens,
    every: int,
    counts: Callable[[Simulation], bool] = lambda simulation: True,
    begin: Callable[[Simulation], None] = lambda simulation: None,
    first: int = 0,
) -> Iterator[tuple[str, Result]]:
    """Run `plan` repeatedly, calling `happens` one event loop iteration of `node` later each time (or `every`
    iterations later). Yields a description and the result of each run.

    Only iterations in the fault injection phase for which `counts` is true are used.

    ``begin`` is called at the start of that phase.
    """
    for at in count(first, every):
        point = _Point(Simulation(plan), node, at, happens, counts)
        point.simulation.began = partial(point.arm, begin)
        result = finish(point.simulation)
        if not point.has_happened:
            return
        yield f"{happens.__name__} at turn {at} of node {node}", result


class _Point:
    """Injects an event, such as a crash, after a given number of a node's eligible event loop iterations."""

    def __init__(
        self, simulation: Simulation, node: int, left: int, happens: Happens, counts: Callable[[Simulation], bool]
    ) -> None:
        self.has_happened = False
        self.simulation = simulation
        self._node = simulation.cluster.nodes[node]
        self._left = left
        self._happens = happens
        self._counts = counts

    def arm(self, begin: Callable[[Simulation], None]) -> None:
        """Count the node's event loop iterations during the fault injection phase, and inject the event at the chosen
        one.
        """
        simulation = self.simulation
        checker = self.simulation.cluster.checker
        turned = checker.on_turn
        begin(simulation)

        def counting(process: NodeProcess, groups: set[GroupId]) -> None:
            turned(process, groups)
            if process is not self._node.process or self.has_happened or simulation.phase != "safety":
                return
            self._left -= self._counts(simulation)
            if self._left < 0:
                self.has_happened = True
                # Inject the event right after the current turn, and not in the middle of it.
                simulation.cluster.agenda.after(0, self._happens, simulation, self._node)

        checker.on_turn = counting  # type: ignore[method-assign]
