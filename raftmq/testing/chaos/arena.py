"""The resources that faults act on: processes, proxies and preloaded libraries, and the current leaders."""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from raftmq.client import Client
from raftmq.common.ids import NodeId
from raftmq.testing.chaos.frames import Frames
from raftmq.testing.chaos.observer import Observer
from raftmq.testing.chaos.plans import One, Some
from raftmq.testing.chaos.proxies import Proxies
from raftmq.testing.chaos.shim import Shim
from raftmq.testing.chaos.topology import Topology
from raftmq.testing.chaos.workers import WorkerProcesses
from raftmq.testing.history.launcher import Processes

TOPIC = "records"
"""The topic that the workloads use."""


@dataclass(frozen=True)
class Capabilities:
    """What this machine cannot do, which is known before any node starts.

    Each field says why a tool is unavailable, and is empty if the tool is available.
    """

    why_no_proxies: str = ""
    why_no_shims: str = ""
    why_no_disks: str = ""
    """Why the data directories of nodes cannot be put on small file systems of their own."""


@dataclass
class RunContext:
    """The cluster and tools of one run.

    ``proxies`` is None without Toxiproxy, and ``shims`` and ``frames`` are empty unless a fault needs them.
    """

    folder: Path
    topology: Topology
    processes: Processes
    observer: Observer
    admin: Client
    """A client that bypasses the proxies."""
    proxies: Proxies | None
    shims: Mapping[NodeId, Shim]
    frames: Mapping[NodeId, Frames]
    means: Capabilities
    rng: random.Random
    python: str
    worker_processes: WorkerProcesses
    given_up: set[NodeId] = field(default_factory=set)
    """Nodes that refuse to start because a fault damaged them. They are not expected to recover."""

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        return self.topology.nodes

    def data_directory(self, node: int) -> Path:
        return self.topology.config.node(node).data_directory

    def choose(self, target: One | Some) -> tuple[NodeId, ...]:
        """Resolve a target to nodes. If the target is a leader and there is none, any node is used."""
        if isinstance(target, int):
            return (NodeId(target),)
        if target == "all":
            return self.nodes
        leader = self._leader(TOPIC)
        others = tuple(node for node in self.nodes if node != leader)
        if target == "leader":
            return (leader,)
        if target == "controller":
            return (self._leader(""),)
        if target == "follower":
            return (self.rng.choice(others),)
        if target == "majority":
            count = len(self.nodes) // 2 + 1
            return tuple(sorted([leader, *self.rng.sample(others, count - 1)]))
        return (self.rng.choice(self.nodes),)

    def _leader(self, topic: str) -> NodeId:
        return self.observer.leader(topic, 0) or self.rng.choice(self.nodes)
