"""How the bases of a node's replicas are brought forward, slice by slice, while everything else goes on.

    event loop   order ───────────┐            ┌──> next round: changes, rows, entries that go ──> written
    thread                        └──> slice ──┘                                                        │
                  next order <──── a pause <────────────────────────────────────────────────────────────┘

The state machine says how far a partition is to be compacted (``partition.compaction``); `replica.base` says what that
means. Here it is made sure that

- **a slice is written whole, or not at all**, in one batch with the removal of the entries that have moved, and with
  the derived state, which could not be replayed without them. Whatever happens to the process, the next one goes on
  from what the rows say.
- **a slice fits what it is written on.** It belongs to one order, and an order to the base and the log as they were. A
  trim, a snapshot or a damaged replica takes the order back, and what comes of it is thrown away.
- **entries leave the base's way in order.** A trim removes entries whose records can no longer be read. While the base
  still holds earlier records, these go first: a base that ends before its log begins would lack records.
- **others come first.** A node computes one slice at a time, rests between two, and a slice is a few hundred KiB.

While a snapshot of a replica is being sent its base stands still (``CompactionState.held``).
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
from raftmq.core.partition.machine import PartitionMachine
from raftmq.core.records.base import SegmentRow
from raftmq.errors import DataLoss, Unavailable
from raftmq.node.replica.compaction.segment import SLICE_BYTES, CompactionStep, Slice, make_slice

if TYPE_CHECKING:
    from raftmq.node.replica.manager import ReplicaManager
    from raftmq.node.replica.replica import Replica
    from raftmq.node.replica.snapshots.transfer import LogReader

_log = structlog.get_logger(__name__)


class CompactionState:
    """The base of one replica, as the event loop sees it."""

    def __init__(self, segment: SegmentRow | None) -> None:
        self.segment = segment
        """As of the newest round. None: there is none."""
        self.readable_before = Offset(0) if segment is None else segment.before
        """Readers find what lies before this in the base; it is on disk."""
        self._order: CompactionStep | None = None
        """What a slice is being made for."""
        self._made: Slice | None = None
        self._unwritten = 0
        self._holds = 0
        self._is_broken = False

    def give_up(self) -> None:
        """Nothing more is done for this base."""
        self._is_broken = True

    def is_due(self, replica: Replica) -> bool:
        """Whether there is anything to do for this base, now or once the disk has caught up."""
        machine, segment = replica.machine, self.segment
        target = machine.compaction_target if isinstance(machine, PartitionMachine) else None
        if segment is None:
            return target is not None and replica.row.raft_start < target.index
        return segment.log_start < machine.log_start_offset or (
            target is not None
            and (
                replica.row.raft_start < target.index
                or segment.deletions_before < min(target.deletions_before, segment.before)
            )
        )

    @property
    def is_settled(self) -> bool:
        """Whether the disk has the base as it is here."""
        return not self._unwritten

    @contextmanager
    def held(self) -> Iterator[None]:
        """The base stands still meanwhile, and so does the beginning of the log."""
        self._holds += 1
        self.withdraw()
        try:
            yield
        finally:
            self._holds -= 1

    def withdraw(self) -> None:
        """The base, or the beginning of the log, is another now: what is being made for them fits no more."""
        self._order = self._made = None

    # -- one slice ---------------------------------------------------------------------------------------------------

    def order(self, replica: Replica) -> CompactionStep | None:
        """What to make a slice for. None: nothing now."""
        machine = replica.machine
        if self._order is not None or self._unwritten or self._holds or self._is_broken or replica.is_out_of_service:
            return None
        self._order = self._next(replica, machine) if isinstance(machine, PartitionMachine) else None
        return self._order

    def _next(self, replica: Replica, machine: PartitionMachine) -> CompactionStep | None:
        """First what is before the start of the log goes, as trims wait for it; then entries move; deletions go last,
        so that each of them was in the base."""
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
        """Entries up to `end`, but not many more than a slice takes: a long log may have many aborted transactions."""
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
        """Whether what comes of `order` can still be used."""
        return self._order is order

    def offer(self, made: Slice) -> bool:
        """A slice is there, for the next round. False: it has come too late."""
        if self._order is not made.order:
            return False
        self._made = made
        return True

    # -- the replica's round -----------------------------------------------------------------------------------------

    def take(self) -> Slice | None:
        """The slice that is to be written in this round, if there is one."""
        made = self._made
        if made is not None:
            self.withdraw()
            self.segment = made.segment
            self._unwritten += 1
        return made

    def written(self) -> None:
        """The disk has the slice that was taken."""
        self._unwritten -= 1
        assert self.segment is not None
        self.readable_before = self.segment.before

    @property
    def lets_trim(self) -> bool:
        """Whether the log may lose entries whose records can no longer be read. Those of a base are earlier still, and
        have to go first."""
        return self.segment is None or not (self.segment.records or self._holds)

    def trimmed(self, before: Offset, log_start: Offset) -> SegmentRow:
        """The base, which is empty, after the log has come to begin at `before`."""
        assert self.lets_trim
        assert self.segment is not None
        assert before <= log_start
        self.segment = replace(self.segment, before=max(self.segment.before, before), log_start=log_start)
        return self.segment


class LogCleaner:
    """Brings the bases of this node's replicas forward. ``look`` says that there may be something to do."""

    REST = 1
    """After a slice the node folds nothing for so many times as long as that took ..."""
    REST_MIN_S = 0.005
    """... and for so long at least."""

    def __init__(self, replicas: ReplicaManager, reader: LogReader) -> None:
        self._replicas = replicas
        self._reader = reader
        self._due: dict[GroupId, None] = {}
        """Whose turn is next, first."""
        self._failed: dict[GroupId, CompactionState] = {}
        """Whose slice could not be made, the first time."""
        self._wake = asyncio.Event()
        self.slices = 0
        """Written, or thrown away, since the start."""

    def look(self, replica: Replica) -> None:
        """Something of `replica` may have changed."""
        if replica.compaction_state.is_due(replica):
            self._due[replica.id] = None
            self._wake.set()

    async def run(self) -> None:
        """Until cancelled."""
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
        """Make one slice, if there is one to be made now. The round that writes it has the group looked at again."""
        replica = self._replicas.group(group_id)
        compaction_state = None if replica is None else replica.compaction_state
        order = None if replica is None or compaction_state is None else compaction_state.order(replica)
        if replica is None or compaction_state is None or order is None:
            return False
        try:
            made = await self._reader.read(
                partial(make_slice, order=order, breathe=breathe), order.generation, "a base"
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
        """What cannot be read the second time is damaged, as with all reads. A replica that cannot start over keeps its
        log as it is from then on, and is read as ever."""
        is_current = compaction_state.is_current(order) and self._replicas.group(replica.id) is replica
        compaction_state.withdraw()
        if isinstance(error, Unavailable) or not is_current:
            self._due[replica.id] = None  # in a moment, or what was to be read has gone
        elif self._failed.get(replica.id) is not compaction_state:
            self._failed[replica.id] = compaction_state
            self._due[replica.id] = None
        else:
            _log.error("a partition cannot be compacted", group=replica.id, error=error.message)
            compaction_state.give_up()
            self._replicas.rebuilder.found(replica, error.message)


BREATH_S = 0.00005


def breathe() -> None:
    """On a thread beside the event loop: let that have the interpreter. It would wait for milliseconds else, each time
    that it needs it."""
    if threading.current_thread() is not threading.main_thread():
        time.sleep(BREATH_S)
