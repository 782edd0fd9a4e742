"""Resource exhaustion is not damage: writes wait for space, and a new process may retry other operations
that failed."""

from __future__ import annotations

import errno
import os
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftmq.node.io_interfaces import StorageError, StorageExhausted, StorageStalled
from raftmq.node.storage import resource_exhaustion
from raftmq.node.storage.rocksdb_options import MIB, Tuning
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.sync_checkpoint import SyncCheckpointFile, read_sync_checkpoint
from tests.node.storage.build import NODE, mixed_log, put
from tests.node.storage.conformance import read_all

pytestmark = pytest.mark.extended

SHORT = (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM)


class FileSystem:
    """A replacement for ``os.statvfs`` that returns the real values, except those that the test overrides."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.blocks: int | None = None
        self.inodes: int | None = None
        self._real = os.statvfs
        patch.setattr(os, "statvfs", self._statvfs)

    def _statvfs(self, path: Path) -> os.statvfs_result:
        found = list(self._real(path))
        if self.blocks is not None:
            found[4] = self.blocks
        if self.inodes is not None:
            found[5], found[7] = 1_000, self.inodes
        return os.statvfs_result([*found, 0])


@pytest.fixture
def system(monkeypatch: pytest.MonkeyPatch) -> FileSystem:
    return FileSystem(monkeypatch)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[RocksStore]:
    store = RocksStore(tmp_path / "data", node=NODE)
    yield store
    store.close()


@pytest.mark.parametrize("number", SHORT, ids=errno.errorcode.get)
def test_resource_exhaustion_errors_are_classified_and_name_a_remedy(number: int) -> None:
    of_rocksdb = RuntimeError(f"IO error: {os.strerror(number)}: While appending to file: /data/db/000004.log")
    for error in (of_rocksdb, OSError(number, os.strerror(number))):
        assert resource_exhaustion.is_shortage(error)
        storage_error = resource_exhaustion.storage_error("a write failed", error)
        assert isinstance(storage_error, StorageExhausted)
        assert " free " in str(storage_error) or " raise " in str(storage_error)


def test_io_error_is_reported_as_a_storage_error() -> None:
    storage_error = resource_exhaustion.storage_error("a sync failed", OSError(errno.EIO, os.strerror(errno.EIO)))
    assert isinstance(storage_error, StorageError)


@pytest.mark.parametrize("lacks", ["blocks", "inodes"])
def test_write_stalls_without_disk_space_and_succeeds_once_there_is_some(
    store: RocksStore, system: FileSystem, lacks: str
) -> None:
    log = mixed_log(4)
    store.write([put(log.entries[:2])])
    store.sync()
    setattr(system, lacks, 0)
    for _ in range(3):
        with pytest.raises(StorageStalled, match="no space left on the file system"):
            store.write([put(log.entries[2:])])
    assert read_all(store) == log.entries[:2]
    with pytest.raises(StorageExhausted):
        store.reclaim(0)
    setattr(system, lacks, None)
    store.write([put(log.entries[2:])])
    assert read_all(store) == log.entries


@pytest.mark.parametrize("lacks", ["blocks", "inodes"])
def test_store_on_a_full_disk_fails_to_open_and_changes_no_files(
    tmp_path: Path, system: FileSystem, lacks: str
) -> None:
    path = tmp_path / "data"
    RocksStore(path, node=NODE).close()
    before = sorted(path.rglob("*"))
    setattr(system, lacks, 0)
    with pytest.raises(StorageExhausted, match="free disk space or inodes"):
        RocksStore(path, node=NODE)
    assert sorted(path.rglob("*")) == before
    setattr(system, lacks, None)
    again = RocksStore(path, node=NODE)
    assert again.identity.boot_count == 2
    again.close()


def test_enospc_during_a_sync_stops_the_store_and_a_reopen_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "data"
    store = RocksStore(path, node=NODE)
    log = mixed_log(4)
    store.write([put(log.entries[:2])])
    store.sync()

    def full(marker: SyncCheckpointFile, mark: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(SyncCheckpointFile, "write_record", full)
        store.write([put(log.entries[2:])])
        with pytest.raises(StorageExhausted):
            store.sync()
    with pytest.raises(StorageExhausted, match="unusable after an earlier failure"):
        store.write([])
    store.close()
    again = RocksStore(path, node=NODE)
    assert read_all(again)[:2] == log.entries[:2]
    assert not again.identity.suspect
    again.close()


def test_running_out_of_file_descriptors_is_not_mistaken_for_a_missing_sync_checkpoint_file(tmp_path: Path) -> None:
    """A disk without a sync checkpoint has to catch up before it votes."""
    path = tmp_path / "data"
    RocksStore(path, node=NODE).close()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowest = os.dup(0)
    os.close(lowest)
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest, hard))
    try:
        with pytest.raises(OSError, match="Too many open files"):
            read_sync_checkpoint(path / "marker")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_rocksdb_memtables_and_wal_are_scaled_down_for_a_small_disk() -> None:
    small = Tuning.for_capacity(400 * MIB)
    most = 2 * small.data_memtables * small.data_memtable + small.wal_total
    assert most < 100 * MIB
    assert small.max_compaction_bytes < 10 * MIB
    assert Tuning.for_capacity(4096 * MIB) == Tuning(table_file=8 * MIB)
    assert Tuning.for_capacity(32_768 * MIB) == Tuning.for_capacity(1 << 50) == Tuning()
