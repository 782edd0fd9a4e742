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

A replica's segment does not change while a snapshot of it is being sent (``CompactionState.held``).
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import structlog

from raftmq.common.ids import GroupId, LogIndex, Offset
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.compacted_segment import SegmentRow
from raftmq.errors import DataLoss, Unavailable
from raftmq.node.replica.compaction.segment import SLICE_BYTES, CompactionStep, Slice, make_slice

if TYPE_CHECKING:
    from raftmq.node.replica.manager import ReplicaManager
    from raftmq.node.replica.replica import Replica
    from raftmq.node.replica.snapshots.transfer import LogReader

_log = structlog.get_logger(__name__)


class CompactionState:
    """The progress of log compaction in one replica: the summary of its compacted segment and the step in progress. It
    is used on the event loop's thread.
    """

    def __init__(self, segment: SegmentRow | None) -> None:
        self.segment = segment
        """The segment's metadata as of the latest write batch, or None if there is no segment."""
        self.readable_before = Offset(0) if segment is None else segment.before
        """Records below this offset are read from the segment, and are on disk."""
        self._order: CompactionStep | None = None
        """The step whose slice is being computed."""
        self._made: Slice | None = None
        self._unwritten = 0
        self._holds = 0
        self._is_broken = False

    def give_up(self) -> None:
        """Stop compacting this replica."""
        self._is_broken = True

    def is_due(self, replica: Replica) -> bool:
        """Return whether there is compaction work to do, now or once pending writes have reached the disk."""
        if not isinstance(replica.machine, PartitionMachine) or replica.machine.compaction_target is None:
            return False
        machine, target, segment = replica.machine, replica.machine.compaction_target, self.segment
        if replica.row.raft_start < target.index:
            return True
        return segment is not None and (
            segment.log_start < machine.log_start_offset
            or segment.deletions_before < min(target.deletions_before, segment.before)
        )

    @property
    def is_settled(self) -> bool:
        """Whether every change to the compacted segment has been written to disk."""
        return not self._unwritten

    @contextmanager
    def held(self) -> Iterator[None]:
        """Pause compaction for the duration of the block, so that the compacted segment and the start of the log do not
        change."""
        self._holds += 1
        self.withdraw()
        try:
            yield
        finally:
            self._holds -= 1

    def withdraw(self) -> None:
        """Discard the compaction step in progress, because the compacted segment or the start of the log has
        changed.
        """
        self._order = self._made = None

    # -- one slice ---------------------------------------------------------------------------------------------------

    def order(self, replica: Replica) -> CompactionStep | None:
        """Plan and return the next compaction step, or return None if no step can run now."""
        machine = replica.machine
        if self._order is not None or self._unwritten or self._holds or self._is_broken or replica.is_out_of_service:
            return None
        self._order = self._next(replica, machine) if isinstance(machine, PartitionMachine) else None
        return self._order

    def _next(self, replica: Replica, machine: PartitionMachine) -> CompactionStep | None:
        """Choose the next compaction step, or return None if there is no work.

        Records below the log start offset are removed first, because the removal of old log entries waits for that.
        Then entries are moved into the compacted segment. Tombstones are removed last, so that each of them has been in
        the segment.
        """
        first, target, segment = replica.row.raft_start, machine.compaction_target, self.segment
        if segment is None:
            segment = SegmentRow(before=replica.row.anchor.offset, log_start=machine.log_start_offset)
        if segment.log_start < machine.log_start_offset:
            return CompactionStep(replica.generation, segment, first, log_start=machine.log_start_offset)
        if target is None:
            return None
        end = LogIndex(min(target.index, replica.node.persisted_index + 1))
        if first < end:
            return self._moving(replica, machine, segment, end)
        deletions_before = min(target.deletions_before, segment.before)
        if segment.deletions_before < deletions_before:
            return CompactionStep(replica.generation, segment, first, deletions_before=deletions_before)
        return None

    def _moving(
        self, replica: Replica, machine: PartitionMachine, segment: SegmentRow, end: LogIndex
    ) -> CompactionStep:
        """Plan a compaction step that moves the log entries before `end` into the compacted segment. The step is
        limited to about ``SLICE_BYTES``, because it lists its aborted transactions and a long log may have many."""
        assert machine.compaction_target is not None
        first, size, until = replica.row.raft_start, 0, machine.compaction_target.before
        for extent in replica.extents:
            size += extent.size
            if extent.last_index >= first and size >= SLICE_BYTES:
                end, until = LogIndex(min(end, extent.last_index + 1)), min(until, extent.next_offset)
                break
        aborted = tuple(machine.transactions.aborted_in(segment.before, until))
        return CompactionStep(replica.generation, segment, first, end, machine.compaction_target.before, aborted)

    def is_current(self, order: CompactionStep) -> bool:
        """Return whether the result of the compaction step `order` can still be used."""
        return self._order is order

    def offer(self, made: Slice) -> bool:
        """Queue the result of a compaction step for the next disk write. Return False if the step has been
        withdrawn."""
        if self._order is not made.order:
            return False
        self._made = made
        return True

    # -- the replica's round -----------------------------------------------------------------------------------------

    def take(self) -> Slice | None:
        """Return the pending compaction result, if there is one, for the caller to add to the next batch of disk
        writes.
        """
        made = self._made
        if made is not None:
            self.withdraw()
            self.segment = made.segment
            self._unwritten += 1
        return made

    def written(self) -> None:
        """Record that the compaction result returned by ``take`` is on disk."""
        self._unwritten -= 1
        assert self.segment is not None
        self.readable_before = self.segment.before

    @property
    def lets_trim(self) -> bool:
        """Whether retention may delete entries from the start of the log. It may not while the compacted segment is in
        use or still has records, which are older and must be deleted first.
        """
        return self.segment is None or not (self.segment.records or self._holds)

    def trimmed(self, before: Offset, log_start: Offset) -> SegmentRow:
        """Record that retention has deleted the log entries before offset `before` while the compacted segment was
        empty, and return the segment's updated metadata.
        """
        assert self.lets_trim
        assert self.segment is not None
        assert before <= log_start
        self.segment = replace(self.segment, before=max(self.segment.before, before), log_start=log_start)
        return self.segment


class LogCleaner:
    """Compacts the replicas of this node in the background. Call ``look`` when a replica may have work for it."""

    REST = 1
    """The pause after a slice, as a multiple of the time that the slice took."""
    REST_MIN_S = 0.005
    """The minimum pause after a slice."""

    def __init__(self, replicas: ReplicaManager, reader: LogReader) -> None:
        self._replicas = replicas
        self._reader = reader
        self._due: dict[GroupId, None] = {}
        """Groups that are waiting for a step, in order."""
        self._failed: dict[GroupId, CompactionState] = {}
        """Groups whose last slice failed for the first time."""
        self._wake = asyncio.Event()
        self.slices = 0
        """Number of slices written or discarded since the process started."""

    def look(self, replica: Replica) -> None:
        """Schedule `replica` for the log cleaner if it has compaction work."""
        if replica.compaction_state.is_due(replica):
            self._due[replica.id] = None
            self._wake.set()

    async def run(self) -> None:
        """Run compaction steps in the background until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._due:
                group_id = next(iter(self._due))
                del self._due[group_id]
                began = loop.time()
                if await self._slice(group_id):
                    await asyncio.sleep(max(self.REST_MIN_S, self.REST * (loop.time() - began)))

    async def _slice(self, group_id: GroupId) -> bool:
        """Run one compaction step for a Raft group, and return whether there was one to run. The group is scheduled
        again when the result is written to disk."""
        replica = self._replicas.group(group_id)
        compaction_state = None if replica is None else replica.compaction_state
        order = None if replica is None or compaction_state is None else compaction_state.order(replica)
        if replica is None or compaction_state is None or order is None:
            return False
        try:
            made = await self._reader.read(
                partial(make_slice, order=order, breathe=breathe), order.generation, "the compacted segment"
            )
        except (DataLoss, Unavailable) as error:
            self._failure(replica, compaction_state, order, error)
            return True
        self._failed.pop(group_id, None)
        self.slices += 1
        if compaction_state.offer(made):
            self._replicas.touch(group_id)
        else:
            self.look(replica)
        return True

    def _failure(
        self, replica: Replica, compaction_state: CompactionState, order: CompactionStep, error: DataLoss | Unavailable
    ) -> None:
        """Handle a read error during compaction. If the read fails twice, the replica counts as damaged, as for any
        other read. A replica that cannot be rebuilt stops compacting, keeps its log as it is, and continues to serve
        reads."""
        is_current = compaction_state.is_current(order) and self._replicas.group(replica.id) is replica
        compaction_state.withdraw()
        if isinstance(error, Unavailable) or not is_current:
            self._due[replica.id] = None  # the failure is temporary, or the data has been removed
        elif self._failed.get(replica.id) is not compaction_state:
            self._failed[replica.id] = compaction_state
            self._due[replica.id] = None
        else:
            _log.error("a partition cannot be compacted", group=replica.id, error=error.message)
            compaction_state.give_up()
            self._replicas.rebuilder.found(replica, error.message)


BREATH_S = 0.00005


def breathe() -> None:
    """Release the GIL briefly when called on a worker thread. Otherwise the event loop would wait milliseconds each
    time it needs the GIL."""
    if threading.current_thread() is not threading.main_thread():
        time.sleep(BREATH_S)
