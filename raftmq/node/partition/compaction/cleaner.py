"""The log cleaner: moves old entries into each replica's compacted segment, in small background steps.

    event loop   step ────────────┐            ┌──> next round: segment rows, removed entries ──> written
    thread                        └──> slice ──┘                                                     │
                 next step <──── pause <─────────────────────────────────────────────────────────────┘

The state machine holds the compaction target (``partition.compaction``), and ``segment`` computes the result of each
step, called a *slice*. This module guarantees the following:

- **A slice is written atomically.** The same batch removes the entries that were moved, and writes the derived state,
  which could not be replayed without them. After a crash, the next process resumes from the stored rows.
- **A slice matches the state that it is applied to.** It belongs to one step, and a step belongs to the segment and the
  log as they were when it was planned. A trim, a snapshot or a damaged replica withdraws the step, and its slice is
  discarded.
- **Records are removed in offset order.** A trim removes entries whose records can no longer be read. If the segment
  still holds earlier records, those are removed first: a segment that ends before its log begins would lack records.
- **Other work has priority.** A node computes one slice at a time and pauses between slices. A slice is a few hundred
  KiB.

A replica's segment does not change while a snapshot of it is being sent (``CompactionState.pause``).
"""

from __future__ import annotations

import asyncio
import threading
import time
from functools import partial

import structlog

from raftmq.common.ids import GroupId
from raftmq.errors import DataLoss, Unavailable
from raftmq.node.partition.compaction.segment import CompactionStep, make_slice
from raftmq.node.partition.compaction.steps import begin_step
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.transfer import LogReader
from raftmq.node.replica.tiers.compaction_state import CompactionState

_log = structlog.get_logger(__name__)


class LogCleaner:
    """Compacts the replicas of this node in the background. Call ``schedule_if_needed`` when a replica may have work
    for it.
    """

    REST = 1
    """The pause after a slice, as a multiple of the time that the slice took."""
    REST_MIN_S = 0.005
    """The minimum pause after a slice."""

    def __init__(self, replicas: ReplicaManager, reader: LogReader) -> None:
        self._replicas = replicas
        self._reader = reader
        self._due: dict[GroupId, None] = {}
        """Groups that are waiting for a step, in order."""
        self._groups_failed_once: dict[GroupId, CompactionState] = {}
        """Groups whose last slice failed for the first time."""
        self._wake_event = asyncio.Event()
        self.slices = 0
        """Number of slices written or discarded since the process started."""

    def schedule_if_needed(self, replica: Replica) -> None:
        """Schedule `replica` for the log cleaner if it has compaction work."""
        if replica.compaction_state.is_due(replica):
            self._due[replica.id] = None
            self._wake_event.set()

    async def run(self) -> None:
        """Run compaction steps in the background until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            await self._wake_event.wait()
            self._wake_event.clear()
            while self._due:
                group_id = next(iter(self._due))
                del self._due[group_id]
                began = loop.time()
                if await self._run_step(group_id):
                    await asyncio.sleep(max(self.REST_MIN_S, self.REST * (loop.time() - began)))

    async def _run_step(self, group_id: GroupId) -> bool:
        """Run one compaction step for a Raft group, and return whether there was one to run. The group is scheduled
        again when the result is written to disk."""
        replica = self._replicas.group(group_id)
        if replica is None or (order := begin_step(replica)) is None:
            return False
        compaction_state = replica.compaction_state
        try:
            made = await self._reader.read(
                partial(make_slice, order=order, breathe=release_gil), order.generation, "the compacted segment"
            )
        except (DataLoss, Unavailable) as error:
            self._on_read_error(replica, compaction_state, order, error)
            return True
        self._groups_failed_once.pop(group_id, None)
        self.slices += 1
        if compaction_state.offer(made):
            self._replicas.touch(group_id)
        else:
            self.schedule_if_needed(replica)
        return True

    def _on_read_error(
        self, replica: Replica, compaction_state: CompactionState, order: CompactionStep, error: DataLoss | Unavailable
    ) -> None:
        """Handle a read error during compaction. If the read fails twice, the replica counts as damaged, as for any
        other read. A replica that cannot be rebuilt stops compacting, keeps its log as it is, and continues to serve
        reads."""
        is_current = compaction_state.is_current(order) and self._replicas.group(replica.id) is replica
        compaction_state.discard_step()
        if isinstance(error, Unavailable) or not is_current:
            self._due[replica.id] = None  # the failure is temporary, or the data has been removed
        elif self._groups_failed_once.get(replica.id) is not compaction_state:
            self._groups_failed_once[replica.id] = compaction_state
            self._due[replica.id] = None
        else:
            _log.error("a partition cannot be compacted", group=replica.id, error=error.message)
            compaction_state.suspend()
            self._replicas.on_damage_found(replica, error.message)


BREATH_S = 0.00005


def release_gil() -> None:
    """Release the GIL briefly when called on a worker thread. Otherwise the event loop would wait milliseconds each
    time it needs the GIL."""
    if threading.current_thread() is not threading.main_thread():
        time.sleep(BREATH_S)
