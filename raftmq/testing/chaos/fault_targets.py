"""The resources that faults act on: processes, proxies and preloaded libraries, and the current leaders."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from raftmq.client import Client
from raftmq.common.ids import NodeId
from raftmq.testing.chaos.application.runner import Application
from raftmq.testing.chaos.cluster_monitor import Observer
from raftmq.testing.chaos.experiment import TOPIC as TOPIC
from raftmq.testing.chaos.fault_schema import Role, Targeted
from raftmq.testing.chaos.node_faults import NodeFaultControls
from raftmq.testing.chaos.proxies import Proxies
from raftmq.testing.chaos.raft_roles import CONTROLLER, Leadership, RoleProof, RoleTracker
from raftmq.testing.chaos.shim import Shim
from raftmq.testing.chaos.topology import LaunchScript, Topology
from raftmq.testing.chaos.worker_supervisor import WorkerProcesses
from raftmq.testing.cluster_launcher import NodeProcesses

ROLE_SECONDS = 15.0
"""How long a fault waits for a node to have the role that it targets."""


class NotAsPlanned(Exception):
    """A fault could not be injected. The run continues but cannot pass."""


@dataclass(frozen=True)
class Capabilities:
    """Records which fault injection tools are unavailable on this machine. It is determined before any node starts.

    Each field says why a tool is unavailable, and is empty if the tool is available.
    """

    why_no_proxies: str = ""
    why_no_shims: str = ""
    why_no_disks: str = ""
    """Why the data directories of nodes cannot be put on small file systems of their own."""
    why_no_packets: str = ""


@dataclass
class RunContext:
    """The cluster and tools of one run.

    ``proxies`` is None without Toxiproxy, and ``shims`` and ``frames`` are empty unless a fault needs them.
    """

    folder: Path
    topology: Topology
    processes: NodeProcesses
    launcher: LaunchScript
    observer: Observer
    roles: RoleTracker
    admin: Client
    """A client that bypasses the proxies."""
    proxies: Proxies | None
    shims: Mapping[NodeId, Shim]
    frames: Mapping[NodeId, NodeFaultControls]
    capabilities: Capabilities
    rng: random.Random
    python: str
    worker_processes: WorkerProcesses
    topic: str = TOPIC
    """The topic to which the targets ``leader`` and ``follower`` refer by default."""
    coordinator: str = ""
    """The internal partition whose leader is the target ``coordinator``."""
    application: Application | None = None
    given_up: set[NodeId] = field(default_factory=set)
    """Nodes that refuse to start because a fault damaged them. They are not expected to recover."""

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        return self.topology.nodes

    def nodes_among(self, ids: Sequence[int] | None) -> tuple[NodeId, ...]:
        """Return the nodes with these ids, or all nodes for None."""
        return self.nodes if ids is None else tuple(map(NodeId, ids))

    def data_directory(self, node: int) -> Path:
        return self.topology.config.node(node).data_directory

    def target_partition(self, plan: Targeted) -> str:
        """Return the partition whose leader or follower a fault targets, such as ``orders/0`` or the controller's."""
        if plan.role == "controller":
            return CONTROLLER
        if plan.role == "coordinator":
            return self.coordinator
        return f"{plan.topic or self.topic}/{plan.partition}"

    async def wait_for_role(self, plan: Targeted) -> None:
        """Wait until a node has the role that a fault targets, for at most ROLE_SECONDS."""
        deadline = asyncio.get_running_loop().time() + ROLE_SECONDS
        while plan.role and not _nodes_with_role(plan.role, self.roles.current_leadership(self.target_partition(plan))):
            if asyncio.get_running_loop().time() > deadline:
                return
            await asyncio.sleep(0.05)

    def choose(self, plan: Targeted) -> tuple[tuple[NodeId, ...], RoleProof | None]:
        """Select the nodes that a fault targets, and return them with evidence of their Raft role. Raises NotAsPlanned
        if no node has the requested role."""
        if isinstance(plan.target, int):
            return (NodeId(plan.target),), None
        if plan.role is None:
            return self.nodes if plan.target == "all" else (self.rng.choice(self.nodes),), None
        seen = self.roles.current_leadership(self.target_partition(plan))
        candidates = _nodes_with_role(plan.role, seen)
        if not candidates:
            raise NotAsPlanned(f"no node had the role '{plan.role}' for {seen.partition} within {ROLE_SECONDS:g} s")
        nodes = [self.rng.choice(candidates)] if plan.role == "follower" else candidates
        if plan.role == "majority":
            others = [node for node in self.nodes if node != seen.leader]
            nodes = sorted([*nodes, *self.rng.sample(others, len(self.nodes) // 2)])
        return tuple(nodes), RoleProof(role=plan.role, nodes=list(nodes), seen=seen)


def _nodes_with_role(role: Role, seen: Leadership) -> list[NodeId]:
    if role == "follower":
        return seen.followers
    return [] if seen.leader is None else [seen.leader]
