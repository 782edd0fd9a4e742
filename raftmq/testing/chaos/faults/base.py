"""The base classes of faults."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

from raftmq.common.ids import NodeId
from raftmq.common.polling import poll_until
from raftmq.testing.chaos.fault_schema import Targeted, Timed
from raftmq.testing.chaos.fault_targets import Capabilities, RunContext
from raftmq.testing.chaos.fault_targets import NotAsPlanned as NotAsPlanned
from raftmq.testing.chaos.raft_roles import RoleProof
from raftmq.testing.chaos.wait_limits import Disruption

STOPS_SECONDS = 5.0
"""The time within which a faulty node must exit. Under load it syncs many times a second, so it hits the fault soon."""


@dataclass(slots=True)
class ProofOfEffect:
    """Whether a fault actually took effect (``fired``), and the measurement that shows it."""

    fired: bool = False
    evidence: dict[str, Any] = field(default_factory=dict)
    violation: str = ""
    """Describes forbidden behaviour of a node during the fault, if it was observed directly."""
    role: RoleProof | None = None
    """The role of the affected nodes when they were hit. It is None if the target is not a role."""


class Fault[PlanT: Timed](ABC):
    """One occurrence of a fault. ``inject`` is called once, and then ``heal`` is always called once. Both may be
    slow."""

    words: ClassVar[str]
    """The template of the title, with the fields `plan` and `where`."""
    injected_by: str = "signals"
    """The mechanism that injects the fault, for the report. It can differ between machines."""
    keeps_synced: ClassVar[bool] = False
    """Whether the preloaded library must track synced data from the start of the nodes."""
    is_punctual: bool = False
    """Whether `inject` and `heal` are quick, so that the whole fault must take about the planned time."""
    targets: tuple[NodeId, ...] = ()
    """The affected nodes. It is empty until `inject` has chosen them."""
    disruption: Disruption | None = None
    """Set by `inject` if the fault only removes nodes or links, so that the default limit on waits applies."""

    def __init__(self, plan: PlanT, run_context: RunContext) -> None:
        self.plan = plan
        self.run_context = run_context
        self.proof = ProofOfEffect()

    @classmethod
    def unavailable_reason(cls, plan: PlanT, capabilities: Capabilities) -> str:
        """Return why this machine cannot inject the fault, or an empty string. Called before the load starts."""
        return ""

    @classmethod
    def split(cls, plan: PlanT, run_context: RunContext) -> Sequence[PlanT]:
        """Return the plans that make up one occurrence of the fault. They are injected one after the other."""
        return [plan]

    @property
    def title(self) -> str:
        """A short description of the fault for the report. After `inject`, it names the affected nodes."""
        return self.words.format(plan=self.plan, where=self.where)

    @property
    def where(self) -> str:
        """The affected nodes as text or, before they are chosen, the target that the experiment names."""
        return format_nodes(self.targets) or str(getattr(self.plan, "target", ""))

    async def wait_for_target(self) -> None:
        """Wait, for a limited time, until the fault's target is available. If it never is, `inject` fails."""
        if isinstance(self.plan, Targeted):
            await self.run_context.wait_for_role(self.plan)

    @abstractmethod
    async def inject(self) -> None:
        """Inject the fault. Raises NotAsPlanned if that fails."""

    @abstractmethod
    async def heal(self) -> None:
        """Undo the fault, even if `inject` failed partway."""

    def choose(self) -> tuple[NodeId, ...]:
        """Select the nodes that the fault targets, and record their Raft role. Raises NotAsPlanned if no node has the
        requested role.

        A fault that waits for anything before it takes effect must call `confirm_role` when it does.
        """
        assert isinstance(self.plan, Targeted)
        nodes, role = self.run_context.choose(self.plan)
        self.proof.role = role or self.proof.role  # a nested fault shares the proof of the outer fault
        return nodes

    def confirm_role(self) -> None:
        """Record the role of the chosen nodes again, at the moment when the fault takes effect."""
        if (role := self.proof.role) is not None:
            role.seen = self.run_context.roles.current_leadership(role.seen.partition)

    def confirm_role_at_stop(self) -> None:
        """Update the evidence of the target nodes' role from their last log lines, after they were killed or paused."""
        if (role := self.proof.role) is not None:
            role.seen = self.run_context.roles.leadership_at_stop(role.seen, self.targets)

    async def kill_targets(self) -> None:
        """Kill the affected nodes, and record the Raft role that they had when they were killed."""
        self.confirm_role()
        await asyncio.gather(*(self.run_context.processes.kill(node) for node in self.targets))
        self.confirm_role_at_stop()

    def choose_running_targets(self) -> dict[NodeId, int]:
        """Choose the running nodes among the target, and return their process ids.

        Raises NotAsPlanned if there are none.
        """
        pids = {node: self.run_context.processes.pid(node) for node in self.choose()}
        running = {node: pid for node, pid in pids.items() if pid is not None}
        if not running:
            raise NotAsPlanned(f"the target is not running: {format_nodes(pids)}")
        self.targets = tuple(running)
        return running

    async def restart_exited_targets(self) -> None:
        """Restart the affected nodes that are down, except those that are not expected to recover."""
        for node in self.targets:
            if self.run_context.processes.pid(node) is None and node not in self.run_context.given_up:
                await self.run_context.processes.start(node)

    async def wait_for_node_exit(self, node: NodeId) -> bool:
        """Wait for a node's process to exit on its own. Returns False if it still runs after STOPS_SECONDS."""
        return await poll_until(lambda: self.run_context.processes.pid(node) is None, STOPS_SECONDS)


class PreloadFault[PlanT: Timed](Fault[PlanT]):
    """A fault that is injected by the C library which ``LD_PRELOAD`` loads into the nodes (see ``shim``)."""

    injected_by = "preloaded library"

    @classmethod
    def unavailable_reason(cls, plan: PlanT, capabilities: Capabilities) -> str:
        return capabilities.why_no_shims


class InNodeFault[PlanT: Timed](Fault[PlanT]):
    """A fault that is injected inside a node, by a wrapper around the node's incoming peer messages or disk writes (see
    ``faulty_node``).
    """

    injected_by = "message layer in the nodes"


class ProxyFault[PlanT: Timed](Fault[PlanT]):
    """A fault that toxiproxy-server injects."""

    injected_by = "toxiproxy"

    @classmethod
    def unavailable_reason(cls, plan: PlanT, capabilities: Capabilities) -> str:
        return capabilities.why_no_proxies


class MountFault[PlanT: Timed](Fault[PlanT]):
    injected_by = "dedicated file system for the node"

    @classmethod
    def unavailable_reason(cls, plan: PlanT, capabilities: Capabilities) -> str:
        return capabilities.why_no_disks


def format_nodes(nodes: Iterable[int]) -> str:
    """Format nodes as ``node 1`` or ``nodes 1, 2``. The result is empty if there are none."""
    numbers = [str(node) for node in nodes]
    return f"node{'s' if len(numbers) > 1 else ''} {', '.join(numbers)}" if numbers else ""
