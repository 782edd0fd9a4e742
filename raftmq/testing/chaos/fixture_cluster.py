"""A cluster of real nodes whose faults a test injects one by one. The pytest fixture ``raftmq_cluster`` yields it."""

from __future__ import annotations

import sys
from contextlib import AsyncExitStack
from os import PathLike
from pathlib import Path
from typing import Any, Self

from rich.console import Console

from raftmq.client.blocking.loop_thread import LoopThread
from raftmq.definitions_file import load_definitions
from raftmq.errors import RaftmqError
from raftmq.testing.chaos import faults, proxies
from raftmq.testing.chaos.cluster_reset import delete_what_applications_create, describe_contents
from raftmq.testing.chaos.cluster_setup import START_SECONDS, Settings, start_cluster
from raftmq.testing.chaos.experiment import Experiment
from raftmq.testing.chaos.fault_schema import Cut, FaultPlan, Kill, Pause
from raftmq.testing.chaos.fault_targets import Capabilities, NotAsPlanned, RunContext
from raftmq.testing.chaos.faults.base import Fault, InNodeFault
from raftmq.testing.chaos.faults.peer_messages import SilenceFault
from raftmq.testing.chaos.live_view import ProgressView
from raftmq.testing.chaos.topology import ProcessesFactory
from raftmq.testing.chaos.verdict import HISTORY_FILE
from raftmq.testing.history.jsonl_recorder import Recorder

_EXPERIMENT = Experiment(name="pytest", shows="", faults=(Cut(fault="cut", at=0),))
"""A placeholder experiment. Its `cut` fault makes the nodes start with the message layer if there is no
toxiproxy-server."""


class ScriptedCluster:
    """Three nodes that serve all protocols, as a context manager.

    All methods block, and work in both synchronous and asynchronous tests. A fault that cannot be shown to have taken
    effect raises NotAsPlanned. The nodes' logs are in `folder`.
    """

    _run_context: RunContext

    def __init__(self, folder: Path, launch: ProcessesFactory) -> None:
        if problem := proxies.why_misconfigured():
            raise ValueError(problem)
        self.folder = folder
        self._settings = Settings(folder, 0, sys.executable, launch, for_applications=True)
        self._exit_stack = AsyncExitStack()
        self._active_faults: list[Fault[Any]] = []
        self._has_had_faults = False
        self._initial_contents: object = None

    def __enter__(self) -> Self:
        self._thread = LoopThread()
        try:
            self._thread.run(self._start())
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._thread.run(self._exit_stack.aclose())
        finally:
            self._thread.stop()

    @property
    def nodes(self) -> tuple[int, ...]:
        return self._run_context.nodes

    @property
    def environment(self) -> dict[str, str]:
        """All addresses as the environment variables that an application gets in an experiment."""
        return self._run_context.topology.client_environment

    @property
    def bootstrap(self) -> str:
        """The gRPC addresses, for ``raftmq.connect``."""
        return self.environment["RAFTMQ_BOOTSTRAP"]

    @property
    def kafka_bootstrap(self) -> str:
        """The value for a Kafka client's ``bootstrap.servers``."""
        return self.environment["RAFTMQ_KAFKA_BOOTSTRAP"]

    @property
    def amqp_urls(self) -> list[str]:
        """The AMQP URL of each node, in the order of `nodes`."""
        return self.environment["RAFTMQ_AMQP_URLS"].split(";")

    @property
    def sqs_endpoints(self) -> list[str]:
        """The SQS and SNS endpoint of each node, in the order of `nodes`."""
        return self.environment["RAFTMQ_SQS_ENDPOINTS"].split(",")

    def apply(self, definitions: str | PathLike[str], *, update: bool = False) -> None:
        """Create what a definitions file lists. With `update`, change what differs, even if that deletes messages."""
        admin = self._run_context.admin.admin
        self._thread.run(admin.apply_definitions(load_definitions(definitions), update=update, allow_deletion=update))

    def leader(self, topic: str, partition: int = 0) -> int:
        """Return the node that leads a partition. If an election is in progress, wait for it."""
        return self._thread.run(self._resolve_target_node(Kill(fault="kill", at=0, topic=topic, partition=partition)))

    def controller(self) -> int:
        """Return the node that leads the controller. If an election is in progress, wait for it."""
        return self._thread.run(self._resolve_target_node(Kill(fault="kill", at=0, target="controller")))

    def kill(self, node: int) -> None:
        """Kill a node with SIGKILL."""
        self._inject(node, Kill(fault="kill", at=0, target=node))

    def pause(self, node: int) -> None:
        """Pause a node with SIGSTOP. Its connections stay open."""
        self._inject(node, Pause(fault="pause", at=0, target=node))

    def partition(self, node: int) -> None:
        """Drop all traffic between a node and the other nodes. Clients can still reach it."""
        self._inject(node, Cut(fault="cut", at=0, target=node))

    def heal(self) -> None:
        """Undo all faults, and wait until all nodes have rejoined the cluster."""
        self._thread.run(self._heal())

    def try_to_reset(self) -> bool:
        """Delete what a test has created, and return whether the cluster is then as good as a new one."""
        return not self._has_had_faults and self._thread.run(self._try_to_reset())

    async def _try_to_reset(self) -> bool:
        context = self._run_context
        if context.processes.running != context.processes.nodes:
            return False
        try:
            await delete_what_applications_create(context.admin)
            return await describe_contents(context.admin) == self._initial_contents
        except RaftmqError:
            return False

    async def _start(self) -> None:
        view = ProgressView(
            Console(quiet=True), "", self._exit_stack.enter_context(Recorder(self.folder / HISTORY_FILE))
        )
        capabilities = Capabilities(why_no_proxies=proxies.why_missing() or "")
        self._run_context = await start_cluster(_EXPERIMENT, self._settings, capabilities, view, self._exit_stack)
        self._run_context.observer.start()
        self._initial_contents = await describe_contents(self._run_context.admin)

    async def _resolve_target_node(self, plan: Kill) -> int:
        await self._run_context.wait_for_role(plan)
        (node,), _ = self._run_context.choose(plan)
        return node

    def _inject(self, node: int, plan: FaultPlan) -> None:
        if node not in self.nodes:
            raise ValueError(f"there is no node {node}; the nodes are {', '.join(map(str, self.nodes))}")
        fault = faults.fault_class(plan, self._run_context.capabilities)(plan, self._run_context)
        self._has_had_faults = True
        self._active_faults.append(fault)
        self._thread.run(fault.inject())
        # The message layer has its proof only after the fault, when it has counted the messages that it dropped.
        if not isinstance(fault, InNodeFault) and not fault.proof.fired:
            raise NotAsPlanned(f"'{fault.title}' had no measurable effect: {fault.proof.evidence}")

    async def _heal(self) -> None:
        healed = self._active_faults[::-1]
        while self._active_faults:
            fault = self._active_faults.pop()
            if isinstance(fault, SilenceFault):
                await fault.wait_for_proof(START_SECONDS)
            await fault.heal()
        await self._run_context.processes.wait_ready(timeout=START_SECONDS)
        for fault in healed:
            if isinstance(fault, InNodeFault) and not fault.proof.fired:
                raise NotAsPlanned(f"'{fault.title}' had no measurable effect: {fault.proof.evidence}")
