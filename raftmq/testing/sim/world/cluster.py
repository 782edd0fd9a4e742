"""Simulates a whole cluster in one process, under virtual time.

    SimCluster(plan) ──> start() ──> run(...) until something holds ──> faults, clients, invariants as needed

Nothing here waits for real time, and nothing depends on it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import lru_cache
from random import Random
from typing import Any

import structlog

from raftmq.client.client import Client
from raftmq.common.ids import GroupId, NodeId, ReplicaId, StoreId
from raftmq.common.process_layout import ID_STEP
from raftmq.config import ClusterConfig
from raftmq.node.io_interfaces import Channel, Frame
from raftmq.node.transport.codec import decode_frame, encode_frame, parse_frame
from raftmq.testing.sim.invariant_checker import Checker
from raftmq.testing.sim.scenarios.consumer_group_scenario import rack_of
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.client import SimChannel, sim_client
from raftmq.testing.sim.world.disk import SimDriver
from raftmq.testing.sim.world.network import Network
from raftmq.testing.sim.world.node import CLIENT_PORT, FRONT_END_PORTS, PEER_PORT, NodeProcess, ObservedCore, SimNode
from raftmq.testing.sim.world.object_store import SimObjectStore
from raftmq.testing.sim.world.process import EventQueue, Process, SimClock, Trace

FIRST_CLIENT = 1001


class Failure(Exception):
    """The simulation hit an unexpected error, which is the cause of this exception."""


class RecoveryTimeout(AssertionError):
    """A healed cluster did not recover in time."""


class SimCluster:
    """A simulated cluster with its nodes, network and virtual time. ``storage_failed`` handles a disk failure.

    Clusters that share an `agenda` run together, so one client process can use them all. Create them before it runs,
    or their wall clocks differ.
    """

    def __init__(self, plan: Plan, *, keep_trace: bool = False, agenda: EventQueue | None = None) -> None:
        self.plan = plan
        self.agenda = agenda or EventQueue()
        self.trace = Trace(keep_trace)
        self.storage_failed: Callable[[SimNode], None] = lambda node: node.kill()
        self.nodes: dict[int, SimNode] = {}
        """The current nodes, in order of their numbers."""
        self.clients: dict[int, Process] = {}
        self.checker = Checker(self.nodes, lambda: self.agenda.now)
        self.network = Network(self)
        self.bucket = SimObjectStore(Random(f"bucket {plan.seed}"), latency_s=0.005)
        self._rng = Random(f"cluster {plan.seed}")
        self.config = _config(plan, plan.nodes)
        self.machines: list[SimNode] = []
        """The current nodes and those that have left."""
        for number in self.config.process_ids:
            self._add_node(number, self.config)

    def _add_node(self, number: int, config: ClusterConfig) -> SimNode:
        plan = self.plan
        rng = Random(f"node {number} {self.plan.seed}")
        rate = plan.clock_rates[number - 1] if number <= len(plan.clock_rates) else 1000
        node = SimNode(config.node(number), self, rng, StoreId(rng.getrandbits(62) + 1), rate)
        node.speed.sync = plan.sync
        self.nodes[number] = node
        self.machines.append(node)
        return node

    def add(self) -> SimNode:
        """Add a machine with an empty disk, without starting it.

        Its configuration lists all nodes, and the others' are unchanged.
        """
        number = len(self.machines) + 1
        return self._add_node(number, _config(self.plan, number))

    def add_host_processes(self, host: int, processes: int) -> list[SimNode]:
        """Increase the number of broker processes on a stopped host, and return their nodes without starting them.

        Only that host's configuration changes.
        """
        before = self.nodes[host].config.cluster
        nodes = [node.model_copy(update={"processes": processes}) if node.id == host else node for node in before.nodes]
        config = before.model_copy(update={"nodes": tuple(nodes)})
        numbers = config.node(host).entry.process_ids
        for number in numbers:
            (self.nodes.get(number) or self._add_node(number, config)).config = config.node(number)
        return [self.nodes[number] for number in numbers]

    def retire(self, node: SimNode) -> None:
        """Remove a machine permanently."""
        if node.process is not None:
            node.kill()
        del self.nodes[node.number]

    # -- running -----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        for number in self.nodes:
            self.agenda.after(self._rng.randint(0, 50_000), self.nodes[number].boot)

    def restart_if_stopped(self, node: SimNode) -> None:
        """Restart a node, unless it is already running or its machine was retired."""
        if node.process is None and self.nodes.get(node.number) is node:
            node.boot()

    def run(self, micros: int, until: Callable[[], bool] | None = None) -> bool:
        """Advance virtual time by `micros`, or until `until` returns true. Returns whether it did."""
        with _silence_node_logs():
            return self.agenda.run(self.agenda.now + micros, until or (lambda: False))

    def skip_time(self, micros: int) -> None:
        """Advance every clock by `micros` at once, without simulating that time. Timers that are then due fire late."""
        for node in self.nodes.values():
            node.clock.jump(micros)
            if node.process is not None:
                node.process.reschedule_timer()
        for process in self.clients.values():
            process.clock.jump(micros)
            process.reschedule_timer()

    def expect(self, micros: int, holds: Callable[[], bool], complaint: str) -> None:
        """Run until `holds` returns true. Raises RecoveryTimeout after `micros` of virtual time."""
        if not self.run(micros, holds):
            raise RecoveryTimeout(complaint)

    def expect_well(self, micros: int, unwell: Callable[[], str], complaint: str) -> None:
        """Run until `unwell` reports no problem by returning "". Raises RecoveryTimeout if that takes too long.

        It is polled, because calling it after every step would cost more than the steps.
        """
        asked = -1

        def is_well() -> bool:
            nonlocal asked
            before = asked
            asked = self.agenda.now // 20_000
            return asked != before and not unwell()

        if not self.run(micros, is_well):
            raise RecoveryTimeout(f"{complaint}: {unwell()}")

    def client(self, name: str = "client") -> tuple[Process, Client]:
        process = self.client_process(name)
        return process, self.create_client_in_process(process, name)

    def client_process(self, name: str) -> Process:
        number = max(FIRST_CLIENT, max(self.nodes) + 1) + len(self.clients)
        process = self.clients[number] = _ClientProcess(self, name, number)
        return process

    def create_client_in_process(self, process: Process, name: str) -> Client:
        """Return a new client in a process that may already have others."""
        rng = Random(f"retry {name} {process.number} {self.plan.seed}")
        return sim_client(self.network, process, self.nodes, rng, receive_streams=self.plan.receive_streams)

    def channels(self) -> list[SimChannel]:
        """Return a channel to each node, for the client process that is running."""
        loop = asyncio.get_running_loop()
        process = next(process for process in self.clients.values() if process.loop is loop)
        return [SimChannel(self.network, process, NodeId(node)) for node in self.nodes]

    def spawn[T](self, process: Process, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in a process. Whatever it raises fails the run."""
        task = process.start_task(work)
        task.add_done_callback(lambda done: _record_task_failure(process, done))
        return task

    def finish[T](self, process: Process, work: Coroutine[Any, Any, T], limit_s: float = 60.0) -> T:
        """Run a coroutine in a process and return its result. This is for tests that drive a cluster step by step."""
        task = process.start_task(work)
        if not self.run(int(limit_s * 1_000_000), task.done):
            raise TimeoutError(f"the task did not finish within {limit_s} s of virtual time")
        return task.result()

    def close(self) -> None:
        """End all remaining coroutines after the run, including those of dead processes."""
        self.checker.mute()
        with _silence_node_logs():
            for process in [*self.processes, *self.clients.values()]:
                process.kill()
                process.loop.close()

    @property
    def events(self) -> int:
        """The number of delivered messages, fired timers, syncs and reads."""
        timers = sum(process.loop.timers_run for process in [*self.processes, *self.clients.values()])
        return self.network.delivered + timers + sum(driver.syncs + driver.reads for driver in self.storage_drivers)

    def digest(self) -> str:
        """Return a hash, in 16 hexadecimal digits, of a finished run's events, committed entries and client
        responses."""
        # The entries of AMQP and SQS clients contain random ids, on which no event depends.
        entries = () if self.plan.frozen_graphs else self.checker.histories.ends()
        for contents in (*entries, *self.checker.oracle.outcomes()):
            self.trace.add_to_hash(contents)
        return self.trace.digest

    # -- looking -----------------------------------------------------------------------------------------------------

    @property
    def processes(self) -> list[NodeProcess]:
        """All processes that ever ran on a node."""
        return [process for node in self.machines for process in node.processes]

    @property
    def storage_drivers(self) -> list[SimDriver]:
        """The storage drivers of all node processes that ever ran."""
        return [process.driver for process in self.processes if process.driver is not None]

    @property
    def node_cores(self) -> list[ObservedCore]:
        """The broker instances (``NodeCore``) of the running nodes that have joined a cluster."""
        return [node.node_core for node in self.nodes.values() if node.node_core is not None]

    def serving_leaders(self, group_id: int) -> list[SimNode]:
        """Return the nodes that currently serve as the Raft group's leader, except paused ones."""
        return [
            node
            for node in self.nodes.values()
            if node.process is not None
            and not node.process.is_paused
            and node.node_core is not None
            and (group := node.node_core.replicas.group(GroupId(group_id))) is not None
            and group.can_serve()
        ]

    # -- watching ----------------------------------------------------------------------------------------------------

    def on_turn(self, process: NodeProcess, groups: set[GroupId]) -> None:
        self.raise_callback_failures(process)  # check this first, because an exception leaves inconsistent state
        self.checker.on_turn(process, groups)

    def on_disk_failure(self, process: NodeProcess, error: BaseException) -> None:
        self.trace_event(process.name, f"disk failed: {error}")
        self.agenda.after(0, self._handle_storage_failure, process)

    def _handle_storage_failure(self, process: NodeProcess) -> None:
        if process.is_alive:
            self.storage_failed(process.node)

    def on_restart(self, process: NodeProcess) -> None:
        self.trace_event(process.name, "starts again: its disk was put back")
        self.agenda.after(0, self._restart_process, process)

    def _restart_process(self, process: NodeProcess) -> None:
        if process.is_alive:
            process.node.kill()
            process.node.store.kill()
            process.node.boot()

    def on_boot(self, process: NodeProcess) -> None:
        self.trace_event(process.name, "boot" + (" SUSPECT" if process.node.store.identity.suspect else ""))
        self.checker.on_boot(process)

    def trace_event(self, who: str, what: str) -> None:
        self.trace.record_event(self.agenda.now, who, what)

    def raise_callback_failures(self, process: Process) -> None:
        """Raise Failure if a callback of the process has raised an exception, which is always a bug."""
        if process.loop.failures:
            raise Failure(
                f"a callback in the simulated process {process.name} raised an exception"
            ) from process.loop.failures[0]

    def trace_arrival(self, source: NodeProcess, target: NodeProcess, channel: Channel, frame: Frame) -> Frame:
        """Add an arriving peer message to the event trace and return it, serialized and parsed again if the scenario
        asks for that."""
        self.trace_event(f"{source.name}>{target.number}", describe(channel, frame))
        if not self.plan.through_codec:
            return frame
        data = b"".join(piece.data for piece in encode_frame(frame))
        decoded = decode_frame(
            parse_frame(data),
            ReplicaId(source.info.node, source.info.store),
            ReplicaId(target.info.node, target.info.store),
        )
        # A replacement disk also gets messages for its predecessor, while that is still in the Raft configuration.
        faults = [fault for fault in decoded.faults if not fault.startswith("the message is for")]
        assert not faults, faults
        return decoded.frame

    def describe(self) -> str:
        cuts = ", ".join(f"{a}->{b} {how.value}" for (a, b), how in self.network.cuts.items()) or "none"
        return "\n".join([*(node.describe() for node in self.nodes.values()), f"links cut: {cuts}"])


class _ClientProcess(Process):
    def __init__(self, cluster: SimCluster, name: str, number: int) -> None:
        rng = Random(f"client {number} {cluster.plan.seed}")
        super().__init__(cluster.agenda, name, SimClock(cluster.agenda, rng.randint(1, 10**9)), rng)
        self.number = number
        self._cluster = cluster

    def after_turn(self) -> None:
        self._cluster.raise_callback_failures(self)


def _record_task_failure(process: Process, task: asyncio.Task[Any]) -> None:
    error = None if task.cancelled() else task.exception()
    if error is not None:
        process.loop.failures.append(error)


def describe(channel: Channel, frame: Frame) -> str:
    parts = [channel.name.lower()]
    if frame.heartbeat is not None:
        parts.append(f"beat {frame.heartbeat.sequence}/{frame.heartbeat.led_version}")
    if frame.heartbeat_ack is not None:
        parts.append(f"ack {frame.heartbeat_ack.sequence}/{frame.heartbeat_ack.led_version}")
    for addressed in frame.messages:
        message = addressed.message
        slots: tuple[str, ...] = type(message).__dict__["__slots__"]
        fields = [
            f"{name}={_summarize_value(value)}" for name in slots if (value := getattr(message, name)) is not None
        ]
        parts.append(f"g{addressed.group} {type(message).__name__} t{message.term} {' '.join(fields)}")
    parts += [f"g{notice.group} leader {notice.leader} t{notice.term} {notice.in_sync}" for notice in frame.notices]
    return "; ".join(parts)


def _summarize_value(value: object) -> object:
    if type(value) is ReplicaId:
        return _name(value)
    return len(value) if isinstance(value, tuple) else value


@lru_cache(maxsize=1_000)
def _name(replica: ReplicaId) -> str:
    return str(replica)


def _config(plan: Plan, count: int) -> ClusterConfig:
    nodes = [
        {
            "id": number,
            "host": "127.0.0.1",
            "client_port": CLIENT_PORT + number,
            "peer_port": PEER_PORT + number,
            "http_port": 30_000 + number,
            "data": f"n{number}",
            "rack": rack_of(plan, number),
            "processes": plan.processes,
            "port_step": ID_STEP,
        }
        | {name: first + number for name, first in FRONT_END_PORTS.items() if plan.front_ends}
        for number in range(1, count + 1)
    ]
    return ClusterConfig.model_validate(
        {
            "cluster": "sim",
            "nodes": nodes,
            "tiered_storage": plan.tiered_storage(),
            "defaults": {"replication_factor": min(3, plan.nodes)},
            "timeouts": {
                "heartbeat_interval_ms": plan.heartbeat_ms,
                "election_timeout_ms": plan.election_ms,
                "replica_lag_max_ms": 2 * plan.election_ms,
                "session_timeout_ms": 6 * plan.election_ms,
            },
            "limits": {
                "tail_cache_bytes": plan.tail_bytes,
                "snapshot_bytes_per_s": plan.retention.bytes_per_s,
            },
        }
    )


@contextmanager
def _silence_node_logs() -> Iterator[None]:
    """Silence the logs of nodes, because thousands of them start and die."""
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    try:
        yield
    finally:
        structlog.configure(**before)
