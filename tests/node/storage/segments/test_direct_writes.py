"""Large appends go straight to their segment files. ``test_crashes.py`` attacks them with random faults."""

from __future__ import annotations

import threading
from dataclasses import replace
from random import Random

import pytest

from raftmq.node.io_interfaces import StorageStalled
from raftmq.node.storage.segments.direct_writes import LOGS_MAX
from raftmq.node.storage.segments.sizes import MIB, SegmentSizes
from tests.node.storage.build import EVERYTHING, GENERATION, LogBuilder, put, put_row
from tests.node.storage.segments.stores import DIRECT, Disk, run

LARGE = bytes(DIRECT.direct_bytes_min)


def append(disk, log, payload=LARGE):
    disk.store.write([put_row(), put([log.data(payload=payload)])])


def tail(disk, generation=GENERATION):
    return disk.store.database.read_oldest(generation, 0, EVERYTHING, EVERYTHING)


def stored(disk, log):
    return disk.store.read_entries(GENERATION, 1, log.next_index - 1, EVERYTHING)


def test_large_records_are_written_to_the_disk_once(tmp_path):
    disk = Disk(tmp_path / "data", sizes=SegmentSizes())
    log = LogBuilder()
    for number in range(40):
        append(disk, log, Random(number).randbytes(MIB))
        disk.store.write([put([log.noop()])])
        disk.store.sync()
    sizes = [path.stat().st_size for path in disk.path.rglob("*") if path.is_file()]
    assert 40 * MIB < sum(sizes) < 41 * MIB
    disk.kill()
    assert stored(disk, log) == log.entries
    disk.store.close()


def test_files_of_large_records_stay_small_beside_their_log():
    """Retention removes only whole files."""
    disk = Disk(sizes=SegmentSizes())
    log = LogBuilder()
    for _ in range(40):
        append(disk, log, bytes(900_000))
    lengths = [segment.length for segment in disk.store.catalog.get(GENERATION)]
    assert all(length < max(MIB, sum(lengths[:at]) / 7) for at, length in enumerate(lengths))


def test_examining_all_logs_does_not_let_a_direct_write_into_a_file_that_is_being_extended():
    disk = Disk(sizes=DIRECT)
    log = LogBuilder()
    for _ in range(4):
        append(disk, log, LARGE[: len(LARGE) // 2])
    moving = disk.mover.move(GENERATION)
    next(moving)
    disk.mover.examine_all()
    append(disk, log)
    assert tail(disk) == log.entries
    run(moving)
    assert stored(disk, log) == log.entries


def test_large_append_takes_the_tail_along_and_small_ones_start_the_next():
    disk = Disk(sizes=DIRECT)
    log = LogBuilder()
    append(disk, log, b"small")
    append(disk, log)
    assert tail(disk) == []
    append(disk, log, b"small")
    assert tail(disk) == log.entries[2:]
    assert stored(disk, log) == log.entries


def test_long_tail_stays_with_the_mover():
    disk = Disk(sizes=replace(DIRECT, move_entries_max=4))
    log = LogBuilder()
    disk.store.write([put_row(), put([log.noop() for _ in range(5)])])
    append(disk, log)
    assert tail(disk) == log.entries
    disk.checkpoint()
    append(disk, log)
    assert tail(disk) == []
    assert stored(disk, log) == log.entries


def test_one_write_syncs_the_files_of_only_the_largest_appends():
    disk = Disk(sizes=DIRECT)
    logs = range(1, LOGS_MAX + 3)
    disk.store.write([put([LogBuilder().data(payload=LARGE + bytes(log))], log) for log in logs])
    assert [log for log in logs if tail(disk, log)] == [1, 2]


def test_database_takes_large_appends_until_the_mover_is_enabled():
    disk = Disk(sizes=DIRECT)
    disk.store.writes_segments = False
    append(disk, LogBuilder())
    assert disk.files == []


def test_database_takes_a_large_append_if_the_disk_fills_up_during_the_direct_write():
    disk = Disk(sizes=DIRECT)
    log = LogBuilder()
    disk.store.files.is_full = True
    append(disk, log)
    assert tail(disk) == log.entries
    run(disk.mover.remove_garbage())
    assert disk.files == []


def test_direct_write_leaves_the_last_free_space_to_the_database(tmp_path, monkeypatch):
    disk = Disk(tmp_path / "data", sizes=DIRECT)
    monkeypatch.setattr("raftmq.node.storage.rocksdb_store.free_bytes", lambda path: MIB)
    append(disk, LogBuilder())
    assert disk.files == []
    disk.store.close()


def test_retry_of_a_stalled_write_does_not_write_the_file_again():
    disk = Disk(sizes=DIRECT)
    ops = [put_row(), put([LogBuilder().data(payload=LARGE)])]
    for _ in range(3):
        disk.memory.stall_next_write()
        with pytest.raises(StorageStalled):
            disk.store.write(ops)
    assert len(disk.files) == 1
    run(disk.mover.remove_garbage())
    assert disk.files == []


def test_read_from_the_files_is_not_repeated_when_the_log_grows_meanwhile():
    disk = Disk(sizes=DIRECT)
    log = LogBuilder()
    append(disk, log)
    read_batches = disk.store.reader.batches

    def read_and_grow(*arguments):
        assert len(log.entries) == 1, "the read was repeated"
        append(disk, log)
        return read_batches(*arguments)

    disk.store.reader.batches = read_and_grow
    assert len(disk.store.read_batches(GENERATION, 0, log.next_offset, 1)) == 1


class ReportingLock:
    """A lock that sets an event when a thread has to wait for it."""

    def __init__(self, contended):
        self._lock = threading.Lock()
        self._contended = contended

    def __enter__(self):
        if not self._lock.acquire(blocking=False):
            self._contended.set()
            self._lock.acquire()

    def __exit__(self, *_):
        self._lock.release()


def test_file_of_a_direct_write_in_progress_is_not_removed_as_garbage():
    disk = Disk(sizes=DIRECT)
    log = LogBuilder()
    files = disk.store.files
    names = files.names
    sync_names = files.sync_names
    created = threading.Event()
    may_finish = threading.Event()
    disk.store.write_lock = ReportingLock(contended=may_finish)
    writer = threading.Thread(target=append, args=(disk, log))

    def pause_the_write():
        created.set()
        may_finish.wait()
        sync_names()

    def list_names_during_the_write():
        writer.start()
        created.wait()
        return names()

    files.names = list_names_during_the_write
    files.sync_names = pause_the_write
    run(disk.mover.remove_garbage())
    may_finish.set()
    writer.join()
    assert stored(disk, log) == log.entries
