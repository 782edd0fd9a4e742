"""Measures a range of a log in records, bytes and age, for the limits in ``depth``. Pure."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import replace

from raftmq.frozen import frozen
from raftmq.ids import Offset
from raftmq.replica.log import Extents
from raftmq.settings import DepthLimit

SPARE = 32
"""Where the oldest are dropped, a 32nd of the limit more goes than has to: a trim need not come with every batch."""


@frozen
class Depth:
    records: int
    bytes: int
    """Of entries with records, as they are stored. Of one that is partly read, the share of its unread records."""
    age_ms: int
    """Since the oldest of them was appended, or the last of its extent: nothing is taken for older than it is. 0 if
    there are none."""

    def with_batch(self, count: int, size: int) -> Depth:
        return Depth(self.records + count, self.bytes + size, self.age_ms)

    def beyond(self, limit: DepthLimit, part: int = 1, whole: int = 1) -> tuple[str, int, int] | None:
        """(measure, depth, limit) where the depth is more than `part` / `whole` of `limit`; None: it is not."""
        for measure, depth, most in (
            ("records", self.records, limit.max_records),
            ("bytes", self.bytes, limit.max_bytes),
            ("age_ms", self.age_ms, limit.max_age_ms),
        ):
            if most and depth * whole > most * part:
                return measure, depth, most
        return None


def measured(extents: Extents, low: Offset, end: Offset, in_flight: int, wall_ms: int) -> Depth:
    """The depth from `low` to `end`; `in_flight`: bytes that are appended and not in `extents` yet."""
    if not extents.hidden:
        return _of_offsets(extents, low, end, in_flight, wall_ms)
    low = Offset(extents.hidden.skip(low))
    if low >= end:
        return Depth(0, 0, 0)
    hidden, hidden_bytes = extents.hidden.between(low, end)
    whole = _of_offsets(extents, low, end, in_flight, wall_ms)
    return Depth(whole.records - hidden, max(0, whole.bytes - hidden_bytes), whole.age_ms)


def _of_offsets(extents: Extents, low: Offset, end: Offset, in_flight: int, wall_ms: int) -> Depth:
    """As ``measured``, but every offset counts as a record."""
    size = extents.record_bytes
    for extent in extents:
        if extent.next_offset > low:
            if low > extent.first_offset:
                count = extent.next_offset - extent.first_offset
                size -= extent.record_bytes * (low - extent.first_offset) // count
            return Depth(end - low, size + in_flight, max(0, extents.age_ms(extent, wall_ms)))
        size -= extent.record_bytes
    return Depth(end - low, size + in_flight, 0)


def start_that_fits(
    limit: DepthLimit, extents: Extents, low: Offset, end: Offset, in_flight: int, wall_ms: int
) -> Offset:
    """The log start from which on what there is, `in_flight` and the batch that wants in, is within `limit`, with a
    little to spare. `end`: after that batch. It may lie within a batch: the rest of one that is too large stays."""
    records, most = limit.max_records - limit.max_records // SPARE, limit.max_bytes - limit.max_bytes // SPARE
    if extents.hidden.visible(low, end) < end - low:  # the arithmetic below takes every offset for a record
        wanted = replace(limit, max_records=records, max_bytes=most)

        def fits(start: int) -> bool:
            return measured(extents, Offset(start), end, in_flight, wall_ms).beyond(wanted) is None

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
