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
from raftmq.core.records.compacted_segment import SegmentRow
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.replica.interfaces import ReplicaState


@frozen
class Slice:
    """The changes that a compaction step makes to the compacted segment. They cover the whole step, or only its first
    part if the step is large."""

    order: object
    """The step, as it was passed to ``CompactionState.begin``."""
    segment: SegmentRow
    rows: tuple[tuple[bytes, bytes | None], ...]
    """Changes to the segment, including its own row."""
    last: LogEntry | None = None
    """The last entry whose records have all moved. It is removed from the log with all earlier entries."""


class CompactionState:
    """The progress of log compaction in one replica: the summary of its compacted segment and the step in progress. It
    is used on the event loop's thread.
    """

    def __init__(self, segment: SegmentRow | None) -> None:
        self.segment = segment
        """The segment's metadata as of the latest write batch, or None if there is no segment."""
        self.readable_before = Offset(0) if segment is None else segment.before
        """Records below this offset are read from the segment, and are on disk."""
        self._order: object = None
        """The step whose slice is being computed."""
        self._made: Slice | None = None
        self._unwritten = 0
        self._holds = 0
        self._is_broken = False

    def suspend(self) -> None:
        """Stop compacting this replica, until ``resume``."""
        self._is_broken = True

    def resume(self) -> None:
        self._is_broken = False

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
        return not self._unwritten

    @contextmanager
    def pause(self) -> Iterator[None]:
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

    @property
    def is_ready(self) -> bool:
        """Whether another step may begin."""
        return self._order is None and not (self._unwritten or self._holds or self._is_broken)

    def begin(self, order: object) -> None:
        """Record that the slice of the step `order` is being computed."""
        assert self.is_ready
        self._order = order

    def is_current(self, order: object) -> bool:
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

    def on_written(self) -> None:
        """Record that the compaction result returned by ``take`` is on disk."""
        self._unwritten -= 1
        assert self.segment is not None
        self.readable_before = self.segment.before

    @property
    def allows_trim(self) -> bool:
        """Whether retention may delete entries from the start of the log. It may not while the compacted segment is in
        use or still has records, which are older and must be deleted first.
        """
        return self.segment is None or not (self.segment.records or self._holds)

    def on_trimmed(self, before: Offset, log_start: Offset) -> SegmentRow:
        """Record that retention has deleted the log entries before offset `before` while the compacted segment was
        empty, and return the segment's updated metadata.
        """
        assert self.allows_trim
        assert self.segment is not None
        assert before <= log_start
        self.segment = replace(self.segment, before=max(self.segment.before, before), log_start=log_start)
        return self.segment
