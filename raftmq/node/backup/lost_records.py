"""Fills the gaps that lost tiered objects have left in the log of a backup.

A log has no holes, so each lost entry becomes a placeholder, like one that an operator has given up. All other records
keep their offsets.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raftmq.core.records.batch import GAP_MAX
from raftmq.core.records.log_entry import CorruptEntry, LogEntry
from raftmq.core.records.placeholders import placeholder
from raftmq.node.backup.file_format import LostRecords
from raftmq.node.io_interfaces import SnapshotHead


class GapFiller:
    """Takes the entries of one partition's backup in order, and returns those of the restored log."""

    def __init__(self, head: SnapshotHead, lost: Sequence[LostRecords]) -> None:
        self._gap_ends = {loss.last_index for loss in lost}
        self._next_index: int = head.raft_start
        self._next_offset: int = head.anchor.offset

    def take(self, entries: Sequence[LogEntry]) -> Iterator[LogEntry]:
        """Raises CorruptEntry."""
        for entry in entries:
            for index in range(self._next_index, entry.index) if entry.index - 1 in self._gap_ends else ():
                if entry.base_offset < self._next_offset:
                    raise CorruptEntry(f"entry {entry.index} begins before the end of the previous entry")
                offsets = range(self._next_offset, entry.base_offset)[:GAP_MAX]
                yield placeholder(index, entry.term, offsets, entry.log_tick, entry.wall_ms)
                self._next_offset += len(offsets)
            yield entry
            self._next_index, self._next_offset = entry.index + 1, entry.next_offset
