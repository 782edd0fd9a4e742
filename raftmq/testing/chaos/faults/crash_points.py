"""Faults that kill a process at an exact point of the write path.

The proof is that the layer which killed the process counted the writes up to that point, and that the process is gone.
"""

from __future__ import annotations

from abc import abstractmethod

from raftmq.common.ids import NodeId
from raftmq.common.polling import poll_until
from raftmq.testing.chaos import shim
from raftmq.testing.chaos.fault_schema import Die
from raftmq.testing.chaos.faults.base import Fault, InNodeFault, NotAsPlanned, PreloadFault
from raftmq.testing.chaos.node_faults import FaultCounterCell, Order, Write

WRITES_SECONDS = 30.0
"""The time to wait for the write, which may first need an election, a snapshot or a move."""


class _CrashPointFault(Fault[Die]):
    @property
    def title(self) -> str:
        where = {
            "before-write": "before a write",
            "before-sync": "before a sync",
            "after-sync": "after a sync",
            "in-write": "halfway through a write",
        }[self.plan.where]
        return f"kill {self.where} {where}"

    def _choose_node_to_crash(self) -> NodeId:
        (node,) = self.choose()
        if self.run_context.processes.pid(node) is None:
            raise NotAsPlanned(f"node {node} is not running")
        if self._is_armed(node):
            raise NotAsPlanned(f"another fault has already set a crash point on node {node}")
        self.targets = (node,)
        return node

    async def heal(self) -> None:
        for node in self.targets:
            self._disarm(node)
        await self.restart_exited_targets()

    @abstractmethod
    def _is_armed(self, node: NodeId) -> bool:
        """Return whether another fault has already scheduled a crash of the node that conflicts with this one."""

    @abstractmethod
    def _disarm(self, node: NodeId) -> None:
        """Cancel the pending crash of the node."""


class CrashAtDiskIoFault(_CrashPointFault, PreloadFault[Die]):
    """Kills a node during a disk write, or just before or after a sync, regardless of what is being written."""

    @property
    def _crash_point_cell(self) -> int:
        return {"before-sync": shim.DIE_BEFORE_SYNC, "after-sync": shim.DIE_AFTER_SYNC, "in-write": shim.DIE_IN_WRITE}[
            self.plan.where
        ]

    async def inject(self) -> None:
        node = self._choose_node_to_crash()
        cells = self.run_context.shims[node]
        before = cells[shim.DIED]
        cells[self._crash_point_cell] = self.plan.count
        is_gone = await self.wait_for_node_exit(node)
        self.confirm_role_at_stop()
        self.proof.evidence |= {"reached": cells[shim.DIED] - before, "process_gone": is_gone}
        self.proof.fired = is_gone and cells[shim.DIED] > before

    def _is_armed(self, node: NodeId) -> bool:
        return self.run_context.shims[node][self._crash_point_cell] != 0

    def _disarm(self, node: NodeId) -> None:
        self.run_context.shims[node][self._crash_point_cell] = 0


class CrashAtRaftWriteFault(_CrashPointFault, InNodeFault[Die]):
    """Kills a node at a given kind of disk write. The crash stays pending if the node restarts before that write.

    The role of the target is the one that it has when the fault is armed, because some writes happen only after the
    role is lost: a leader truncates its log when it has been replaced.
    """

    injected_by = "storage layer in the nodes"

    @property
    def title(self) -> str:
        return f"{super().title} ({self.plan.write})"

    @property
    def _crash_point_cell(self) -> Order:
        return Order[f"DIE_{_to_constant_name(self.plan.where)}"]

    async def inject(self) -> None:
        assert self.plan.write is not None
        node = self._choose_node_to_crash()
        cells = self.run_context.frames[node]
        before = cells[FaultCounterCell.DIED]
        cells[self._crash_point_cell] = self.plan.count
        cells[Order.WRITE] = Write[_to_constant_name(self.plan.write)]
        if not await poll_until(lambda: cells[FaultCounterCell.DIED] != before, WRITES_SECONDS):
            raise NotAsPlanned(f"node {node} made no '{self.plan.write}' write within {WRITES_SECONDS:.0f} s")
        is_gone = await self.wait_for_node_exit(node)
        self.proof.evidence |= {
            "reached": cells[FaultCounterCell.DIED] - before,
            "group": cells[FaultCounterCell.DIED_GROUP],
            "process_gone": is_gone,
            "status": self.run_context.processes.exit_status(node),
        }
        self.proof.fired = is_gone

    def _is_armed(self, node: NodeId) -> bool:
        return self.run_context.frames[node][Order.WRITE] != 0

    def _disarm(self, node: NodeId) -> None:
        cells = self.run_context.frames[node]
        cells[Order.WRITE] = cells[self._crash_point_cell] = 0


def _to_constant_name(name: str) -> str:
    return name.upper().replace("-", "_")
