"""Scans an offset range of one partition for records, and merges the results of several partitions into a page."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from heapq import merge
from itertools import islice

from raftmq.errors import DataLoss, OffsetOutOfRange
from raftmq.node.scheduling.scheduler import pause
from raftmq.v1 import broker_pb2, monitoring_pb2, types_pb2

NEWEST = 10_000
NEWEST_MAX = 100_000
LIMIT = 100
LIMIT_MAX = 1_000
STEP_FIRST, STEP_MAX = 8, 2_000
"""Number of records scanned per step. Steps start small, because the record size is not yet known."""
LISTED_BYTES = 8 * 1024 * 1024
"""Byte budget of a search without a filter. It returns a shorter page rather than read more."""

Read = Callable[[int], Awaitable[broker_pb2.FetchResponse]]
"""Reads some plain records of the partition, starting at an offset."""


class Scan:
    """A search of one offset range in one partition. If it stops early, `rest` is the part of the range left
    to search.
    """

    def __init__(self, search: monitoring_pb2.SearchRecordsRequest, read: Read, deadline: float) -> None:
        """Prepare to scan one partition. `search` must have exactly one offset range, with an end offset. `deadline` is
        in event loop time.
        """
        self._search_request = search
        self._read = read
        self._deadline = deadline
        self._wanted_key = search.key if search.HasField("key") else None
        self._wanted_text = search.text.encode()
        self._bytes = 0

    async def run(self) -> monitoring_pb2.ScanPartitionResponse:
        search = self._search_request
        limit = self._search_request.limit or LIMIT
        response = monitoring_pb2.ScanPartitionResponse(rest=search.ranges[0])
        rest = response.rest
        step = STEP_FIRST
        left = search.newest or NEWEST
        is_listing = self._wanted_key is None and not self._wanted_text
        while rest.first < rest.end and left and len(response.records) < limit:
            size = min(step, left, rest.end - rest.first)
            first = rest.first if search.oldest_first else rest.end - size
            part = await self._search_range(first, first + size)
            if part is None:
                break
            matches, searched = part
            response.records.extend(matches if search.oldest_first else reversed(matches))
            response.searched += searched
            rest.first, rest.end = (first + size, rest.end) if search.oldest_first else (rest.first, first)
            if searched:  # the gaps that compaction leaves, and those between held records, are free
                left -= size
            step = min(4 * step, STEP_MAX if searched or not is_listing else NEWEST_MAX)
            if is_listing and self._bytes >= LISTED_BYTES / 2:
                break
        truncate_scan(response, limit, oldest_first=search.oldest_first)
        return response

    async def _search_range(self, offset: int, end: int) -> tuple[list[monitoring_pb2.FoundRecord], int] | None:
        """Search the offsets in [offset, end). Return the matching records in offset order and the number of records
        scanned, or None if the deadline has passed.
        """
        matches: list[monitoring_pb2.FoundRecord] = []
        searched = 0
        while offset < end:
            if asyncio.get_running_loop().time() >= self._deadline:
                return None
            try:
                answer = await self._read(offset)
            except DataLoss as loss:  # skip the lost records
                offset = int(loss.metadata.get("next_offset", end))
                continue
            except OffsetOutOfRange as error:  # removed meanwhile
                start = int(error.metadata.get("log_start_offset", end))
                offset = start if start > offset else end
                continue
            for stored in answer.records:
                if stored.offset >= end:
                    break
                searched += 1
                if self._matches_filter(stored.record):
                    matches.append(self._to_found_record(stored))
            if answer.next_offset <= offset:
                break
            offset = answer.next_offset  # also skips filtered-out records
            await pause()
        return matches, searched

    def _matches_filter(self, record: types_pb2.Record) -> bool:
        if self._wanted_key is not None and not (record.key == self._wanted_key and record.HasField("key")):
            return False
        return not self._wanted_text or has_text(record, self._wanted_text)

    def _to_found_record(self, stored: types_pb2.StoredRecord) -> monitoring_pb2.FoundRecord:
        size = len(stored.record.value)
        self._bytes += size
        shown = types_pb2.StoredRecord(
            offset=stored.offset,
            append_time_ms=stored.append_time_ms,
            record=record_preview(stored.record, self._search_request.preview_bytes),
        )
        return monitoring_pb2.FoundRecord(
            partition=self._search_request.ranges[0].partition, record=shown, value_bytes=size
        )


def has_text(record: types_pb2.Record, text: bytes) -> bool:
    """Return whether a record's key, value or any header value contains `text`."""
    return text in record.value or text in record.key or any(text in header.value for header in record.headers)


def record_preview(record: types_pb2.Record, size: int) -> types_pb2.Record:
    """Return the first `size` bytes of the key and value, without headers. A size of 0 returns `record` whole."""
    if not size:
        return record
    return types_pb2.Record(
        key=record.key[:size] if record.HasField("key") else None,
        value=record.value[:size] if record.HasField("value") else None,
        timestamp_ms=record.timestamp_ms,
    )


def truncate_scan(scan: monitoring_pb2.ScanPartitionResponse, kept: int, *, oldest_first: bool) -> None:
    """Truncate a scan result to its first `kept` matches, and move its resume position back so that the next page finds
    the dropped matches again.
    """
    if len(scan.records) > kept:
        if oldest_first:
            scan.rest.first = scan.records[kept].record.offset
        else:
            scan.rest.end = scan.records[kept].record.offset + 1
        del scan.records[kept:]


def merge_into_page(
    scans: Sequence[monitoring_pb2.ScanPartitionResponse], limit: int, *, oldest_first: bool
) -> monitoring_pb2.SearchRecordsResponse:
    """Return the first `limit` records of all `scans` by time, and where to continue. This modifies `scans`."""
    by_time = merge(
        *(scan.records for scan in scans),
        key=lambda match: (match.record.append_time_ms, match.partition, match.record.offset),
        reverse=not oldest_first,
    )
    response = monitoring_pb2.SearchRecordsResponse(
        records=list(islice(by_time, limit)), searched=sum(scan.searched for scan in scans)
    )
    shown = [match.partition for match in response.records]
    for scan in scans:
        truncate_scan(scan, shown.count(scan.rest.partition), oldest_first=oldest_first)
        if scan.rest.first < scan.rest.end:
            response.rest.append(scan.rest)
    return response
