"""The state of one replica's compacted segment, which changes one *slice* at a time.

The replica only stores slices, in step with the trims and snapshots of its log. ``node.partition.compaction`` computes
them.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Offset
from raftmq.core.records.compacted_segment import SegmentSummary
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.replica.interfaces import ReplicaState


@frozen
class CompactionSlice:
    """The changes that a compaction step makes to the compacted segment. They cover the whole step, or only its first
    part if the step is large."""

    order: object
    """The step, as it was passed to ``CompactionState.begin``."""
    segment: SegmentSummary
    rows: tuple[tuple[bytes, bytes | None], ...]
    """Changes to the segment, including its own row."""
    last: LogEntry | None = None
    """The last entry whose records have all moved. It is removed from the log with all earlier entries."""


class CompactionState:
    """The progress of log compaction in one replica: the summary of its compacted segment and the step in progress. It
    is used on the event loop's thread.
    """

    def __init__(self, segment: SegmentSummary | None) -> None:
        self.segment = segment
        """The segment's metadata as of the latest write batch, or None if there is no segment."""
        self.readable_before = Offset(0) if segment is None else segment.before
        """Records below this offset are read from the segment, and are on disk."""
        self._current_step: object = None
        """The step whose slice is being computed."""
        self._pending_slice: CompactionSlice | None = None
        self._unwritten_slice_count = 0
        self._hold_count = 0
        self._is_suspended = False

    def suspend(self) -> None:
        """Stop compacting this replica, until ``resume``."""
        self._is_suspended = True

    def resume(self) -> None:
        self._is_suspended = False

    def is_due(self, replica: ReplicaState) -> bool:
        """Return whether there is compaction work to do, now or once pending writes have reached the disk."""
        machine = replica.machine
        target = machine.compaction_target
        if target is None:
            return False
        segment = self.segment
        if replica.row.raft_start < target.index:
            return True
        return segment is not None and (
            segment.log_start < machine.log_start_offset
            or segment.deletions_before < min(target.deletions_before, segment.before)
        )

    @property
    def is_settled(self) -> bool:
        """Whether every change to the compacted segment has been written to disk."""
        return not self._unwritten_slice_count

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Pause compaction for the duration of the block, so that the compacted segment and the start of the log do not
        change."""
        self._hold_count += 1
        self.discard_step()
        try:
            yield
        finally:
            self._hold_count -= 1

    def discard_step(self) -> None:
        """Discard the compaction step in progress, because the compacted segment or the start of the log has
        changed.
        """
        self._current_step = self._pending_slice = None

    # -- one slice ---------------------------------------------------------------------------------------------------

    @property
    def may_begin_step(self) -> bool:
        """Whether another step may begin."""
        return self._current_step is None and not (
            self._unwritten_slice_count or self._hold_count or self._is_suspended
        )

    def begin(self, order: object) -> None:
        """Record that the slice of the step `order` is being computed."""
        assert self.may_begin_step
        self._current_step = order

    def is_current(self, order: object) -> bool:
        """Return whether the result of the compaction step `order` can still be used."""
        return self._current_step is order

    def offer(self, made: CompactionSlice) -> bool:
        """Queue the result of a compaction step for the next disk write. Return False if the step has been
        withdrawn."""
        if self._current_step is not made.order:
            return False
        self._pending_slice = made
        return True

    # -- the replica's round -----------------------------------------------------------------------------------------

    def take(self) -> CompactionSlice | None:
        """Return the pending compaction result, if there is one, for the caller to add to the next batch of disk
        writes.
        """
        made = self._pending_slice
        if made is not None:
            self.discard_step()
            self.segment = made.segment
            self._unwritten_slice_count += 1
        return made

    def on_written(self) -> None:
        """Record that the compaction result returned by ``take`` is on disk."""
        self._unwritten_slice_count -= 1
        assert self.segment is not None
        self.readable_before = self.segment.before

    @property
    def allows_trim(self) -> bool:
        """Whether retention may delete entries from the start of the log. It may not while the compacted segment is in
        use or still has records, which are older and must be deleted first.
        """
        return self.segment is None or not (self.segment.records or self._hold_count)

    def on_trimmed(self, before: Offset, log_start: Offset) -> SegmentSummary:
        """Record that retention has deleted the log entries before offset `before` while the compacted segment was
        empty, and return the segment's updated metadata.
        """
        assert self.allows_trim
        assert self.segment is not None
        assert before <= log_start
        self.segment = replace(self.segment, before=max(self.segment.before, before), log_start=log_start)
        return self.segment
