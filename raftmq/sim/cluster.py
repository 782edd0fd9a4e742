"""A whole cluster in one process, under virtual time: the world that everything else is put into.

    SimCluster(plan) ──> start() ──> run(...) until something holds ──> faults, clients, invariants as one likes

Nothing here waits for real time, and nothing depends on it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import lru_cache
from random import Random
from typing import Any, TypeVar

import structlog

from raftmq.client.client import Client
from raftmq.config import ClusterConfig
from raftmq.ids import GroupId, NodeId, ReplicaId, StoreId
from raftmq.ports import Channel, Frame
from raftmq.rpc.codec import decode_frame, encode_frame, parse_frame
from raftmq.sim.checker import Checker
from raftmq.sim.client import SimChannel, sim_client
from raftmq.sim.disk import SimDriver
from raftmq.sim.group_plan import rack_of
from raftmq.sim.network import Network
from raftmq.sim.node import CLIENT_PORT, PEER_PORT, NodeProcess, ObservedCore, SimNode
from raftmq.sim.plan import Plan
from raftmq.sim.process import Agenda, Process, SimClock, Trace

T = TypeVar("T")

FIRST_CLIENT = 1001


class Failure(Exception):
    """Something that must never happen has happened; the cause says what."""


class NotWell(AssertionError):
    """A healed cluster did not come back in time."""


class SimCluster:
    """See the module docstring. ``failed`` of the faults decides what follows a failed disk."""

    def __init__(self, plan: Plan, *, keep_trace: bool = False) -> None:
        self.plan = plan
        self.agenda = Agenda()
        self.trace = Trace(keep_trace)
        self.storage_failed: Callable[[SimNode], None] = lambda node: node.kill()
        self.nodes: dict[int, SimNode] = {}
        """By number, in that order."""
        self.clients: dict[int, Process] = {}
        self.checker = Checker(self.nodes, lambda: self.agenda.now)
        self.network = Network(self)
        self._rng = Random(f"cluster {plan.seed}")
        self.config = _config(plan, plan.nodes)
        self.machines: list[SimNode] = []
        """Those of ``nodes``, and those that have left."""
        for number in range(1, plan.nodes + 1):
            self._add(number, self.config)

    def _add(self, number: int, config: ClusterConfig) -> SimNode:
        plan, rng = self.plan, Random(f"node {number} {self.plan.seed}")
        rate = plan.clock_rates[number - 1] if number <= len(plan.clock_rates) else 1000
        node = SimNode(config.node(number), self, rng, StoreId(rng.getrandbits(62) + 1), rate)
        node.speed.sync = plan.sync
        self.nodes[number] = node
        self.machines.append(node)
        return node

    def add(self) -> SimNode:
        """One more machine, with a disk that is empty; it is not started. Its file names all nodes, those of the
        others are as they were."""
        number = len(self.machines) + 1
        return self._add(number, _config(self.plan, number))

    def retire(self, node: SimNode) -> None:
        """This machine is gone for good."""
        if node.process is not None:
            node.kill()
        del self.nodes[node.number]

    # -- running -----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        for number in self.nodes:
            self.agenda.after(self._rng.randint(0, 50_000), self.nodes[number].boot)

    def start_again(self, node: SimNode) -> None:
        """Unless somebody has, or its machine is gone."""
        if node.process is None and self.nodes.get(node.number) is node:
            node.boot()

    def run(self, micros: int, until: Callable[[], bool] | None = None) -> bool:
        """Let so much virtual time pass, or stop as soon as `until` holds. Whether it held."""
        with _quiet_logs():
            return self.agenda.run(self.agenda.now + micros, until or (lambda: False))

    def expect(self, micros: int, holds: Callable[[], bool], complaint: str) -> None:
        """Run until `holds` does. Raises NotWell after `micros` of virtual time."""
        if not self.run(micros, holds):
            raise NotWell(complaint)

    def expect_well(self, micros: int, unwell: Callable[[], str], complaint: str) -> None:
        """The same, until `unwell` has nothing to say. It is asked now and then: after every step that would cost more
        than the steps."""
        asked = -1

        def is_well() -> bool:
            nonlocal asked
            before, asked = asked, self.agenda.now // 20_000
            return asked != before and not unwell()

        if not self.run(micros, is_well):
            raise NotWell(f"{complaint}: {unwell()}")

    def client(self, name: str = "client") -> tuple[Process, Client]:
        process = self.client_process(name)
        return process, self.client_in(process, name)

    def client_process(self, name: str) -> Process:
        number = FIRST_CLIENT + len(self.clients)
        process = self.clients[number] = _ClientProcess(self, name, number)
        return process

    def client_in(self, process: Process, name: str) -> Client:
        """A client in a process that may have others."""
        rng = Random(f"retry {name} {process.number} {self.plan.seed}")
        return sim_client(self.network, process, self.nodes, rng)

    def channels(self) -> list[SimChannel]:
        """Return a channel to each node, for the client process that is running."""
        loop = asyncio.get_running_loop()
        process = next(process for process in self.clients.values() if process.loop is loop)
        return [SimChannel(self.network, process, NodeId(node)) for node in self.nodes]

    def spawn(self, process: Process, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in a process. Whatever it raises fails the run."""
        task = process.start_task(work)
        task.add_done_callback(lambda done: _report(process, done))
        return task

    def finish(self, process: Process, work: Coroutine[Any, Any, T], limit_s: float = 60.0) -> T:
        """Run until a coroutine in a process has ended; its result. For tests that drive a cluster step by step."""
        task = process.start_task(work)
        if not self.run(int(limit_s * 1_000_000), task.done):
            raise TimeoutError(f"not done within {limit_s} s of virtual time")
        return task.result()

    def close(self) -> None:
        """The run is over: end every coroutine that is left, of the dead too."""
        self.checker.mute()
        with _quiet_logs():
            for process in [*self.processes, *self.clients.values()]:
                process.kill()
                process.loop.close()

    @property
    def events(self) -> int:
        """Messages delivered, timers that fired, syncs and reads done."""
        timers = sum(process.loop.timers_run for process in [*self.processes, *self.clients.values()])
        return self.network.delivered + timers + sum(driver.syncs + driver.reads for driver in self.drivers)

    def digest(self) -> str:
        """16 hexadecimal digits over a run that is over: events, what was committed, what clients were answered."""
        for contents in (*self.checker.histories.ends(), *self.checker.oracle.outcomes()):
            self.trace.fold(contents)
        return self.trace.digest

    # -- looking -----------------------------------------------------------------------------------------------------

    @property
    def processes(self) -> list[NodeProcess]:
        """All that ever ran on a node."""
        return [process for node in self.machines for process in node.processes]

    @property
    def drivers(self) -> list[SimDriver]:
        """Of all these."""
        return [process.driver for process in self.processes if process.driver is not None]

    @property
    def assemblies(self) -> list[ObservedCore]:
        """Of the nodes that run and belong to a cluster."""
        return [node.assembly for node in self.nodes.values() if node.assembly is not None]

    def serving(self, group_id: int) -> list[SimNode]:
        """The nodes whose replicas serve as the group's leader; none that is stopped."""
        return [
            node
            for node in self.nodes.values()
            if node.process is not None
            and not node.process.is_paused
            and node.assembly is not None
            and (group := node.assembly.replicas.group(GroupId(group_id))) is not None
            and group.can_serve()
        ]

    # -- watching ----------------------------------------------------------------------------------------------------

    def turned(self, process: NodeProcess, groups: set[GroupId]) -> None:
        self.check_loop(process)  # first: what raised has left something half done
        self.checker.turned(process, groups)

    def failed(self, process: NodeProcess, error: BaseException) -> None:
        self.note(process.name, f"disk failed: {error}")
        self.agenda.after(0, self._end_failed, process)

    def _end_failed(self, process: NodeProcess) -> None:
        if process.is_alive:
            self.storage_failed(process.node)

    def starts_anew(self, process: NodeProcess) -> None:
        self.note(process.name, "starts anew: its disk was put back")
        self.agenda.after(0, self._start_anew, process)

    def _start_anew(self, process: NodeProcess) -> None:
        if process.is_alive:
            process.node.kill()
            process.node.store.kill()
            process.node.boot()

    def booted(self, process: NodeProcess) -> None:
        self.note(process.name, "boot" + (" SUSPECT" if process.node.store.identity.suspect else ""))
        self.checker.booted(process)

    def note(self, who: str, what: str) -> None:
        self.trace.note(self.agenda.now, who, what)

    def check_loop(self, process: Process) -> None:
        """A callback that raised is a bug of the process."""
        if process.loop.failures:
            raise Failure(f"{process.name} raised") from process.loop.failures[0]

    def arrives(self, source: NodeProcess, target: NodeProcess, channel: Channel, frame: Frame) -> Frame:
        """A frame reaches a node. What is to be delivered."""
        self.note(f"{source.name}>{target.number}", describe(channel, frame))
        if not self.plan.through_codec:
            return frame
        data = b"".join(piece.data for piece in encode_frame(frame))
        decoded = decode_frame(
            parse_frame(data),
            ReplicaId(source.info.node, source.info.store),
            ReplicaId(target.info.node, target.info.store),
        )
        # A disk that took another one's place gets messages for that one, too, for as long as the configuration has it.
        faults = [fault for fault in decoded.faults if not fault.startswith("message to")]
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
        self._cluster.check_loop(self)


def _report(process: Process, task: asyncio.Task[Any]) -> None:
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
        own: tuple[str, ...] = type(message).__dict__["__slots__"]
        fields = [f"{name}={_in_brief(value)}" for name in own if (value := getattr(message, name)) is not None]
        parts.append(f"g{addressed.group} {type(message).__name__} t{message.term} {' '.join(fields)}")
    parts += [f"g{notice.group} leader {notice.leader} t{notice.term} {notice.in_sync}" for notice in frame.notices]
    return "; ".join(parts)


def _in_brief(value: object) -> object:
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
        }
        for number in range(1, count + 1)
    ]
    return ClusterConfig.model_validate(
        {
            "cluster": "sim",
            "nodes": nodes,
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
def _quiet_logs() -> Iterator[None]:
    """Nodes log nothing here: thousands of them start and die."""
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    try:
        yield
    finally:
        structlog.configure(**before)
