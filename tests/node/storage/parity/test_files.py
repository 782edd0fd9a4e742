"""Repairs of a real database from its parity."""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import contextmanager
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

from raftmq.node.backup.offline_reader import open_data_directory
from raftmq.node.io_interfaces import PutState, StateKind, StorageRefused, StorageRepaired
from raftmq.node.storage.data_directory import PARITY
from raftmq.node.storage.keys import Family
from raftmq.node.storage.parity import codec, keeper
from raftmq.node.storage.parity.codec import PAGE_BYTES, ROW_BYTES, STRIPE_BYTES
from raftmq.node.storage.parity.files import ParityFiles
from raftmq.node.storage.parity.keeper import ParityKeeper
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.verify import verify
from tests.node.storage.build import EVERYTHING, GENERATION, GROUP, NODE, put_row
from tests.node.storage.parity.damage import content, fill, flip
from tests.support.storage.rocks_store import abandon

pytestmark = pytest.mark.extended


def run(steps) -> None:
    list(steps)


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    """A closed data directory, and its content."""
    path = tmp_path_factory.mktemp("stopped") / "data"
    store = RocksStore(path, node=NODE)
    fill(store)
    expected = content(store)
    store.close()
    return path, expected


@pytest.mark.parametrize("pattern", ["*.sst", "*.blob", "MANIFEST-*", "CURRENT", "OPTIONS-*", "IDENTITY", "*.json"])
def test_parity_lets_rocksdb_open_with_all_data_and_compact_after_a_bit_flip_in_any_file(stopped, tmp_path, pattern):
    (original, expected), rng = stopped, Random(pattern)
    for trial in range(4):
        path = shutil.copytree(original, tmp_path / str(trial))
        file = rng.choice(sorted((path / "db").glob(pattern)))
        size = file.stat().st_size
        flip(file, size - 1 - rng.randrange(size if trial % 2 else min(size, 100)))  # The end has indexes and footers.
        store = RocksStore(path, node=NODE)
        try:
            assert (store.suspect_reason, content(store)) == (None, expected)
            store.reclaim(EVERYTHING)
        finally:
            store.close()


@pytest.mark.parametrize("pattern", ["*.sst", "MANIFEST-*"])
def test_rocksdb_opens_with_all_data_after_bit_flips_in_both_a_file_and_its_parity(stopped, tmp_path, pattern):
    path = shutil.copytree(stopped[0], tmp_path / "data")
    file = min((path / "db").glob(pattern), key=lambda file: file.stat().st_size)
    for at in (3, 30, 60):
        flip(file, at)
    flip(path / "db" / PARITY / f"{file.name}.parity", 100)
    store = RocksStore(path, node=NODE)
    try:
        assert (store.suspect_reason, content(store)) == (None, stopped[1])
    finally:
        store.close()


@pytest.mark.parametrize("backwards", [False, True])
def test_scan_that_starts_in_corrupt_blocks_of_several_files_repairs_them_and_returns_all_rows(tmp_path, backwards):
    store = RocksStore(path := tmp_path / "data", node=NODE)
    for key in range(3):
        store.write([put_row(GROUP, GENERATION), PutState(GENERATION, StateKind.APPLIED, b"%d" % key, b"value")])
        store.flush(list(Family))
    store.close()
    store = RocksStore(path, node=NODE)
    try:
        for file in (path / "db").glob("*.sst"):
            flip(file, 20)
        with store._database.scan(Family.STATE, b"", b"\xff" * 32, backwards=backwards) as cursor:
            assert len(list(cursor)) == 3
    finally:
        store.close()


def damaged_copy(original: Path, path: Path, pattern: str) -> Path:
    """Copy a data directory, zero the first sector of its largest matching file, and return that file."""
    file = max((shutil.copytree(original, path) / "db").glob(pattern), key=lambda file: file.stat().st_size)
    with file.open("r+b") as stream:
        stream.write(bytes(min(PAGE_BYTES, file.stat().st_size)))
    return file


def files_of(path: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in (path / "db").rglob("*") if file.is_file()}


@pytest.mark.parametrize("pattern", ["*.sst", "*.blob", "MANIFEST-*", "CURRENT"])
def test_verify_names_a_file_that_parity_can_repair_and_does_not_advise_wiping_the_node(stopped, tmp_path, pattern):
    file = damaged_copy(stopped[0], path := tmp_path / "data", pattern)
    before = files_of(path)
    expected = verify(stopped[0]).findings
    report = verify(path)
    (finding,) = (finding for finding in report.findings if finding not in expected)
    assert file.name in finding.text
    assert "repair-node" not in finding.text
    assert not report.has_no_errors
    assert files_of(path) == before


@pytest.mark.parametrize("pattern", ["*.sst", "*.blob", "MANIFEST-*", "CURRENT"])
def test_offline_backup_corrects_a_corrupt_file_from_parity_in_memory_and_leaves_it_unchanged(
    stopped, tmp_path, pattern
):
    damaged_copy(stopped[0], path := tmp_path / "data", pattern)
    before = files_of(path)

    def rows(directory: Path) -> list[object]:
        found: list[object] = []
        with open_data_directory(directory) as disk:
            for family in Family:
                with disk._database.scan(family, b"", b"\xff" * 32) as cursor:
                    found.extend(cursor)
        return found

    assert rows(path) == rows(stopped[0])
    assert files_of(path) == before


def test_compaction_of_a_corrupt_sst_fails_but_repairs_it_from_parity_for_the_next_start(stopped, tmp_path):
    path = shutil.copytree(stopped[0], tmp_path / "data")
    expected = stopped[1]
    flip(max((path / "db").glob("*.sst"), key=lambda file: file.stat().st_size), 100_000)
    store = RocksStore(path, node=NODE)
    store.write([PutState(GENERATION, StateKind.APPLIED, b"00500x", None)])

    def compact_and_write() -> None:
        store.reclaim(EVERYTHING)
        store.write([put_row(GROUP, GENERATION)])

    with pytest.raises(StorageRepaired, match="has been repaired"):
        compact_and_write()
    store.close()
    store = RocksStore(path, node=NODE)
    compact_and_write()
    assert content(store) == expected
    store.close()


@pytest.mark.parametrize("is_refused", [False, True])
def test_files_that_rocksdb_writes_during_crash_recovery_get_parity_even_if_the_start_fails(tmp_path, is_refused):
    store = RocksStore(path := tmp_path / "data", node=NODE)
    fill(store)
    expected = content(store)
    abandon(store)
    if is_refused:
        with pytest.raises(StorageRefused, match="not of node"):
            RocksStore(path, node=NODE + 1)
    else:
        abandon(RocksStore(path, node=NODE))
    for file in (*(path / "db").glob("*.sst"), *(path / "db").glob("MANIFEST-*")):
        flip(file, 20)
    store = RocksStore(path, node=NODE)
    assert (store.suspect_reason, content(store)) == (None, expected)
    store.close()


def test_a_damaged_write_ahead_log_loses_no_write(tmp_path):
    store = RocksStore(path := tmp_path / "data", node=NODE)
    fill(store)
    expected = content(store)
    thread = ParityKeeper(store.parity, 0, pytest.fail)
    for _ in range(2 * keeper.LOG_TURNS):
        run(thread.run_pass())
    abandon(store)
    flip(max((path / "db").glob("*.log"), key=lambda file: file.stat().st_size), 1000)
    store = RocksStore(path, node=NODE)
    assert (store.suspect_reason, content(store)) == (None, expected)
    store.close()


def test_parity_files_are_deleted_with_the_sst_files_that_rocksdb_compaction_removes(tmp_path):
    store = RocksStore(tmp_path / "data", node=NODE)
    for _ in range(3):
        store.write([put_row(GROUP, GENERATION)])
        store.flush([Family.RAFT])
        run(ParityKeeper(store.parity, 0, pytest.fail).run_pass())
    store._database.compact(Family.RAFT)
    store.close()
    names = {file.stem for file in (tmp_path / "data/db" / PARITY).iterdir()}
    assert names == {name for name, size in store.parity.sizes().items() if size}


class Protected:
    """One file of a little more than two stripes, with its parity."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "000007.sst"
        self.parity_path = directory / PARITY / "000007.sst.parity"
        self.files = ParityFiles(directory)
        self.original = b""
        self.append(2 * STRIPE_BYTES + 3 * ROW_BYTES + 17)

    def append(self, size: int) -> None:
        with self.path.open("ab") as file:
            file.write(more := Random(size).randbytes(size))
        self.original += more
        run(self.files.write_missing_parity(self.files.sizes()))

    def is_intact_after_a_repair(self) -> bool:
        run(self.files.verify([self.path.name], updates=True))
        return self.path.read_bytes() == self.original


@pytest.fixture
def protected(tmp_path):
    return Protected(tmp_path)


def test_corruption_in_a_growing_file_stays_repairable_after_its_parity_is_extended(protected):
    flip(protected.path, 2 * STRIPE_BYTES + 5)
    protected.append(STRIPE_BYTES)
    flip(protected.path, len(protected.original) - 1)
    assert protected.is_intact_after_a_repair()


@pytest.mark.quick
def test_parity_is_not_recomputed_from_a_file_with_unrepairable_corruption(protected):
    for at in (0, ROW_BYTES):
        flip(protected.path, 2 * STRIPE_BYTES + at)
    protected.append(100)
    assert not protected.is_intact_after_a_repair()
    flip(protected.path, 2 * STRIPE_BYTES)
    assert protected.is_intact_after_a_repair()


def test_corrupt_parity_file_is_recomputed_and_leaves_the_data_file_intact(protected):
    flip(protected.parity_path, 5000)
    assert protected.is_intact_after_a_repair()
    flip(protected.path, 5000)
    assert protected.is_intact_after_a_repair()


def test_parity_repair_rewrites_a_page_whose_read_fails_with_eio(protected, monkeypatch):
    pread = os.pread
    inode = protected.path.stat().st_ino
    bad = STRIPE_BYTES + 7 * PAGE_BYTES

    def failing(descriptor, size, at):
        if os.fstat(descriptor).st_ino == inode and at <= bad < at + size and not protected.files.repairs:
            raise OSError(errno.EIO, "Input/output error")
        return pread(descriptor, size, at)

    monkeypatch.setattr(os, "pread", failing)
    assert (protected.is_intact_after_a_repair(), protected.files.repairs) == (True, 1)


@pytest.mark.quick
@contextmanager
def unreadable(*paths):
    """Make all reads of some files fail."""
    pread = os.pread
    inodes = {path.stat().st_ino for path in paths}

    def failing(descriptor, size, at):
        if os.fstat(descriptor).st_ino in inodes:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return pread(descriptor, size, at)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "pread", failing)
        yield


def test_file_that_is_unreadable_for_a_while_gets_no_parity_until_it_can_be_read(tmp_path):
    files = ParityFiles(tmp_path)
    path = tmp_path / "000007.sst"
    path.write_bytes(original := Random(1).randbytes(3 * PAGE_BYTES))
    with unreadable(path):
        run(files.write_missing_parity(files.sizes()))
    assert (tmp_path / PARITY / "000007.sst.parity").read_bytes() == b""
    run(files.write_missing_parity(files.sizes()))
    flip(path, 5)
    run(files.verify([path.name]))
    assert path.read_bytes() == original


def test_parity_that_is_unreadable_for_a_while_still_repairs_its_file_afterwards(protected):
    flip(protected.path, 5)
    with unreadable(protected.parity_path):
        run(protected.files.verify([protected.path.name], updates=True))
    assert protected.is_intact_after_a_repair()


def test_short_reads_are_not_taken_for_the_end_of_a_file_or_of_its_parity(protected, monkeypatch):
    pread = os.pread
    flip(protected.path, 5)
    monkeypatch.setattr(os, "pread", lambda descriptor, size, at: pread(descriptor, min(size, 5_000), at))
    assert (protected.is_intact_after_a_repair(), protected.files.repairs) == (True, 1)


def test_passing_read_error_does_not_mark_a_file_as_damaged_beyond_repair(protected):
    with unreadable(protected.path):
        run(protected.files.verify([protected.path.name], updates=True))
    flip(protected.path, 5)
    assert protected.files.repair_after(Exception(f"Corruption in {protected.path.name}"), EVERYTHING)


def test_parity_that_an_earlier_release_computed_from_unreadable_pages_erases_nothing(tmp_path):
    files = ParityFiles(tmp_path)
    path = tmp_path / "000007.sst"
    path.write_bytes(original := Random(1).randbytes(2 * PAGE_BYTES + 9))
    (tmp_path / PARITY).mkdir()
    (tmp_path / PARITY / "000007.sst.parity").write_bytes(codec.encode(bytes(len(original))))
    run(files.verify([path.name], updates=True))
    assert path.read_bytes() == original
    flip(path, 5)
    run(files.verify([path.name]))
    assert path.read_bytes() == original


def test_flipped_bit_in_a_page_of_zeros_is_repaired(tmp_path):
    files = ParityFiles(tmp_path)
    path = tmp_path / "000007.log"
    path.write_bytes(bytes(PAGE_BYTES))
    run(files.write_missing_parity(files.sizes()))
    flip(path, 5)
    files.repair_before_open()
    assert path.read_bytes() == bytes(PAGE_BYTES)


def test_database_stays_closed_while_a_damaged_write_ahead_log_cannot_be_repaired(tmp_path):
    store = RocksStore(path := tmp_path / "data", node=NODE)
    fill(store)
    expected = content(store)
    run(store.parity.write_missing_parity(store.parity.sizes()))
    abandon(store)
    flip(log := max((path / "db").glob("*.log"), key=lambda file: file.stat().st_size), 1000)
    with unreadable(path / "db" / PARITY / f"{log.name}.parity"), pytest.raises(StorageRefused, match=log.name):
        RocksStore(path, node=NODE)
    store = RocksStore(path, node=NODE)
    assert (store.suspect_reason, content(store)) == (None, expected)
    store.close()


def test_current_is_not_pointed_at_an_unfinished_manifest_while_its_own_is_absent(tmp_path):
    (tmp_path / "CURRENT").write_text("MANIFEST-000005\n")
    (tmp_path / "MANIFEST-000007").write_bytes(b"unfinished")
    assert not ParityFiles(tmp_path).repair_all()
    assert (tmp_path / "CURRENT").read_text() == "MANIFEST-000005\n"


def test_parity_stays_while_it_is_unknown_whether_its_file_exists(tmp_path):
    files = ParityFiles(tmp_path)
    path = tmp_path / "000007.sst"
    path.write_bytes(b"table")
    run(files.write_missing_parity(files.sizes()))
    path.unlink()
    with patch("os.lstat", side_effect=OSError("input/output error")):
        files.remove_unused()
    assert list((tmp_path / "parity").iterdir())


def test_parity_of_a_deleted_file_is_not_applied_to_a_new_file_with_the_same_name(tmp_path):
    files = ParityFiles(tmp_path)
    path = tmp_path / "000007.log"
    path.write_bytes(b"old")
    run(files.write_missing_parity(files.sizes()))
    path.unlink()
    ParityFiles(tmp_path).repair_before_open()
    path.write_bytes(b"new")
    ParityFiles(tmp_path).repair_before_open()
    assert path.read_bytes() == b"new"


def test_rate_limited_background_scrub_repairs_an_unread_file_from_its_parity(protected):
    flip(protected.path, len(protected.original) - 1)
    thread = ParityKeeper(protected.files, STRIPE_BYTES // 2, pytest.fail)
    turns = 0
    while not protected.files.repairs:
        run(thread.run_pass())
        turns += 1
    assert turns == keeper.FIRST_PASS_TURNS + 5


def test_keeper_rarely_lists_an_unchanged_directory_but_protects_new_and_growing_files_at_once(tmp_path, monkeypatch):
    files = ParityFiles(tmp_path)
    listings = []
    list_sizes = ParityFiles.sizes
    monkeypatch.setattr(ParityFiles, "sizes", lambda self: listings.append(1) or list_sizes(self))
    thread = ParityKeeper(files, 0, pytest.fail)
    os.utime(tmp_path, (1, 1))  # Two changes within a tick of the kernel's clock would get the same time.
    for _ in range(3 * keeper.LOG_TURNS):
        run(thread.run_pass())
    assert len(listings) == 1 + 3
    with (tmp_path / "7.sst").open("wb", buffering=0) as file:
        for pages in range(1, 5):
            file.write(bytes(PAGE_BYTES))
            assert list(thread.run_pass()) == [pages * PAGE_BYTES]
