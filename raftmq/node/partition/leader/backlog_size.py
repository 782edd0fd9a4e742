"""Measures a range of a log in records, bytes and age, for backlog limits. This module does no I/O."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import replace

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Offset
from raftmq.node.replica.log import Extents
from raftmq.settings import DepthLimit

SPARE = 32
"""Dropping the oldest records removes an extra 32nd of the limit, so that not every batch needs a trim."""


@frozen
class Depth:
    """The size of a range of a log, in records, bytes and age."""

    records: int
    bytes: int
    """Stored size of the entries with records. A partly read entry counts in proportion to its unread records."""
    age_ms: int
    """Age of the oldest record, or 0 if there is none. It is measured from the last append in that record's extent, so
    it is never too high."""

    def with_batch(self, count: int, size: int) -> Depth:
        return Depth(self.records + count, self.bytes + size, self.age_ms)

    def exceeded_limit(self, limit: DepthLimit, part: int = 1, whole: int = 1) -> tuple[str, int, int] | None:
        """Check this backlog against `limit`, scaled by `part` / `whole`. Return the name, value and limit of the first
        measure (records, bytes or age) that is exceeded, or None.
        """
        for measure, depth, most in (
            ("records", self.records, limit.max_records),
            ("bytes", self.bytes, limit.max_bytes),
            ("age_ms", self.age_ms, limit.max_age_ms),
        ):
            if most and depth * whole > most * part:
                return measure, depth, most
        return None


def measure_depth(extents: Extents, low: Offset, end: Offset, in_flight: int, wall_ms: int) -> Depth:
    """Return the record count, size and age of the log from offset `low` to `end`. `in_flight` is the number of bytes
    that were appended but are not yet in the log's size summaries, `extents`.
    """
    if not extents.hidden:
        return _measure_raw_depth(extents, low, end, in_flight, wall_ms)
    low = Offset(extents.hidden.skip(low))
    if low >= end:
        return Depth(0, 0, 0)
    hidden, hidden_bytes = extents.hidden.between(low, end)
    whole = _measure_raw_depth(extents, low, end, in_flight, wall_ms)
    return Depth(whole.records - hidden, max(0, whole.bytes - hidden_bytes), whole.age_ms)


def _measure_raw_depth(extents: Extents, low: Offset, end: Offset, in_flight: int, wall_ms: int) -> Depth:
    """Return the record count, size and age of the log from offset `low` to `end`, counting transaction markers and
    aborted records too."""
    size = extents.record_bytes
    for extent in extents:
        if extent.next_offset > low:
            if low > extent.first_offset:
                count = extent.next_offset - extent.first_offset
                size -= extent.record_bytes * (low - extent.first_offset) // count
            return Depth(end - low, size + in_flight, max(0, extents.age_ms(extent, wall_ms)))
        size -= extent.record_bytes
    return Depth(end - low, size + in_flight, 0)


def start_offset_within_limit(
    limit: DepthLimit, extents: Extents, low: Offset, end: Offset, in_flight: int, wall_ms: int
) -> Offset:
    """Return the offset before which records must be dropped for the backlog to fit within `limit`, with some headroom.

    The backlog includes the `in_flight` bytes and the incoming batch, and `end` is the offset after that batch. The
    result may lie within a batch, so the last records of an oversized batch are kept.
    """
    records = limit.max_records - limit.max_records // SPARE
    most = limit.max_bytes - limit.max_bytes // SPARE
    if extents.hidden.visible(low, end) < end - low:  # the arithmetic below assumes that every offset is a record
        wanted = replace(limit, max_records=records, max_bytes=most)

        def fits(start: int) -> bool:
            return measure_depth(extents, Offset(start), end, in_flight, wall_ms).exceeded_limit(wanted) is None

        return Offset(low + bisect_left(range(low, end), True, key=fits))
    start = max(low, Offset(end - records)) if records else low
    left = extents.record_bytes + in_flight
    for extent in extents:
        too_old = limit.max_age_ms > 0 and extents.age_ms(extent, wall_ms) > limit.max_age_ms
        if extent.next_offset > start and not too_old:
            too_much = left - most if limit.max_bytes else 0
            if too_much <= 0:
                break
            if too_much < extent.record_bytes:
                count = extent.next_offset - extent.first_offset
                start = max(start, Offset(extent.first_offset - -too_much * count // extent.record_bytes))
                break
        left -= extent.record_bytes
        start = max(start, extent.next_offset)
    else:
        start = end if 0 < limit.max_bytes < left else start
    return start
