"""A store on a file system that another program has filled still opens, writes and deletes."""

from __future__ import annotations

import errno
import os
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from raftmq.node.io_interfaces import StorageStalled
from raftmq.node.storage import space_reserve
from raftmq.node.storage.rocksdb_options import MIB, Tuning
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.space_reserve import SpaceReserve
from tests.node.storage.build import NODE, drop, mixed_log, put, put_row
from tests.node.storage.conformance import read_all

pytestmark = pytest.mark.extended

TUNING = Tuning.for_capacity(128 * MIB)
LOG = mixed_log(4)


def reserved(path: Path) -> int:
    return sum(file.stat().st_blocks * 512 for file in path.glob("db/reserve/*"))


def fill(path: Path, patch: pytest.MonkeyPatch, *, keeps_filling: bool = False) -> None:
    """Report only the space as free that the reserve has released from now on."""
    real = os.statvfs
    before = reserved(path)

    def statvfs(where: Path) -> os.statvfs_result:
        found = list(real(where))
        found[4] = 0 if keeps_filling else (before - reserved(path)) // found[1]
        return os.statvfs_result([*found, 0])

    patch.setattr(os, "statvfs", statvfs)


def opened(path: Path) -> closing[RocksStore]:
    return closing(RocksStore(path, node=NODE, tuning=TUNING))


@pytest.fixture
def data(tmp_path: Path) -> Path:
    with opened(tmp_path) as store:
        store.write([put_row(), put(LOG.entries)])
        store.reserve.refill()
    assert reserved(tmp_path) >= TUNING.wal_total
    return tmp_path


def test_store_opens_and_deletes_on_a_full_disk_using_its_reserve(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(data, monkeypatch)
    with opened(data) as store:
        assert read_all(store) == LOG.entries
        store.write([drop()])
        store.reclaim(0)
        store.reserve.refill()
        assert reserved(data) == 0
        monkeypatch.undo()
        store.reserve.refill()
        assert reserved(data) >= TUNING.wal_total


def test_write_on_a_full_disk_releases_only_the_reserve_that_it_needs(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened(data) as store:
        assert store.reserve.missing_bytes == 0
        fill(data, monkeypatch)
        store.write([drop()])
        assert MIB < store.reserve.missing_bytes < 2 * MIB
        assert store.required_headroom_bytes > store.reserve.missing_bytes, "records must not take that space"
        fill(data, monkeypatch, keeps_filling=True)
        with pytest.raises(StorageStalled):
            store.write([put_row()])


@pytest.mark.parametrize(("number", "missing"), [(errno.EOPNOTSUPP, 0), (errno.ENOSPC, MIB)])
def test_space_reserve_retries_a_failed_allocation_only_after_enospc(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, missing: int
) -> None:
    def allocate(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(space_reserve, "_allocate", allocate)
    reserve = SpaceReserve(tmp_path, MIB)
    reserve.refill()
    assert reserve.missing_bytes == missing


def test_space_reserve_is_skipped_where_fallocate_reserves_nothing(tmp_path: Path, monkeypatch) -> None:
    """ZFS is such a file system."""
    monkeypatch.setattr(space_reserve.ctypes, "CDLL", lambda *_, **__: SimpleNamespace(fallocate=lambda *_: 0))
    with capture_logs() as lines:
        SpaceReserve(tmp_path, TUNING.wal_total).refill()
    assert [line["event"] for line in lines] == ["no disk space can be reserved"]


def test_emergency_disk_reserve_gives_up_only_what_is_needed_if_the_file_system_frees_space_lazily(
    data: Path, monkeypatch
) -> None:
    """XFS frees removed files in the background."""
    fill(data, monkeypatch)
    monkeypatch.setattr(Path, "unlink", lambda _: None)
    reserve = SpaceReserve(data / "db", TUNING.wal_total)
    assert reserve.release(MIB)
    assert reserve.missing_bytes < 2 * MIB
