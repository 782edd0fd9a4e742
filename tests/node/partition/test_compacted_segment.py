"""The content of a compacted segment depends only on the log and three offsets, not on the steps that built it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from random import Random

import pytest

from raftmq.common.ids import Generation, LogIndex, Offset, StoreId, Term
from raftmq.core.records import compacted_segment as records
from raftmq.core.records.batch import (
    decode_records,
)
from raftmq.core.records.compacted_segment import DELETION, KEY, RECORD, ROW, SegmentSummary
from raftmq.node.io_interfaces import BatchRow, PutCompacted, StorageError
from raftmq.node.partition.compaction import segment
from raftmq.node.partition.compaction.segment import (
    CompactionStep,
    first_offset_since,
    make_slice,
    read_records,
    read_segment_records,
)
from raftmq.node.replica.tiers.stored_segment import read_segment_summary
from raftmq.testing.sim.world.memory_store import MemoryStore
from raftmq.v1 import types_pb2
from tests.node.storage.build import GENERATION, NODE
from tests.support.replica.base import GENERATIONS, Log, Written, random_log

pytestmark = pytest.mark.extended

EVERYTHING = 1 << 40


def expected(log: Log, before: int, deletions_before: int, log_start: int) -> list[Written]:
    """Return the records that the manual's definition B(F, T, L) keeps."""
    newest: dict[object, Written] = {}
    for written in log.written:
        if written.offset < before:
            newest[written.offset if written.key is None else written.key] = written
    return sorted(
        written
        for written in newest.values()
        if written.offset >= log_start and not (written.value is None and written.offset < deletions_before)
    )


class CompactedSegment:
    """A compacted segment that is advanced in the same way as on a replica."""

    def __init__(self, log: Log) -> None:
        self.log = log
        self.generation = GENERATION
        self.row = SegmentSummary()
        self.first = LogIndex(1)
        self.slices = 0

    def step(self, *, end: int = 0, before: int = EVERYTHING, deletions_before: int = 0, log_start: int = 0) -> bool:
        """Compact one slice, and return whether this request needs more slices."""
        order = CompactionStep(
            self.generation, self.row, self.first, LogIndex(end), Offset(before), tuple(self.log.aborted),
            Offset(deletions_before), Offset(log_start),
        )  # fmt: skip
        made = make_slice(self.log.store, order)
        self.log.store.write([PutCompacted(self.generation, made.rows)])
        self.row, self.slices = made.segment, self.slices + 1
        if made.last is not None:
            self.first = LogIndex(made.last.index + 1)
        return self.first < end or self.row.deletions_before < deletions_before or self.row.log_start < log_start

    def read(self, offset: int = 0, max_bytes: int = EVERYTHING) -> Iterator[Written]:
        """Read from `offset` as a consumer does."""
        while (
            found := read_segment_records(self.log.store, self.generation, Offset(offset), max_bytes, Term(1))
        ) is not None:
            for batch in found.batches:
                header = types_pb2.BatchHeader.FromString(batch.header)
                assert batch.base_offset == offset, "a reader would take it for lost records"
                assert batch.count == header.count
                for record in decode_records(header, batch.payload):
                    key = record.key if record.HasField("key") else None
                    value = record.value if record.HasField("value") else None
                    yield Written(batch.base_offset + record.offset_delta, key, value)
                offset = batch.next_offset
            assert found.next_offset >= offset
            offset = found.next_offset

    def check(self) -> None:
        row = self.row
        assert list(self.read()) == expected(self.log, row.before, row.deletions_before, row.log_start)
        assert read_segment_summary(self.log.store, self.generation) == row
        rows = list(self.log.store.scan_compacted(self.generation, RECORD, KEY))
        hashes = [records.hash_of_record(records.offset_of_storage_key(key), value) for key, value in rows]
        assert row.digest == sum(int.from_bytes(one, "big") for one in hashes) % 2**128
        assert (row.records, row.size) == (len(rows), sum(len(value) for _, value in rows))
        found = {written.key: written for written in self.read()}
        keys = dict(self.log.store.scan_compacted(self.generation, KEY, DELETION))
        assert keys.keys() == {KEY + records.hash_of_key(key) for key in found if key is not None}
        deletions = [
            records.offset_of_storage_key(key)
            for key, _ in self.log.store.scan_compacted(self.generation, DELETION, b"\4")
        ]
        assert deletions == [written.offset for written in self.read() if written.value is None]


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segment, "CHANGES_MAX", 3)
    monkeypatch.setattr(segment, "SLICE_BYTES", 1_000)
    monkeypatch.setattr(records, "BATCH_BYTES", 60)


def test_incremental_log_compaction_gives_the_same_segment_for_any_order_of_steps() -> None:
    for seed in range(15):
        rng = Random(seed)
        log = random_log(rng, 40)
        end = log.next_index
        deletions = rng.randint(0, log.next_offset)
        start = rng.randint(0, log.next_offset // 2)
        rows = []
        for generation in GENERATIONS:
            found = CompactedSegment(log)
            found.generation = Generation(generation)
            while True:
                asked = {"end": rng.randint(found.first, end)} if found.first < end else {}
                most = min(deletions, found.row.before)
                wanted = [asked] * bool(asked)
                if found.row.deletions_before < most:
                    wanted.append({"deletions_before": rng.randint(found.row.deletions_before + 1, most)})
                if found.row.log_start < start:
                    wanted.append({"log_start": rng.randint(found.row.log_start + 1, start)})
                if not wanted:
                    break
                found.step(**rng.choice(wanted))
                if rng.random() < 0.15:
                    found.check()
            found.check()
            rows.append(found.row)
        assert rows[0] == rows[1] == rows[2]
        assert (rows[0].before, rows[0].deletions_before, rows[0].log_start) == (log.next_offset, deletions, start)


def test_compacted_segment_is_readable_from_any_offset_in_small_reads() -> None:
    log = random_log(Random(3), 60)
    found = CompactedSegment(log)
    while found.step(end=log.next_index):
        pass
    everything = expected(log, log.next_offset, 0, 0)
    assert len(everything) > 10
    for offset in range(log.next_offset):
        wanted = [written for written in everything if written.offset >= offset]
        assert list(found.read(offset, max_bytes=1)) == wanted
        read = read_segment_records(log.store, GENERATION, Offset(offset), 1, Term(4))
        assert read is not None
        assert [batch.term for batch in read.batches] == [4] * bool(wanted), "one at a time"
    assert read_segment_records(log.store, GENERATION, Offset(log.next_offset), 1, Term(4)) is None


def test_compacted_records_share_a_batch_only_if_appended_in_the_same_second() -> None:
    log = Log()
    for number in range(10):
        log.batch([types_pb2.Record(key=b"%d" % number, value=b"v", timestamp_ms=number)])
    log.write()
    found = CompactedSegment(log)
    while found.step(end=log.next_index):
        pass
    read = read_segment_records(log.store, GENERATION, Offset(0), EVERYTHING, Term(1))
    assert read is not None
    assert [(batch.base_offset, batch.count, batch.wall_ms) for batch in read.batches] == [
        (0, 3, 300), (3, 3, 1200), (6, 3, 2100), (9, 1, 3000),
    ]  # fmt: skip
    headers = [types_pb2.BatchHeader.FromString(batch.header) for batch in read.batches]
    assert [(header.first_timestamp_ms, header.last_timestamp_ms) for header in headers] == [
        (0, 300), (3, 5), (6, 8), (9, 9),
    ]  # fmt: skip


def test_compaction_keeps_an_undecodable_batch_unchanged() -> None:
    log = Log()
    log.batch([types_pb2.Record(key=b"k", value=b"old")])
    log.put(types_pb2.BatchHeader(count=5, codec=types_pb2.CODEC_ZSTD, raw_size=9), b"no records")
    log.batch([types_pb2.Record(key=b"k", value=b"new")])
    log.write()
    found = CompactedSegment(log)
    while found.step(end=log.next_index):
        pass
    assert (found.row.records, found.row.before) == (6, 7)
    for offset in (0, 3, 5):
        read = read_segment_records(log.store, GENERATION, Offset(offset), EVERYTHING, Term(1))
        assert read is not None
        whole, newest = read.batches
        assert (whole.base_offset, whole.next_offset, whole.payload) == (1, 6, b"no records")
        assert (newest.base_offset, newest.next_offset) == (6, 7)
    found.step(log_start=5)
    assert found.row.records == 6, "its last record can still be read"
    found.step(log_start=6)
    assert found.row.records == 1


def test_compacted_record_is_found_by_append_time() -> None:
    log = random_log(Random(8), 60)
    found = CompactedSegment(log)
    while found.step(end=log.next_index):
        pass
    found.step(log_start=3)
    appended = {
        offset: entry.wall_ms for entry in log.entries for offset in range(entry.base_offset, entry.next_offset)
    }
    there = [(written.offset, appended[written.offset]) for written in found.read()]
    for wall_ms in range(0, log.entries[-1].wall_ms + 600, 100):
        wanted = next((offset for offset, at in there if at >= wall_ms), None)
        if wanted is None:  # the tests leave the log as it is
            wanted = log.store.offset_at(GENERATION, wall_ms)
        assert first_offset_since(log.store, GENERATION, wall_ms) == wanted
    assert first_offset_since(log.store, Generation(99), 0) is None


def test_corrupt_compacted_segment_raises_storage_error() -> None:
    log = random_log(Random(1), 20)
    found = CompactedSegment(log)
    while found.step(end=log.next_index):
        pass
    (key, value), *_ = log.store.scan_compacted(GENERATION, RECORD, KEY)
    log.store.write([PutCompacted(GENERATION, ((key, value[:-1] + b"?"),))])
    for read in (
        lambda: read_segment_records(log.store, GENERATION, Offset(0), EVERYTHING, Term(1)),
        lambda: found.step(log_start=log.next_offset),
    ):
        with pytest.raises(StorageError, match="a compacted segment fails its checksum"):
            read()
    log.store.write([PutCompacted(GENERATION, ((key, value),))])
    found.row = replace(found.row, records=1)
    with pytest.raises(StorageError, match="do not match its stored totals"):
        found.step(log_start=log.next_offset)
    log.store.write([PutCompacted(GENERATION, ((ROW, b"?"),))])
    with pytest.raises(StorageError, match="summary of a compacted segment cannot be decoded"):
        read_segment_summary(log.store, GENERATION)


class CompactingStore(MemoryStore):
    """A store that compacts the requested records in the middle of a read of the log."""

    moves: Callable[[], object] | None = None

    def read_batches(self, generation: Generation, offset: Offset, end: Offset, max_bytes: int) -> list[BatchRow]:
        if self.moves is not None:
            moves = self.moves
            self.moves = None
            moves()
        return super().read_batches(generation, offset, end, max_bytes)


@pytest.mark.parametrize("is_all", [False, True])
def test_read_that_races_with_compaction_misses_no_record(is_all: bool) -> None:
    """With `is_all`, compaction leaves nothing in the log."""
    log = random_log(Random(6), 40)
    log.store = CompactingStore(node=NODE, store_id=StoreId(1))
    log.write()
    found = CompactedSegment(log)

    def move() -> None:
        while found.step(end=log.next_index if is_all else 30):
            pass
        last = log.entries[found.first - 2]
        log.store.write([log.trimmed(found.first)])
        assert last.next_offset == found.row.before

    log.store.moves = move
    everything = Offset(log.next_offset)
    answer = read_records(log.store, GENERATION, Offset(0), everything, EVERYTHING, Term(1))
    assert answer.batches
    assert answer.batches[0].span, "it came from the base"
    records = [at for batch in answer.batches for at in _offsets(batch)]
    assert records == [written.offset for written in found.read()]
    beyond = read_records(log.store, GENERATION, found.row.before, everything, EVERYTHING, Term(1))
    assert bool(beyond.batches) is not is_all


def _offsets(batch: BatchRow) -> list[int]:
    header = types_pb2.BatchHeader.FromString(batch.header)
    return [batch.base_offset + record.offset_delta for record in decode_records(header, batch.payload)]
