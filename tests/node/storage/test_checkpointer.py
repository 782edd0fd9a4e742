"""Checkpoints on a real disk: what they write, the space that they free, and the migration of a disk without segment
files."""

from __future__ import annotations

import re
import threading
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from raftmq.core.metadata.feature_gates import CLUSTER_VERSION, MIN_VERSION
from raftmq.node.io_interfaces import PutReplica, PutState, StateKind, StorageError
from raftmq.node.storage import checkpointer as module
from raftmq.node.storage.checkpointer import Checkpointer
from raftmq.node.storage.disk_store import DiskStore
from raftmq.node.storage.keys import IDENTITY_KEY, Family
from raftmq.node.storage.rocksdb_options import Tuning
from raftmq.node.storage.segments.sizes import SegmentSizes
from tests.node.storage.build import EVERYTHING, NODE, LogBuilder, drop, put, put_row, row, write_past_stalls
from tests.node.storage.conformance import read_all
from tests.support.storage.rocks_store import abandon

pytestmark = pytest.mark.extended

MB = 1 << 20
TUNING = Tuning(data_memtable=2 * MB, small_memtable=MB, wal_total=8 * MB)
SIZES = SegmentSizes(move_bytes_min=16_000, move_bytes_max=MB // 4, segment_bytes_min=MB // 8, segment_bytes_max=MB)


class Node:
    """A store whose checkpoints run when the test says so."""

    def __init__(self, path, *, is_upgraded=True):
        self.path = path
        self.is_upgraded = is_upgraded
        self.spare = 1 << 40
        self.logs = {}
        self._rng = Random(1)
        self._wall_ms = 0
        self.open()

    def open(self):
        self.store = DiskStore(self.path, node=NODE, tuning=TUNING, sizes=SIZES)
        self.checkpointer = Checkpointer(
            self.store,
            48 * MB,
            cluster_version=lambda: CLUSTER_VERSION if self.is_upgraded else MIN_VERSION - 1,
            spare_bytes=lambda: self.spare,
            failed=pytest.fail,
        )

    def append(self, generation, size=50_000, newer_by_ms=0):
        ops = [] if generation in self.logs else [put_row(generation, generation)]
        self._wall_ms += 10
        entry = self.logs.setdefault(generation, LogBuilder()).data(
            payload=self._rng.randbytes(size), wall_ms=self._wall_ms + newer_by_ms
        )
        write_past_stalls(self.store, [*ops, put([entry], generation)])

    def fill(self, generations, entries):
        for number in range(entries):
            self.append(generations[number % len(generations)])
            self.checkpointer.work()

    def size(self, *patterns):
        return sum(file.stat().st_size for pattern in patterns for file in self.path.rglob(pattern))

    def migrate(self):
        """Return the bytes that RocksDB's compactions write during the migration, for each stored byte."""
        self.store.database.compact_logs(0)
        self.store.close()
        self.open()  # RocksDB begins a new info log.
        stored = self.size("*.blob", "*.sst")
        self.is_upgraded = True
        self.checkpointer.work()
        assert self.size("*.blob", "*.sst") < 2 * MB
        sizes = re.findall(r'"total_(?:blob_)?output_size": (\d+)', (self.path / "db" / "LOG").read_text())
        return sum(map(int, sizes)) / stored

    def expect_whole(self):
        for generation, log in self.logs.items():
            assert read_all(self.store, generation=generation) == log.entries


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    for name, value in {"UNEXPLAINED_BYTES": MB, "MIGRATION_STEP_BYTES": 2 * MB, "RECLAIM_PAUSE_S": 0}.items():
        monkeypatch.setattr(module, name, value)
    monkeypatch.setattr(module, "RECLAIM_PAUSE_FACTOR", 0)


@pytest.fixture
def node(path):
    node = Node(path)
    yield node
    node.store.close()


@pytest.fixture
def old_node(path):
    """Three busy logs and a quiet one, as releases before cluster version 14 store them."""
    node = Node(path, is_upgraded=False)
    for _ in range(4):
        node.append(9, 2_000)
        node.fill([1, 2, 3], 120)
    node.checkpointer.free_memory()
    assert node.size("*.blob") > 20 * MB
    yield node
    node.store.close()


def test_checkpoint_moves_payloads_to_segments_without_flushing_them_to_rocksdb(node):
    node.fill([1, 2, 3], 400)
    node.checkpointer.free_memory()
    assert 400 * 50_000 < node.size("*.seg") < 400 * 50_000 * 1.02
    assert node.size("*.blob") == 0
    flushed = [line for line in (node.path / "db" / "LOG").read_text().splitlines() if "table_file_creation" in line]
    assert flushed
    assert sum(int(line.split('"file_size": ')[1].split(",")[0]) for line in flushed) < 400 * 50_000 * 0.02
    node.expect_whole()


def test_idle_segment_files_are_closed_although_nothing_is_written(node, monkeypatch):
    monkeypatch.setattr(module, "CLOSE_IDLE_EVERY_S", 0)
    node.fill([1, 2, 3], 30)
    node.checkpointer.free_memory()
    node.expect_whole()
    for are_open in (True, False):
        node.checkpointer.work()
        assert bool(node.store.reader._opened) is are_open


def test_checkpoints_keep_the_write_ahead_log_small(node):
    for _ in range(400):
        node.fill([1], 1)
        assert node.size("0*.log") < TUNING.checkpoint_bytes + MB // 4


def test_only_busy_logs_get_segment_files_and_trimming_them_frees_their_disk_space(node):
    for generation in range(10, 110):
        node.append(generation, 2_000)
        node.fill([1], 3)
    node.checkpointer.free_memory()
    assert {file.name.split("-")[0] for file in node.path.rglob("*.seg")} == {"1"}
    log = node.logs.pop(1)
    node.store.write([replace(log.trimmed(280), generation=1)])
    node.checkpointer.work()
    assert node.size("*.seg") <= 21 * 50_000 + SIZES.segment_bytes_max + SIZES.move_bytes_max
    assert read_all(node.store, 280, 1) == log.entries[279:]
    node.store.write([drop(1, 1)])
    node.checkpointer.work()
    assert node.size("*.seg", "*.sst", "*.blob") < MB
    assert not [file for file in Path("/proc/self/fd").glob("*") if file.resolve().name.endswith(".seg (deleted)")]
    node.expect_whole()


def test_log_deleted_while_being_moved_to_segment_files_leaves_no_segment_catalog_entry(node):
    node.checkpointer.work()
    for generation, size in ((1, 50_000), (2, 50_000), (3, 100)):
        node.append(generation, size)
        node.store.write([PutState(generation, StateKind.APPLIED, b"", b"state")])
    node.expect_whole()
    steps = node.checkpointer.mover.move_tails()
    next(steps)
    node.store.write([drop(1, 1), drop(2, 2)])
    list(steps)
    with pytest.raises(StorageError):
        node.store.read_entries(1, 1, 1, EVERYTHING)
    assert node.store.catalog.logs == {3: ()}


def test_disk_format_is_unchanged_until_the_cluster_version_allows_segments(old_node):
    assert not (old_node.path / "db" / "segments").exists()
    assert old_node.store.database._database.get(Family.NODE, IDENTITY_KEY)[:2] == b"\0\1"
    old_node.is_upgraded = True
    old_node.checkpointer.work()
    assert old_node.store.database._database.get(Family.NODE, IDENTITY_KEY)[:2] == b"\0\2"


def test_deleting_a_log_frees_disk_space_even_before_its_migration_from_rocksdb_to_segment_files(old_node):
    old_node.store.write([drop(generation, generation) for generation in (1, 2, 3)])
    old_node.checkpointer.work()
    assert old_node.size("*.blob") < MB
    assert read_all(old_node.store, generation=9) == old_node.logs[9].entries


def test_segment_migration_needs_little_spare_space_and_leaves_no_old_copies(old_node):
    before = old_node.size("*.blob")
    sizes = []
    sync_names = old_node.store.files.sync_names
    old_node.store.files.sync_names = lambda: (sync_names(), sizes.append(old_node.size("*.blob", "*.seg")))
    old_node.is_upgraded = True
    old_node.checkpointer.work()
    assert max(sizes) < before * 1.4
    assert old_node.size("*.blob", "*.sst") < 2 * MB
    old_node.expect_whole()


def test_migrating_small_log_entries_to_segment_files_has_write_amplification_below_1_5(node):
    node.is_upgraded = False
    for number in range(20_000):
        node.append(1 + number % 3, 900)
    assert 0 < node.migrate() < 1.5
    node.expect_whole()


def test_segment_migration_of_mixed_age_logs_has_low_write_amplification(node):
    node.is_upgraded, node.spare = False, 16 * MB
    for number in range(1_200):  # Replicas that move to a node arrive like this.
        node.append(1 + number % 4, newer_by_ms=number % 4 * 3_600_000)
    assert 0 < node.migrate() < 3
    blob_bytes = node.size("*.blob")
    node.append(9, 2_000)
    node.store.database.flush()
    assert node.size("*.blob") <= blob_bytes
    node.expect_whole()


def test_segment_migration_keeps_every_entry_across_repeated_kills(old_node):
    old_node.is_upgraded = True
    kills = 0
    while old_node.size("*.blob") > 2 * MB:
        kills += 1
        mover = old_node.checkpointer.mover
        mover.enable()
        mover.examine_all()
        steps = mover.move_tails()
        for _ in zip(range(kills * 13), steps, strict=False):
            pass
        old_node.store.database.compact_logs(1 << 30)
        abandon(old_node.store.database)
        old_node.open()
        old_node.expect_whole()
    assert kills > 4


def test_moving_log_entries_to_segment_files_waits_until_the_full_disk_has_space(node):
    node.spare = 0
    node.fill([1], 60)
    assert node.size("*.seg") == 0
    node.spare = 1 << 40
    node.checkpointer.work()
    assert node.size("*.seg") > 60 * 50_000
    node.expect_whole()


def test_emergency_disk_reserve_is_allocated_only_once_a_node_has_data_and_free_space(node, monkeypatch):
    monkeypatch.setattr(module, "CLOSE_IDLE_EVERY_S", 0)
    node.checkpointer.work()
    assert node.store.database.reserve.missing_bytes == TUNING.wal_total
    node.spare = -1
    node.fill([1], TUNING.wal_total // module.RESERVE_SHARE // 50_000 + 1)
    for node.spare, missing in ((-1, TUNING.wal_total), (0, 0)):
        node.checkpointer.work()
        assert node.store.database.reserve.missing_bytes == missing


def test_dropping_a_log_frees_blob_files_written_by_crash_recovery(node, monkeypatch):
    monkeypatch.setattr(module, "UNEXPLAINED_BYTES", 64 * MB)
    node.fill([1], 1)
    for _ in range(30):
        node.append(1)
    node.store.sync()
    abandon(node.store.database)
    node.open()
    assert node.size("*.blob") > MB
    node.store.write([drop(1, 1)])
    node.checkpointer.work()
    assert node.size("*.blob") == 0


def test_rocksdb_compacts_many_small_logs_only_after_most_of_them_are_trimmed(node, monkeypatch):
    for generation in range(1, 301):
        node.append(generation, 15_000)
    node.checkpointer.work()
    node.checkpointer.free_memory()
    node.store.write([drop(1, 1)])
    with monkeypatch.context() as patch:
        patch.setattr(node.store.database, "compact_logs", lambda _: pytest.fail("most tails are still there"))
        node.checkpointer.work()
    assert node.size("*.sst", "*.blob") > 4 * MB
    del node.logs[1]
    node.store.write([replace(log.trimmed(2), generation=generation) for generation, log in node.logs.items()])
    node.checkpointer.work()
    assert node.size("*.sst", "*.blob") < MB


def test_a_failed_sync_of_a_segment_file_stops_the_store(node, monkeypatch):
    def fail(descriptor):
        raise OSError(5, "Input/output error")

    monkeypatch.setattr("raftmq.node.storage.segments.files._Writer.sync", fail)
    with pytest.raises(StorageError, match=r"the segment file .* cannot be written"):
        node.fill([1], 60)
    with pytest.raises(StorageError):
        node.store.write([PutReplica(row())])


def test_concurrent_reads_and_writes_are_correct_during_checkpoints(node):
    node.append(1)
    log = node.logs[1]
    written = [1]
    wrong = []
    is_done = threading.Event()

    def read():
        rng = Random(2)
        while not is_done.is_set():
            last = written[0]
            first = max(1, last - rng.randint(0, 60))
            expected = log.entries[first - 1 : last]
            try:
                assert node.store.read_entries(1, first, last, EVERYTHING) == expected
                batches = node.store.read_batches(1, expected[0].base_offset, expected[-1].next_offset, EVERYTHING)
                assert [batch.payload for batch in batches] == [entry.payload for entry in expected]
            except (AssertionError, StorageError) as error:
                wrong.append(error)

    reader = threading.Thread(target=read)
    node.checkpointer.start()
    reader.start()
    try:
        while node.checkpointer.mover.moved_bytes < 15 * MB:
            node.append(1, 20_000)
            node.store.sync()
            written[0] += 1
    finally:
        is_done.set()
        reader.join()
        node.checkpointer.stop()
    assert not wrong
    node.expect_whole()
