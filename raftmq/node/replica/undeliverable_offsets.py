"""Counts the offsets of a log that consumers never receive: transaction markers, the records of aborted
transactions, and the gaps of a mirrored topic.

Depth limits must not count these offsets. A consumer cannot commit past a record that it never receives, so they could
keep a partition full forever. The index is built from the headers of applied entries, like ``log.Extents``, and is
stored with them. Records of an open transaction count as visible, because they may still be committed.

Hidden offsets are kept as *runs*, with running totals, so that a query is one binary search. To bound memory, old runs
are merged across the visible records between them. Counts from an offset inside a merged run are too high by at most
those records, and runs are merged only if 64 times as many visible records follow. So a count of visible records is
never too low, at most a 64th too high, and exact where there is nothing to read. A sparse mirrored batch is one such
run from the start, so a count from inside it is too high by at most its records.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter
from typing import NamedTuple

from raftmq.core.records.batch import (
    FLAG_COMMIT,
    FLAG_CONTROL,
    FLAG_TRANSACTIONAL,
    MIRRORED_VERSION,
    TRANSACTION_VERSION,
)
from raftmq.core.records.log_entry import LogEntry
from raftmq.internal.v1.log_summary_pb2 import LogSummary
from raftmq.v1 import types_pb2

MERGE_EVERY = 1_024
"""Number of new runs after which runs are merged."""
PRECISION = 64
_END = attrgetter("end")

_HIDING_VERSIONS = (TRANSACTION_VERSION, MIRRORED_VERSION)


class _HiddenRange(NamedTuple):
    """The offsets in [`first`, `end`), of which `records` are hidden and take `size` bytes in the log."""

    first: int
    end: int
    records: int
    size: int
    records_before: int = 0
    """The sum of `records` over all earlier runs."""
    size_before: int = 0

    @property
    def visible(self) -> int:
        return self.end - self.first - self.records

    def merge(self, later: _HiddenRange) -> _HiddenRange:
        return self._replace(end=later.end, records=self.records + later.records, size=self.size + later.size)


class HiddenOffsets:
    """An index of the offsets in one replica's log that consumers never receive: transaction markers and aborted
    records."""

    __slots__ = ("_merge_threshold", "_open", "_ranges")

    def __init__(self) -> None:
        self._ranges: list[_HiddenRange] = []
        self._open: dict[int, list[_HiddenRange]] = {}
        """The batches of open transactions, by producer id."""
        self._merge_threshold = MERGE_EVERY

    def __len__(self) -> int:
        """Return the number of ranges of undeliverable offsets in memory."""
        return len(self._ranges)

    def store(self, summary: LogSummary) -> None:
        """Add this index to the stored summary of its log."""
        summary.hidden_ranges.extend([number for run in self._ranges for number in run[:4]])
        for producer, batches in self._open.items():
            summary.open_ranges.extend([number for run in batches for number in (producer, *run[:4])])

    @classmethod
    def from_summary(cls, summary: LogSummary) -> HiddenOffsets:
        """Raises ValueError if `summary` is malformed."""
        hidden = cls()
        records_before = size_before = 0
        for first, end, records, size in zip(*[iter(summary.hidden_ranges)] * 4, strict=True):
            hidden._ranges.append(_HiddenRange(first, end, records, size, records_before, size_before))
            records_before = records_before + records
            size_before = size_before + size
        for producer, *run in zip(*[iter(summary.open_ranges)] * 5, strict=True):
            hidden._open.setdefault(producer, []).append(_HiddenRange(*run))
        return hidden

    def add(self, entry: LogEntry) -> None:
        """Record an applied entry. Its payload is not needed."""
        if entry.version not in _HIDING_VERSIONS or not entry.count:
            return
        header = types_pb2.BatchHeader.FromString(entry.inline)
        run = _HiddenRange(entry.base_offset, entry.next_offset, entry.count, entry.stored_bytes)
        if entry.version == MIRRORED_VERSION:
            if header.flags & FLAG_CONTROL:
                self._insert([run])
            elif header.count < entry.count:
                self._insert([run._replace(records=entry.count - header.count, size=0)])
        elif header.flags & FLAG_CONTROL:
            batches = self._open.pop(header.producer_id, [])
            self._insert([run] if header.flags & FLAG_COMMIT else [*batches, run])
        elif header.flags & FLAG_TRANSACTIONAL:
            batches = self._open.setdefault(header.producer_id, [])
            batches.append(batches.pop().merge(run) if batches and batches[-1].end == run.first else run)

    def prepend(self, ranges: list[tuple[int, int, int, int]]) -> None:
        """Add ranges that precede all others, each as its first offset, end, hidden records and their size."""
        if ranges:
            self._insert([_HiddenRange(*bounds) for bounds in ranges])

    def drop_below(self, offset: int) -> None:
        """Forget the ranges of undeliverable offsets that end at or before `offset`, where the log now begins."""
        del self._ranges[: bisect_right(self._ranges, offset, key=_END)]

    def visible(self, first: int, end: int) -> int:
        """Return the number of records in [`first`, `end`) that consumers can receive."""
        return end - first - self.between(first, end)[0]

    def between(self, first: int, end: int) -> tuple[int, int]:
        """Return the number of offsets in [`first`, `end`) that consumers never receive, and their size in bytes."""
        if not self._ranges or first >= end:
            return 0, 0
        (records_before, size_before), (records, size) = (
            self._count_and_bytes_before(first),
            self._count_and_bytes_before(end),
        )
        return records - records_before, size - size_before

    def skip(self, offset: int) -> int:
        """Return `offset`, or the end of the range that contains it if consumers never receive any offset in that
        range.
        """
        at = bisect_right(self._ranges, offset, key=_END)
        if at < len(self._ranges) and (run := self._ranges[at]).first <= offset and not run.visible:
            return run.end
        return offset

    def _count_and_bytes_before(self, offset: int) -> tuple[int, int]:
        """Return the cumulative count and size of the undeliverable offsets before `offset`. In a range that mixes
        undeliverable and deliverable offsets, the undeliverable ones are assumed to come first.
        """
        run = self._ranges[min(bisect_right(self._ranges, offset, key=_END), len(self._ranges) - 1)]
        records = max(0, min(offset - run.first, run.records))
        return run.records_before + records, run.size_before + run.size * records // run.records

    def _insert(self, new: list[_HiddenRange]) -> None:
        """Add ranges of undeliverable offsets, given in ascending order. The ranges of an aborted transaction may lie
        between existing ranges, but not inside one.
        """
        runs = self._ranges
        at = bisect_right(runs, new[0].first, key=_END)
        later, runs[at:] = runs[at:], []
        for run in sorted([*later, *new]):
            if not runs:
                runs.append(run)
            elif run.first == (last := runs[-1]).end and not (last.visible or run.visible):
                runs[-1] = last.merge(run)
            else:
                runs.append(_HiddenRange(*run[:4], last.records_before + last.records, last.size_before + last.size))
        if len(runs) >= self._merge_threshold:
            self._merge_adjacent_ranges()

    def _merge_adjacent_ranges(self) -> None:
        """Save memory by merging neighbouring ranges of undeliverable offsets, at a small loss of precision. Ranges
        from the first open transaction on stay separate, because records there may still be aborted.
        """
        first, *others = self._ranges
        decided = min((batches[0].first for batches in self._open.values()), default=self._ranges[-1].end)
        kept = [first]
        for run in others:
            joined = kept[-1].merge(run)
            if joined.visible * PRECISION <= self.visible(run.end, decided):
                kept[-1] = joined
            else:
                kept.append(run)
        self._ranges, self._merge_threshold = kept, len(kept) + MERGE_EVERY
