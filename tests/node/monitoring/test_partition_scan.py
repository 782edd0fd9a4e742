"""Paging through a record search. Each matching record is on exactly one page."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any

import pytest

from raftmq.errors import DataLoss
from raftmq.node.monitoring.partition_scan import LISTED_BYTES, Scan, merge_into_page
from raftmq.v1 import broker_pb2, types_pb2
from raftmq.v1.monitoring_pb2 import OffsetRange, ScanPartitionResponse, SearchRecordsRequest

pytestmark = pytest.mark.extended

Log = Sequence[types_pb2.StoredRecord]
READ = 7


def stored(offset: int, key: bytes | None, value: bytes = b"", time_ms: int = 0) -> types_pb2.StoredRecord:
    return types_pb2.StoredRecord(offset=offset, append_time_ms=time_ms, record=types_pb2.Record(key=key, value=value))


async def scan(
    log: Log, part: OffsetRange, *, broken: int = -1, time_s: float = 600, **wanted: Any
) -> ScanPartitionResponse:
    async def read(offset: int) -> broker_pb2.FetchResponse:
        if offset == broken:
            raise DataLoss("no records", metadata={"next_offset": str(offset + 1)})
        records = [one for one in log if one.offset >= offset][:READ]
        return broker_pb2.FetchResponse(records=records, next_offset=records[-1].offset + 1 if records else offset)

    deadline = asyncio.get_running_loop().time() + time_s
    return await Scan(SearchRecordsRequest(ranges=[part], **wanted), read, deadline).run()


async def all_pages(logs: Mapping[int, Log], **wanted: Any) -> list[tuple[int, int]]:
    found: list[tuple[int, int]] = []
    rest = [OffsetRange(partition=number, end=log[-1].offset + 1) for number, log in logs.items()]
    while rest:
        scans = [await scan(logs[part.partition], part, **wanted) for part in rest]
        answer = merge_into_page(scans, wanted["limit"], oldest_first=wanted["oldest_first"])
        assert len(answer.records) <= wanted["limit"]
        found += [(one.partition, one.record.offset) for one in answer.records]
        rest = list(answer.rest)
    return found


@pytest.mark.parametrize("oldest_first", [False, True])
@pytest.mark.parametrize("key", [None, b"7", b""])
async def test_paginated_record_search_returns_every_matching_record_exactly_once(
    key: bytes | None, oldest_first: bool
) -> None:
    rng = Random(1)
    keys = (None, b"", b"7", b"17", b"8", b"8")
    logs = {
        number: [stored(at, rng.choice(keys), b"7", at // 3) for at in sorted(rng.sample(range(300), 90))]
        for number in range(3)
    }
    fitting = sorted(
        (one.append_time_ms, number, one.offset) for number, log in logs.items() for one in log
        if key is None or (one.record.HasField("key") and one.record.key == key)
    )  # fmt: skip
    in_order = [(number, offset) for _, number, offset in (fitting if oldest_first else reversed(fitting))]
    assert await all_pages(logs, key=key, limit=11, oldest_first=oldest_first) == in_order
    assert sorted(await all_pages(logs, key=key, limit=4, newest=9, oldest_first=oldest_first)) == sorted(in_order)


async def test_record_search_truncates_large_values_and_returns_fewer_records_per_page() -> None:
    log = [stored(offset, None, bytes(LISTED_BYTES // 8)) for offset in range(20)]
    answer = await scan(log, OffsetRange(end=20), limit=50, preview_bytes=10)
    assert [(len(one.record.record.value), one.value_bytes) for one in answer.records] == [(10, LISTED_BYTES // 8)] * 8
    assert (answer.rest.first, answer.rest.end) == (0, 12)


async def test_record_search_returns_the_unscanned_offset_range_when_it_times_out() -> None:
    answer = await scan([stored(0, b"a")], OffsetRange(end=1), time_s=-1)
    assert (len(answer.records), answer.rest.end) == (0, 1)


async def test_record_search_skips_a_corrupt_batch_and_returns_the_other_records() -> None:
    answer = await scan([stored(1, b"a")], OffsetRange(end=2), broken=0)
    assert [one.record.offset for one in answer.records] == [1]
