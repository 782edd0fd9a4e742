"""Processes that die at one certain point of the way to the disk. Proof: the layer that killed it had counted the
writes up to the point, and the process is gone."""

from __future__ import annotations

from abc import abstractmethod

from raftmq.common.ids import NodeId
from raftmq.testing.chaos import shim
from raftmq.testing.chaos.faults.base import Fault, Layered, NotAsPlanned, Shimmed, until
from raftmq.testing.chaos.frames import Count, Order, Write
from raftmq.testing.chaos.plans import Die

WRITES_SECONDS = 30.0
"""What has to be brought about by other faults takes an election, a snapshot or a move."""


class _Death(Fault[Die]):
    @property
    def title(self) -> str:
        where = {
            "before-write": "before a write", "before-sync": "before a sync", "after-sync": "after a sync",
            "in-write": "half way through a write",
        }[self.plan.where]  # fmt: skip
        return f"kill {self.where} {where}"

    def _choose(self) -> NodeId:
        (node,) = self.arena.choose(self.plan.target)
        if self.arena.processes.pid(node) is None:
            raise NotAsPlanned(f"node {node} does not run")
        if self._is_armed(node):
            raise NotAsPlanned(f"node {node} is to die somewhere else already")
        self.targets = (node,)
        return node

    async def heal(self) -> None:
        for node in self.targets:
            self._disarm(node)
        await self.start_ended()

    @abstractmethod
    def _is_armed(self, node: NodeId) -> bool:
        """Whether another fault waits for it to die in a way that leaves no room for this one."""

    @abstractmethod
    def _disarm(self, node: NodeId) -> None:
        """It dies no more."""


class DieFault(_Death, Shimmed[Die]):
    """At whatever is written."""

    @property
    def _cell(self) -> int:
        return {"before-sync": shim.DIE_BEFORE_SYNC, "after-sync": shim.DIE_AFTER_SYNC, "in-write": shim.DIE_IN_WRITE}[
            self.plan.where
        ]

    async def inject(self) -> None:
        node = self._choose()
        cells = self.arena.shims[node]
        before = cells[shim.DIED]
        cells[self._cell] = self.plan.count
        is_gone = await self.has_ended(node)
        self.proof.evidence |= {"reached": cells[shim.DIED] - before, "process_gone": is_gone}
        self.proof.fired = is_gone and cells[shim.DIED] > before

    def _is_armed(self, node: NodeId) -> bool:
        return self.arena.shims[node][self._cell] != 0

    def _disarm(self, node: NodeId) -> None:
        self.arena.shims[node][self._cell] = 0


class DieAtWriteFault(_Death, Layered[Die]):
    """Where something certain is written. The node may be stopped and started meanwhile: the order stands."""

    means = "storage layer in the nodes"

    @property
    def title(self) -> str:
        return f"{super().title} ({self.plan.write})"

    @property
    def _cell(self) -> Order:
        return Order[f"DIE_{_constant(self.plan.where)}"]

    async def inject(self) -> None:
        assert self.plan.write is not None
        node = self._choose()
        cells = self.arena.frames[node]
        before = cells[Count.DIED]
        cells[self._cell] = self.plan.count
        cells[Order.WRITE] = Write[_constant(self.plan.write)]
        if not await until(lambda: cells[Count.DIED] != before, WRITES_SECONDS):
            raise NotAsPlanned(f"node {node} came to no {self.plan.write} in {WRITES_SECONDS:.0f} s")
        is_gone = await self.has_ended(node)
        self.proof.evidence |= {
            "reached": cells[Count.DIED] - before, "group": cells[Count.DIED_GROUP], "process_gone": is_gone,
            "status": self.arena.processes.exit_status(node),
        }  # fmt: skip
        self.proof.fired = is_gone

    def _is_armed(self, node: NodeId) -> bool:
        return self.arena.frames[node][Order.WRITE] != 0

    def _disarm(self, node: NodeId) -> None:
        cells = self.arena.frames[node]
        cells[Order.WRITE] = cells[self._cell] = 0


def _constant(name: str) -> str:
    return name.upper().replace("-", "_")
