"""A damaged segment file gives up what it still holds, and is replaced without a moment in which anything is lost."""

from __future__ import annotations

import os
from itertools import count, islice
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.node.io_interfaces import LogAnchor, StorageError, StorageExhausted, StorageRefused
from raftmq.node.storage import segment_directory
from raftmq.node.storage.partial_bytes import PartialBytes, ReadableRun
from raftmq.node.storage.resource_exhaustion import storage_error
from raftmq.node.storage.segments.catalog import file_name
from raftmq.node.storage.segments.rewriter import Rewriter
from raftmq.node.storage.segments.salvage import salvage
from raftmq.node.storage.segments.sizes import SegmentSizes
from tests.node.storage.build import GENERATION, LogBuilder, mixed_log, put, put_row
from tests.node.storage.conformance import read_all
from tests.node.storage.segments.stores import Disk, run

pytestmark = pytest.mark.extended

SIZES = SegmentSizes(page_bytes=16, block_bytes=450, move_bytes_min=1, move_bytes_max=700)


def written(log, path=None, seed=1):
    """Return a disk with `log` in one file, which has several appends of several blocks."""
    disk = Disk(path, seed=seed, sizes=SIZES)
    disk.store.write([put_row(), put(log.entries)])
    disk.checkpoint()
    disk.store.sync()
    assert len(disk.files) == 1
    return disk


def examine(disk, at=0):
    return Rewriter(disk.store).salvage_file(GENERATION, disk.store.catalog.get(GENERATION)[at].number)


def with_content(salvaged, content):
    return salvage(GENERATION, salvaged.segment, PartialBytes.of(content), salvaged.before, salvaged.after)


def flip(disk, part):
    assert disk.memory.disk.files.damage(f"{GENERATION}-", part, 50)


def replace(disk, salvaged):
    run(Rewriter(disk.store).replace(salvaged))
    disk.checkpoint()


def never(_entry):
    return False


@pytest.fixture
def log():
    return mixed_log(16)


def test_salvaging_a_segment_file_with_a_flipped_bit_loses_only_the_affected_entry(log):
    whole = examine(written(log))
    assert whole.is_intact
    content = whole.content.whole
    owners = {
        at: entry.index
        for entry in log.entries
        for part in (entry.row, entry.payload)
        for at in range(content.index(part), content.index(part) + len(part))
    }
    for at in range(len(content)):
        salvaged = with_content(whole, content[:at] + bytes([content[at] ^ 1 << at % 8]) + content[at + 1 :])
        assert salvaged.entries == {entry.index: entry for entry in log.entries if entry.index != owners.get(at)}
        salvaged.add_copies(log.entries, never)
        assert not salvaged.missing_runs()


@given(st.lists(st.tuples(st.integers(0, 3_000), st.binary(max_size=120)), max_size=4), st.integers(0, 4_000))
def test_salvaging_a_randomly_corrupted_segment_file_never_returns_a_wrong_entry(overwrites, length):
    log = mixed_log(16)
    whole = examine(written(log))
    content = bytearray(whole.content.whole)
    for at, noise in overwrites:
        content[at : at + len(noise)] = noise
    salvaged = with_content(whole, bytes(content[:length]))
    assert all(entry == log.entries[index - 1] for index, entry in salvaged.entries.items())
    salvaged.add_copies(log.entries, lambda _: True)
    assert not salvaged.missing_runs()


def test_segment_file_with_a_read_error_is_reported_damaged_even_if_no_entry_is_lost(log, monkeypatch):
    disk = written(log)
    content = examine(disk).content.whole

    def read(position, size):
        if size > SIZES.page_bytes:
            raise OSError(5, os.strerror(5))
        return content[position : position + size]

    monkeypatch.setattr(disk.store.files, "open", lambda name: SimpleNamespace(read=read))
    salvaged = examine(disk)
    assert (salvaged.is_intact, salvaged.missing_runs()) == (False, [])


@pytest.mark.quick
def test_salvaging_a_segment_file_with_an_unreadable_page_loses_only_the_entries_on_it(log):
    whole = examine(written(log))
    content = whole.content.whole
    for page in range(0, len(content), SIZES.page_bytes):
        runs = ReadableRun(0, content[:page]), ReadableRun(page + SIZES.page_bytes, content[page + SIZES.page_bytes :])
        salvaged = salvage(GENERATION, whole.segment, PartialBytes(runs, len(content), True), whole.before, whole.after)
        spared = [entry for entry in log.entries if entry.row in salvaged.content and entry.payload in salvaged.content]
        assert not salvaged.is_intact
        assert all(entry == log.entries[index - 1] for index, entry in salvaged.entries.items())
        assert len(salvaged.entries) >= len(spared) - 1


def test_file_that_can_be_read_again_is_not_replaced_with_placeholders(log):
    disk = written(log)
    files, (name,) = disk.memory.disk.files, disk.files
    files.lose(name)
    salvaged = examine(disk)
    files.put_back(name)
    (missing,) = salvaged.missing_runs()
    placeholders = salvaged.placeholders(missing, LogAnchor.after(log.entries[-1]), lambda _: None)
    salvaged.entries.update((entry.index, entry) for entry in placeholders)
    replace(disk, salvaged)
    assert read_all(disk.restart()) == log.entries


def test_damaged_file_is_not_split_while_it_is_absent(log):
    disk = written(log)
    files, (name,) = disk.memory.disk.files, disk.files
    for entry in (log.entries[2], log.entries[11]):
        flip(disk, entry.payload)
    salvaged = examine(disk)
    files.lose(name)
    with pytest.raises(StorageError, match=name):
        replace(disk, salvaged)


def test_salvaging_a_segment_file_overwritten_with_another_logs_segment_finds_no_entries(log):
    other = LogBuilder()
    for _ in range(16):
        other.data(term=7)
    assert with_content(examine(written(log)), examine(written(other)).content.whole).entries == {}


@pytest.mark.quick
def test_segment_repair_rejects_a_replacement_entry_from_a_divergent_log(log):
    disk = written(log)
    last = log.entries[-1]
    flip(disk, last.row)
    log.cut(last.index)
    other = log.data(last.count, term=9, wall_ms=last.wall_ms)
    salvaged = examine(disk)
    assert salvaged.add_copies([other], never) == 0
    assert salvaged.add_copies([last], never) == last.size


@pytest.mark.quick
def test_partly_repaired_segment_keeps_its_corrupt_file_until_every_entry_is_recovered(log):
    disk, (first, second) = written(log), (log.entries[2], log.entries[11])
    for entry in (first, second):
        flip(disk, entry.payload)
    damaged = examine(disk)
    replace(disk, damaged)
    for entry, at in ((first, 1), (second, 3)):
        salvaged = examine(disk, at)
        assert (salvaged.content, salvaged.missing_runs()) == (damaged.content, [range(entry.index, entry.index + 1)])
        salvaged.add_copies([entry], never)
        replace(disk, salvaged)
    assert read_all(disk.restart()) == log.entries
    assert disk.files == sorted(file_name(GENERATION, each.number) for each in disk.store.catalog.get(GENERATION))


def repair_steps(disk, log):
    flip(disk, log.entries[5].row)
    salvaged = examine(disk)
    salvaged.add_copies(log.entries, never)
    yield from Rewriter(disk.store).replace(salvaged)
    yield from disk.mover.remove_garbage()


@pytest.mark.parametrize("seed", range(1, 6))
def test_power_cut_at_any_step_of_a_segment_repair_loses_no_intact_entry(log, seed):
    for taken in count():
        disk = written(log, seed=seed)
        steps = repair_steps(disk, log)
        is_over = len(list(islice(steps, taken))) < taken
        disk.memory.crash()
        disk.reopen()
        disk.checkpoint()
        assert len(examine(disk).entries) >= len(log.entries) - (not is_over)
        if is_over:
            break


@pytest.mark.quick
def test_orphan_file_cleanup_at_any_step_of_a_segment_repair_loses_no_entry(log):
    disk = written(log)
    for _ in repair_steps(disk, log):
        disk.store.pending.may_have_orphans = True
        disk.checkpoint()
    assert read_all(disk.store) == log.entries


@pytest.mark.quick
def test_segment_repair_does_not_replace_a_file_that_was_appended_to_in_the_meantime(log):
    disk = written(log)
    salvaged = examine(disk)
    disk.store.write([put([log.data(wall_ms=99_000)])])
    disk.checkpoint()
    replace(disk, salvaged)
    assert (read_all(disk.store), len(disk.files)) == (log.entries, 1)


def test_segment_repair_does_not_bring_back_entries_trimmed_while_it_ran(log):
    disk = written(log)
    salvaged = examine(disk)
    disk.store.write([log.trimmed(6)])
    replace(disk, salvaged)
    assert disk.store.catalog.get(GENERATION)[0].first_index == 6
    assert read_all(disk.store, 6) == log.entries[5:]


# -- what is not damage ------------------------------------------------------------------------------------------------


@pytest.fixture
def stopped(log, tmp_path):
    disk = written(log, tmp_path / "data")
    disk.store.close()
    return disk, disk.path / "db" / "segments"


@pytest.mark.quick
@pytest.mark.parametrize("is_mount_point", [False, True])
def test_store_refuses_to_open_while_its_segment_directory_is_missing_or_empty(stopped, log, tmp_path, is_mount_point):
    disk, segments = stopped
    boots = disk.store.identity.boot_count
    segments.rename(tmp_path / "away")
    if is_mount_point:
        segments.mkdir()
    with pytest.raises(StorageRefused, match=str(segments)):
        disk.reopen()
    (tmp_path / "away").rename(segments)
    store = disk.reopen()
    assert (read_all(store), store.identity.boot_count, store.identity.suspect) == (log.entries, boots + 1, False)
    store.close()


def test_refetch_marker_file_lets_the_store_open_with_missing_segments_and_is_removed_afterwards(stopped, log):
    disk, segments = stopped
    (file,) = segments.iterdir()
    file.unlink()
    (segments / segment_directory.REFETCH).touch()
    with pytest.raises(StorageError):
        read_all(disk.reopen())
    salvaged = examine(disk)
    salvaged.add_copies(log.entries, lambda _: True)
    replace(disk, salvaged)
    assert read_all(disk.restart()) == log.entries
    assert segment_directory.REFETCH not in disk.files
    disk.store.close()


def test_permission_error_on_a_segment_file_prevents_startup_and_is_not_corruption(stopped, monkeypatch):
    disk, segments = stopped
    (file,) = segments.iterdir()
    access = os.access
    monkeypatch.setattr(os, "access", lambda path, mode: path != file and access(path, mode))  # root may read anything
    with pytest.raises(StorageRefused, match=file.name):
        disk.reopen()
    assert isinstance(storage_error("a read", PermissionError(13, os.strerror(13))), StorageExhausted)
