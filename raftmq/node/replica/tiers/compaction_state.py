"""The progress of log compaction in one replica, and the choice of its next step. ``cleaner`` carries the steps out."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from raftmq.common.ids import LogIndex, Offset
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.compacted_segment import SegmentRow
from raftmq.node.partition.compaction.segment import SLICE_BYTES, CompactionStep, Slice
from raftmq.node.replica.interfaces import ReplicaState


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
        """Stop compacting this replica, until ``resume``."""
        self._is_broken = True

    def resume(self) -> None:
        self._is_broken = False

    def is_due(self, replica: ReplicaState) -> bool:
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

    def order(self, replica: ReplicaState) -> CompactionStep | None:
        """Plan and return the next compaction step, or return None if no step can run now."""
        machine = replica.machine
        if self._order is not None or self._unwritten or self._holds or self._is_broken or replica.is_out_of_service:
            return None
        self._order = self._next(replica, machine) if isinstance(machine, PartitionMachine) else None
        return self._order

    def _next(self, replica: ReplicaState, machine: PartitionMachine) -> CompactionStep | None:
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
        self, replica: ReplicaState, machine: PartitionMachine, segment: SegmentRow, end: LogIndex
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
