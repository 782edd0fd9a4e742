"""Finding records by their timestamp."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

import pytest

from raftmq.common.ids import GroupId, LogIndex, Offset, Term
from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.core.records.compacted_segment import assemble_sparse_batches, encode_record, record_storage_key
from raftmq.node.io_interfaces import BatchRow
from raftmq.protocols.kafka.fetch.timestamp_search import (
    MaxTimestampFinder,
    Read,
    TimeIndex,
    find_first_record_since,
    find_last_batch,
)
from raftmq.v1 import types_pb2
from tests.support.kafka.batches import batch_of, lower_kafka_size_limit


def log_of(times: Sequence[int], rng: Random, together: int = 5) -> list[BatchRow]:
    """Batches of up to `together` records; those without a time were appended at their offset."""
    rows = []
    at = 0
    while at < len(times):
        records = [
            types_pb2.Record(value=b"v", timestamp_ms=time) for time in times[at : at + rng.randint(1, together)]
        ]
        batch = check_batch(make_batch(records), max_batch_bytes=2**20)
        rows.append(BatchRow(Offset(at), len(records), LogIndex(1), Term(1), at, batch.header_bytes, batch.payload))
        at += len(records)
    return rows


@pytest.mark.parametrize("seed", range(30))
async def test_timestamp_search_finds_the_first_record_at_or_after_the_time(seed: int) -> None:
    rng = Random(seed)
    count = rng.choice([1, 7, 200])
    times = [1 + number * 500 + rng.randrange(500) for number in range(count)]
    rows = log_of(times, rng)
    reads = 0

    async def read(offset: Offset, max_bytes: int) -> Sequence[BatchRow]:
        nonlocal reads
        reads += 1
        return [row for row in rows if row.next_offset > offset][: 1 if max_bytes == 1 else 20]

    start = rng.randrange(count)
    for at_ms in (1, *rng.choices(times, k=5), times[-1] + 1_000):
        expected = next((number for number in range(start, count) if times[number] >= at_ms), None)
        found = await find_first_record_since(read, Offset(start), Offset(count), at_ms)
        assert found == (None if expected is None else (expected, times[expected]))
    assert reads < 7 * 12


@pytest.mark.parametrize("seed", range(10))
async def test_timestamp_search_finds_the_first_match_even_if_record_timestamps_are_out_of_order(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftmq.protocols.kafka.fetch.timestamp_search.SPANS_MAX", 4)
    rng = Random(seed)
    index = TimeIndex()
    times = [max(1, offset + rng.choice([0, 0, 10, -100])) for offset in range(200)]  # the offset is the append time
    rows = log_of(times, rng)
    scans = 0

    async def read(offset: Offset, max_bytes: int) -> Sequence[BatchRow]:
        nonlocal scans
        scans += max_bytes > 1
        return [row for row in rows if row.next_offset > offset][: 1 if max_bytes == 1 else 3]

    for _ in range(30):
        start, at_ms = rng.choice([0, rng.randrange(200)]), rng.randrange(220)
        expected = next(((offset, times[offset]) for offset in range(start, 200) if times[offset] >= at_ms), None)
        assert (
            await find_first_record_since(read, Offset(start), Offset(200), at_ms, index=index, ahead_ms=15) == expected
        )
    for expected_scans in (range(200), range(1)):
        scans = 0
        assert await find_first_record_since(read, Offset(0), Offset(200), 300, index=index, ahead_ms=300) is None
        assert scans in expected_scans, "the second search reads nothing again"


def reader_of(header: types_pb2.BatchHeader, payload: bytes, append_time_ms: int) -> Read:
    row = BatchRow(Offset(0), header.count, LogIndex(1), Term(1), append_time_ms, header.SerializeToString(), payload)

    async def read(offset: Offset, _max_bytes: int) -> Sequence[BatchRow]:
        return [row] if offset < row.next_offset else []

    return read


@pytest.mark.parametrize("keeps_nulls", [False, True])
@pytest.mark.parametrize("seed", range(10))
async def test_timestamp_search_in_a_kafka_batch_builds_no_records(
    seed: int, keeps_nulls: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sizes and times need varints of every length, and some times are negative or missing."""
    rng = Random(seed)
    records = [
        types_pb2.Record(
            value=bytes(rng.choice([0, 100, 9_000])),
            timestamp_ms=rng.choice([0, *[2**40 + rng.choice([-1, 1, 1]) * rng.randrange(2 ** rng.randrange(32))] * 9]),
            kafka_timestamp_ms=rng.choice([0, -1]),
        )
        for _ in range(60)
    ]
    header, payload = kafka_batch.read_batch_parts(kafka_batch.encode_records_as_batch(0, 1, records, 0, by_log=False))
    header.keeps_nulls = keeps_nulls
    decoded = kafka_batch.decode_record_set(payload, header.count, keeps_nulls=keeps_nulls).records
    times = [kafka_batch.timestamp_of(record, 2**40) for record in decoded]
    monkeypatch.delattr(kafka_batch, "parse_records")
    read = reader_of(header, payload, 2**40)
    for at_ms in (0, *times, *(time + 1 for time in times)):
        start = rng.randrange(len(times))
        expected = next(((at, times[at]) for at in range(start, len(times)) if times[at] >= at_ms), None)
        assert await find_first_record_since(read, Offset(start), Offset(60), at_ms, ahead_ms=2**50) == expected


async def test_timestamp_search_reads_a_kafka_batch_that_is_too_large_to_decompress_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    header, payload = kafka_batch.read_batch_parts(batch_of("gzip", records=[(None, bytes(100), [])] * 50))
    lower_kafka_size_limit(monkeypatch, 1_000)
    at_ms = header.first_timestamp_ms + 40
    assert await find_first_record_since(reader_of(header, payload, at_ms), Offset(0), Offset(50), at_ms) == (40, at_ms)


@pytest.mark.parametrize("first_ms", [0, 1_000])
async def test_timestamp_search_in_a_native_batch_reads_no_single_record(
    first_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    batch = make_batch([types_pb2.Record(value=b"v", timestamp_ms=first_ms and first_ms + n) for n in range(50)])
    monkeypatch.delattr(kafka_batch, "timestamp_of")
    found = await find_first_record_since(reader_of(batch.header, batch.records, 2_000), Offset(0), Offset(50), 1_007)
    assert found == ((7, 1_007) if first_ms else (0, 2_000))


async def test_timestamp_search_uses_append_time_for_records_without_a_timestamp() -> None:
    rows = log_of([0] * 10, Random(1))

    async def read(offset: Offset, _max_bytes: int) -> Sequence[BatchRow]:
        return [row for row in rows if row.next_offset > offset]

    found = await find_first_record_since(read, Offset(0), Offset(10), 4)
    assert found is not None
    assert found[1] >= 4
    assert await find_first_record_since(read, Offset(0), Offset(0), 4) is None


@pytest.mark.parametrize("seed", range(10))
async def test_max_timestamp_search_reads_each_batch_once(seed: int) -> None:
    rng = Random(seed)
    times = [rng.randrange(1, 50) for _ in range(200)]
    rows = log_of(times, rng, 1)
    newest = MaxTimestampFinder()
    looked_at = 0

    async def read(offset: Offset, _max_bytes: int) -> Sequence[BatchRow]:
        nonlocal looked_at
        (row,) = [row for row in rows if row.base_offset <= offset < row.next_offset]
        looked_at += 1
        return [row]

    assert await newest.find(GroupId(7), read, Offset(0), Offset(0)) is None
    for end in sorted(rng.choices([row.next_offset for row in rows], k=3)):
        latest = max(times[:end])
        assert await newest.find(GroupId(7), read, Offset(0), end) == (times.index(latest), latest)
    assert looked_at <= len(rows) + 3
    start = times.index(latest) + 1
    expected = max(times[start:end], default=None)
    found = await newest.find(GroupId(7), read, Offset(start), end)
    assert found == (None if expected is None else (times.index(expected, start), expected)), "that one is deleted"


def compacted(times: Sequence[int], rng: Random) -> tuple[list[tuple[int, int]], Read]:
    """Return the (offset, time) pairs that remain of a compacted log, and a function that reads them.

    Removed records leave gaps within and between batches. The last batch remains.
    """
    left = [(offset, at) for offset, at in enumerate(times[:-1]) if rng.random() < 0.3] + [(len(times) - 1, times[-1])]

    async def read(offset: Offset, max_bytes: int) -> Sequence[BatchRow]:
        there = [
            (record_storage_key(at), encode_record(types_pb2.Record(value=b"v", timestamp_ms=time), at, time)[0])
            for at, time in left
            if at >= offset
        ]
        return [
            BatchRow(
                made.first, made.count, LogIndex(0), Term(1), made.wall_ms, made.header, made.payload,
                made.end - made.first,
            )
            for made in assemble_sparse_batches(there, offset)
        ][: 1 if max_bytes == 1 else 20]  # fmt: skip

    return left, read


@pytest.mark.parametrize("seed", range(10))
async def test_timestamp_search_works_across_compaction_gaps(seed: int) -> None:
    rng = Random(seed)
    times = [1_000 + number * 300 for number in range(200)]
    left, read = compacted(times, rng)
    for at_ms in (1, *rng.choices(times, k=5), times[-1] + 1):
        expected = next(((offset, time) for offset, time in left if time >= at_ms), None)
        assert await find_first_record_since(read, Offset(0), Offset(200), at_ms) == expected
        by_log = await find_first_record_since(read, Offset(0), Offset(200), at_ms, by_log=True)
        if expected is not None:
            assert by_log is not None
            assert by_log[0] <= expected[0], "nothing is missed"
            assert by_log[1] // 1000 >= at_ms // 1000
    assert await MaxTimestampFinder().find(GroupId(7), read, Offset(0), Offset(200)) == left[-1]


async def test_max_timestamp_is_recomputed_after_its_record_is_compacted() -> None:
    newest = MaxTimestampFinder()
    rows = log_of([10, 90, 20], Random(1), 1)

    async def read(offset: Offset, _max_bytes: int) -> Sequence[BatchRow]:
        return [row for row in rows if row.next_offset > offset]

    assert await newest.find(GroupId(7), read, Offset(0), Offset(3)) == (1, 90)
    del rows[1]
    assert await newest.find(GroupId(7), read, Offset(0), Offset(3)) == (2, 20)


async def test_max_timestamp_search_returns_the_first_offset_if_no_record_has_a_timestamp() -> None:
    batch = check_batch(make_batch([types_pb2.Record(kafka_timestamp_ms=-1)] * 2), max_batch_bytes=2**20)

    async def read(_offset: Offset, _max_bytes: int) -> Sequence[BatchRow]:
        return [BatchRow(Offset(0), 2, LogIndex(1), Term(1), 5, batch.header_bytes, batch.payload)]

    assert await MaxTimestampFinder().find(GroupId(7), read, Offset(0), Offset(2)) == (0, -1)


async def test_timestamp_search_returns_none_for_a_range_without_records() -> None:
    async def read(_offset: Offset, _max_bytes: int) -> Sequence[BatchRow]:
        return []

    assert await find_first_record_since(read, Offset(0), Offset(9), 5) is None
    assert await MaxTimestampFinder().find(GroupId(7), read, Offset(0), Offset(9)) is None


@pytest.mark.parametrize("removed", [0, 1, 500])
async def test_last_batch_lookup_finds_the_newest_batch_when_the_log_tail_is_compacted_away(removed: int) -> None:
    left, read = compacted([1_000 * number for number in range(1, 50)], Random(1))
    last = await find_last_batch(read, Offset(0), Offset(49 + removed))
    assert last is not None
    assert (last.next_offset - 1, last.wall_ms) == left[-1]
    assert await find_last_batch(read, Offset(49), Offset(49 + removed)) is None
