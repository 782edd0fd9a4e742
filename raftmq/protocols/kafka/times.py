"""Searches records by their timestamps, although the log knows only when they were appended.

Records are roughly in timestamp order: producers' clocks differ a little, and replayed history keeps its order. A
binary search, which reads one batch per step, finds the position `SKEW_MS` before the timestamp, and a scan from there
finds the record. The record with the highest timestamp can be anywhere, so that search reads every batch once.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass

from raftmq.common.ids import GroupId, Offset
from raftmq.core.records.batch import open_records
from raftmq.node.interfaces import BatchRow
from raftmq.v1 import types_pb2

SKEW_MS = 1_000
"""The most by which a record's timestamp may be lower than that of an earlier record."""
AT_ONCE_BYTES = 1024 * 1024
PARTITIONS_MAX = 10_000

Read = Callable[[Offset, int], Awaitable[Sequence[BatchRow]]]
"""A function from (offset, bytes) to the batches from that offset on, or from the next record if it was removed. It
returns at least one batch if any exists."""


async def first_since(
    read: Read, start: Offset, end: Offset, at_ms: int, *, by_log: bool = False
) -> tuple[Offset, int] | None:
    """Return the offset and timestamp of the first record in [`start`, `end`) at or after `at_ms`, or None.

    `by_log` means that the topic uses LogAppendTime.
    """
    low, high = start, end
    while low < high:
        middle = Offset(low + (high - low) // 2)
        batch = next(iter(await read(middle, 1)), None)
        if batch is not None and _latest_ms(batch, by_log) < at_ms - SKEW_MS:
            low = batch.next_offset
        else:
            high = middle if batch is None else min(middle, batch.base_offset)
    while low < end and (batches := await read(low, AT_ONCE_BYTES)):
        for batch in batches:
            if _latest_ms(batch, by_log) >= at_ms and (found := _first_in(batch, low, at_ms, by_log)) is not None:
                return found
            low = batch.next_offset
    return None


async def last_batch(read: Read, start: Offset, end: Offset) -> BatchRow | None:
    """Return the batch with the last record in [`start`, `end`), or None if there is none.

    This takes one read, or a binary search if log compaction has removed the records at the end.
    """
    found, low, high, middle = None, start, end, Offset(end - 1)
    while low < high:
        batch = next(iter(await read(middle, 1)), None)
        if batch is None:
            high = middle
        else:
            found, low = batch, batch.next_offset
        middle = Offset((low + high) // 2)
    return found


@dataclass(slots=True)
class _Newest:
    """The batch with the highest timestamp before `scanned_until`. `begin` is -1 if there is none."""

    scanned_until: Offset
    begin: Offset = Offset(-1)
    time_ms: int = -1


class NewestRecords:
    """Finds the record with the highest timestamp.

    It remembers how far it has scanned each partition, so the next call resumes there, even after a timeout.
    """

    def __init__(self) -> None:
        self._known: dict[GroupId, _Newest] = {}

    async def find(self, partition: GroupId, read: Read, start: Offset, end: Offset) -> tuple[Offset, int] | None:
        """Return the offset and timestamp of the first record with the highest timestamp in [`start`, `end`), or
        None."""
        known = self._known.get(partition)
        if is_new := known is None or known.begin < start:  # the newest one is deleted, or may be
            if len(self._known) >= PARTITIONS_MAX:
                self._known.clear()
            known = self._known[partition] = _Newest(start)
        while known.scanned_until < end and (batches := await read(known.scanned_until, AT_ONCE_BYTES)):
            for batch in batches:
                if (time_ms := _latest_ms(batch)) > known.time_ms:
                    known.begin, known.time_ms = max(batch.base_offset, start), time_ms
                known.scanned_until = batch.next_offset
        if known.begin < 0:
            return None
        found = [one for batch in await read(known.begin, 1) for one in _times_in(batch, start)]
        newest = max(found, key=lambda one: (one[1], -one[0]), default=None)
        if not is_new and (newest is None or newest[1] < known.time_ms):  # replaced by a record with an earlier time
            del self._known[partition]
            return await self.find(partition, read, start, end)
        return newest


def _latest_ms(batch: BatchRow, by_log: bool = False) -> int:
    if by_log:  # of a compacted part, batches have the time of their first record; the others were in the same second
        return batch.wall_ms - batch.wall_ms % 1000 + 999 if batch.span else batch.wall_ms
    return types_pb2.BatchHeader.FromString(batch.header).last_timestamp_ms or batch.wall_ms


def _first_in(batch: BatchRow, start: Offset, at_ms: int, by_log: bool) -> tuple[Offset, int] | None:
    if by_log:
        first = next(_times_in(batch, start), None) if batch.span else (max(batch.base_offset, start), 0)
        return None if first is None else (first[0], batch.wall_ms)
    return next((found for found in _times_in(batch, start) if found[1] >= at_ms), None)


def _times_in(batch: BatchRow, start: Offset) -> Iterator[tuple[Offset, int]]:
    """Yield the offset and timestamp of the batch's records from `start` on."""
    header = types_pb2.BatchHeader.FromString(batch.header)
    for position, record in enumerate(open_records(header, batch.payload)):
        offset = Offset(batch.base_offset + (record.offset_delta if record.HasField("offset_delta") else position))
        if offset >= start:
            yield offset, record.timestamp_ms or batch.wall_ms
