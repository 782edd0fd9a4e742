"""What a fault is."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, ClassVar, Generic, TypeVar

from raftmq.common.ids import NodeId
from raftmq.testing.chaos.arena import Capabilities, RunContext
from raftmq.testing.chaos.plans import Some, Timed

PlanT = TypeVar("PlanT", bound=Timed)
STOPS_SECONDS = 5.0
"""A node under load syncs many times a second: by then it has met what it was to meet, and ended."""


class NotAsPlanned(Exception):
    """A fault could not be injected. The text says why; the run goes on, and cannot pass."""


@dataclass(slots=True)
class Proof:
    """Whether the fault happened, and what shows it: nothing here is what was asked for, all of it was measured."""

    fired: bool = False
    evidence: dict[str, Any] = field(default_factory=dict)
    violation: str = ""
    """What a node did in the face of the fault that it must never do, where that shows at once."""


class Fault(ABC, Generic[PlanT]):
    """One occurrence. ``inject`` once, then ``heal`` once, whatever happened between; both may take their time."""

    words: ClassVar[str]
    """Those of its title, as a template with `plan` and `where`."""
    means: str = "signals"
    """What it is done with, for the report: on another machine it may be something else."""
    keeps_synced: ClassVar[bool] = False
    """Whether the preloaded library has to keep what is synced, from the start of the nodes on."""
    targets: tuple[NodeId, ...] = ()
    """The nodes that it is done to; none before `inject` has chosen them."""

    def __init__(self, plan: PlanT, arena: RunContext) -> None:
        self.plan = plan
        self.arena = arena
        self.proof = Proof()

    @classmethod
    def available(cls, plan: PlanT, means: Capabilities) -> str:
        """Why this machine cannot do it; empty: it can. Asked before the load begins."""
        return ""

    @property
    def title(self) -> str:
        """A few words for people; after `inject` with the nodes that it hit."""
        return self.words.format(plan=self.plan, where=self.where)

    @property
    def where(self) -> str:
        """The nodes that it hit; before, whom the experiment means."""
        return named(self.targets) or str(getattr(self.plan, "target", ""))

    @abstractmethod
    async def inject(self) -> None:
        """Raises NotAsPlanned."""

    @abstractmethod
    async def heal(self) -> None:
        """Take it back, also where `inject` failed half way."""

    def choose_running(self, target: Some) -> dict[NodeId, int]:
        """Choose, of the nodes that are meant, those that run. Returns their process ids. Raises NotAsPlanned."""
        pids = {node: self.arena.processes.pid(node) for node in self.arena.choose(target)}
        running = {node: pid for node, pid in pids.items() if pid is not None}
        if not running:
            raise NotAsPlanned(f"none of the nodes meant by '{target}' runs")
        self.targets = tuple(running)
        return running

    async def start_ended(self) -> None:
        """Start those of its nodes again that do not run, unless they are given up."""
        for node in self.targets:
            if self.arena.processes.pid(node) is None and node not in self.arena.given_up:
                await self.arena.processes.start(node)

    async def has_ended(self, node: NodeId) -> bool:
        """Wait until a node's process has ended by itself; False where it has not after STOPS_SECONDS."""
        return await until(lambda: self.arena.processes.pid(node) is None, STOPS_SECONDS)


class Shimmed(Fault[PlanT]):
    """A fault that the preloaded library makes."""

    means = "preloaded library"

    @classmethod
    def available(cls, plan: PlanT, means: Capabilities) -> str:
        return means.why_no_shims


class Layered(Fault[PlanT]):
    """A fault that is made by a layer in the node: around what arrives there, or around what it writes."""

    means = "message layer in the nodes"


class Proxied(Fault[PlanT]):
    """A fault that toxiproxy-server makes."""

    means = "toxiproxy"

    @classmethod
    def available(cls, plan: PlanT, means: Capabilities) -> str:
        return means.why_no_proxies


class Mounted(Fault[PlanT]):
    means = "a file system of the node's own"

    @classmethod
    def available(cls, plan: PlanT, means: Capabilities) -> str:
        return means.why_no_disks


async def until(is_so: Callable[[], bool], seconds: float, every_s: float = 0.02) -> bool:
    """Wait until something is so; False where it was not within the time."""
    deadline = asyncio.get_running_loop().time() + seconds
    while not is_so():
        if asyncio.get_running_loop().time() > deadline:
            return False
        await asyncio.sleep(every_s)
    return True


def named(nodes: Iterable[int]) -> str:
    """``node 1``, ``nodes 1, 2``; nothing before nodes were chosen."""
    numbers = [str(node) for node in nodes]
    return f"node{'s' if len(numbers) > 1 else ''} {', '.join(numbers)}" if numbers else ""
