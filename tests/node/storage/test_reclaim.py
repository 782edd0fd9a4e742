"""Deleted data frees its space on request, not only as a side effect of later writes."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from raftmq.common.ids import LogIndex
from raftmq.node.io_interfaces import PutState, StateKind, StorageError
from raftmq.node.storage.rocksdb_options import MIB, Tuning
from raftmq.node.storage.rocksdb_store import RocksStore
from tests.node.storage.build import (
    EVERYTHING,
    GENERATION,
    GROUP,
    NODE,
    LogBuilder,
    drop,
    held,
    put,
    put_row,
    write_past_stalls,
)
from tests.support.storage.rocks_store import remove_parity
from tests.support.storage.verify import flip

pytestmark = pytest.mark.extended

ENTRIES = 40
SIZE = 100_000


@pytest.fixture
def store(tmp_path: Path) -> Iterator[RocksStore]:
    """Two replicas whose payloads lie in the same files."""
    rng = Random(1)
    store = RocksStore(tmp_path / "data", node=NODE)
    for number in range(2):
        log = LogBuilder()
        for _ in range(ENTRIES):
            log.data(payload=rng.randbytes(SIZE))
        store.write([put_row(GROUP + number, GENERATION + number), put(log.entries, GENERATION + number)])
    store.sync()
    store.reclaim(0)
    try:
        yield store
    finally:
        store.close()


def blobs(tmp_path: Path) -> int:
    return sum(path.stat().st_size for path in tmp_path.rglob("*.blob"))


def test_disk_space_reclaim_rewrites_partly_live_rocksdb_blob_files_only_if_there_is_free_space(
    store: RocksStore, tmp_path: Path
) -> None:
    whole = blobs(tmp_path)
    assert whole > 2 * ENTRIES * SIZE
    store.write([drop(GROUP + 1, GENERATION + 1)])
    store.sync()
    store.reclaim(0)
    assert blobs(tmp_path) == whole, "nothing could be spared"
    store.reclaim(whole)
    assert blobs(tmp_path) < whole // 2 + SIZE
    kept = store.read_entries(GENERATION, LogIndex(1), LogIndex(ENTRIES), EVERYTHING)
    assert len(kept) == ENTRIES


def test_disk_space_reclaim_deletes_unreferenced_rocksdb_blob_files_even_without_free_space(
    store: RocksStore, tmp_path: Path
) -> None:
    store.write([drop(GROUP + number, GENERATION + number) for number in range(2)])
    store.sync()
    store.reclaim(0)
    assert blobs(tmp_path) == 0


def test_a_large_compacted_segment_is_rewritten_in_small_steps(tmp_path: Path) -> None:
    tuning = Tuning(small_memtable=MIB, table_file=MIB // 8)
    rng = Random(1)
    keys = [b"%04d" % number for number in range(1_200)]
    with closing(RocksStore(tmp_path, node=NODE, tuning=tuning)) as store:
        for key in keys:
            write_past_stalls(store, [held((key, rng.randbytes(10_000)))])
        store.reclaim(EVERYTHING)
        assert store.required_headroom_bytes > tuning.wal_total + 12_000_000, "the reserve, and a second copy"
    with closing(RocksStore(tmp_path, node=NODE, tuning=tuning)) as store:  # RocksDB begins a new info log.
        store.write([held(*((key, None) for key in keys[::2]))])
        store.reclaim(EVERYTHING)
    written = re.findall(r'"total_output_size": (\d+)', (tmp_path / "db" / "LOG").read_text())
    assert max(map(int, written)) < tuning.max_compaction_bytes
    assert sum(path.stat().st_size for path in tmp_path.rglob("*.sst")) < 6_500_000


def test_compacting_a_corrupt_sst_file_stops_the_store_with_repair_advice(tmp_path: Path) -> None:
    """A failed read would affect only one replica, but RocksDB compacts files automatically on every start."""
    path = tmp_path / "data"
    log = LogBuilder()
    for _ in range(2_000):
        log.data()
    store = RocksStore(path, node=NODE)
    store.write([put_row(), put(log.entries)])
    store.close()
    table = max((path / "db").glob("*.sst"), key=lambda file: file.stat().st_size)
    flip(table, table.stat().st_size // 2)
    remove_parity(path)
    store = RocksStore(path, node=NODE)
    store.write([log.cut(2), put([log.data()])])
    store.reclaim(0)
    with pytest.raises(StorageError, match=r"damaged.* empty one, .*repair-node"):
        store.write([put_row()])
    store.close()


def test_flush_empties_the_memtables_and_keeps_entries_readable(tmp_path: Path) -> None:
    log = LogBuilder()
    for _ in range(ENTRIES):
        log.data(payload=bytes(SIZE))
    store = RocksStore(tmp_path / "data", node=NODE)
    try:
        store.write([put_row(GROUP, GENERATION), put(log.entries)])
        assert store.unflushed_bytes > ENTRIES * SIZE
        store.flush()
        assert store.unflushed_bytes < SIZE
        assert store.read_entries(GENERATION, LogIndex(1), LogIndex(ENTRIES), EVERYTHING) == log.entries
    finally:
        store.close()


def test_loading_a_large_state_leaves_nothing_in_the_block_cache(tmp_path: Path) -> None:
    store = RocksStore(tmp_path / "data", node=NODE)
    kind = StateKind.MESSAGE_ID_PAGE
    try:
        rows = [PutState(GENERATION, kind, b"%08d" % number, bytes(1_000)) for number in range(4_000)]
        store.write([put_row(GROUP, GENERATION), *rows])
        store.free_memory()
        before = store.memory_bytes
        assert sum(1 for _ in store.state(GENERATION, kind)) == len(rows)
        assert store.memory_bytes - before < 100_000
    finally:
        store.close()


def test_releasing_store_memory_clears_memtables_and_the_block_cache(tmp_path: Path) -> None:
    log = LogBuilder()
    for _ in range(4_000):
        log.data(payload=bytes(1_000))  # too small for blob files, which have no cache
    store = RocksStore(tmp_path / "data", node=NODE)
    try:
        store.write([put_row(GROUP, GENERATION), put(log.entries)])
        for _ in range(3):
            assert store.memory_bytes > 4_000_000
            store.free_memory()
            assert store.memory_bytes < SIZE
            assert store.read_entries(GENERATION, LogIndex(1), LogIndex(4_000), EVERYTHING) == log.entries
    finally:
        store.close()
