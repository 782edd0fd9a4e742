"""A disk that lost synced writes must detect the loss and remember it across restarts."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from raftmq.common.ids import BootCount, GroupId, StoreId, Term
from raftmq.node.io_interfaces import LostWritesRecord, PutReplica, ReplicaRow, StorageRefused
from raftmq.node.storage.lost_write_detection import UNKNOWN_GROUP, detect_loss, mark_suspect, next_boot_count
from raftmq.node.storage.rocksdb_options import Tuning
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.sync_checkpoint import SyncCheckpointFile, SyncCheckpointRecord, read_sync_checkpoint
from tests.node.storage.build import GENERATION, NODE, LogBuilder, put, put_row, row, write_past_stalls
from tests.node.storage.conformance import read_all
from tests.support.storage.rocks_store import abandon

TERM = 6


def write_and_kill(path: Path, *, rounds: int = 50) -> LogBuilder:
    """Append to a store with two groups for a while, and kill it when it is idle."""
    store = RocksStore(path, node=NODE)
    log = LogBuilder()
    store.write([put_row(term=TERM), put_row(group=8, generation=9, term=2)])
    for _ in range(rounds):
        store.write([put([log.data(payload=bytes(500))])])
        store.sync()
    store.settle()
    abandon(store)
    return log


def write_ahead_log(path: Path) -> Path:
    return max((path / "db").glob("*.log"), key=lambda file: file.stat().st_size)


def flip_the_middle(path: Path) -> None:
    file = write_ahead_log(path)
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)


def cut_the_end(path: Path) -> None:
    file = write_ahead_log(path)
    with file.open("r+b") as stream:
        stream.truncate(file.stat().st_size * 9 // 10)


def delete_the_log(path: Path) -> None:
    write_ahead_log(path).unlink()


DAMAGES = [flip_the_middle, cut_the_end, delete_the_log]


def assert_suspect(rows: list[ReplicaRow], term: int) -> None:
    for found in rows:
        assert found.suspect
        assert found.hard_state.term == term
        assert found.hard_state.vote is None


# -- the decision ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "boot, sequence, lost",
    [(3, 100, False), (3, 101, False), (4, 100, False), (3, 99, True), (4, 99, True), (2, 100, True), (2, 500, True)],
)
def test_lost_writes_are_detected_if_the_database_is_older_than_its_sync_checkpoint_file(
    boot: int, sequence: int, lost: bool
) -> None:
    mark = SyncCheckpointRecord(BootCount(3), 100, Term(1), 0)
    assert (detect_loss(mark, BootCount(boot), sequence) is not None) is lost


def test_disk_that_lost_writes_raises_its_replicas_raft_term_above_every_recorded_term() -> None:
    rows = [row(group=2, generation=1, term=4)]
    mark = SyncCheckpointRecord(BootCount(1), 9, Term(7), 12)
    before = LostWritesRecord(GroupId(30), Term(20))
    assert mark_suspect(rows, None, None).lost == LostWritesRecord(UNKNOWN_GROUP, Term(5))
    assert mark_suspect(rows, mark, None).lost == LostWritesRecord(GroupId(11), Term(8))
    assert mark_suspect(rows, mark, before).lost == LostWritesRecord(GroupId(30), Term(21))
    assert mark_suspect([], mark, None).lost == LostWritesRecord(GroupId(11), Term(8))
    assert_suspect(list(mark_suspect(rows, mark, before).rows), 21)


def test_node_boot_count_is_one_above_the_higher_of_those_in_the_database_and_the_sync_checkpoint() -> None:
    mark = SyncCheckpointRecord(BootCount(7), 9, Term(1), 0)
    assert next_boot_count(None, BootCount(3)) == 4
    assert next_boot_count(mark, BootCount(3)) == 8
    assert next_boot_count(mark, BootCount(9)) == 10


# -- on a real disk --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_write_ahead_log_flags_all_replicas_for_possible_data_loss(
    path: Path, damage: Callable[[Path], None]
) -> None:
    write_and_kill(path)
    damage(path)
    store = RocksStore(path, node=NODE)
    assert len(read_all(store)) < 50
    assert store.identity.suspect
    assert "synced writes, but the database holds" in (store.suspect_reason or "")
    assert store.identity.lost is not None
    assert store.identity.lost.group == 8
    assert store.identity.lost.term == TERM + 1
    assert_suspect(store.replicas(), TERM + 1)
    store.close()


@pytest.mark.parametrize("left", [None, 0.0, 0.5])
def test_missing_or_truncated_older_wal_file_prevents_startup(path: Path, left: float | None) -> None:
    """Later files restore the sequence number, so a vote in this file would be forgotten unnoticed."""
    store = RocksStore(path, node=NODE, tuning=Tuning(data_memtable=64 << 10))
    log = LogBuilder()
    store.write([put_row(term=TERM)])
    for _ in range(60):
        write_past_stalls(store, [put([log.data(payload=bytes(5_000))])])
        store.sync()
    store.settle()
    abandon(store)
    oldest, *others = sorted((path / "db").glob("*.log"))
    assert others
    if left is None:
        oldest.unlink()
    else:
        os.truncate(oldest, int(oldest.stat().st_size * left))
    with pytest.raises(StorageRefused, match=r"Corruption.*repair-node"):
        RocksStore(path, node=NODE)


def test_undamaged_disk_is_not_flagged_for_possible_data_loss_after_a_kill(path: Path) -> None:
    log = write_and_kill(path)
    store = RocksStore(path, node=NODE)
    assert read_all(store) == log.entries
    assert not store.identity.suspect
    assert store.suspect_reason is None
    assert [row.suspect for row in store.replicas()] == [False, False]
    store.close()


@pytest.mark.parametrize(
    "damage",
    [
        lambda marker: marker.unlink(),
        lambda marker: marker.write_bytes(b""),
        lambda marker: marker.write_bytes(bytes(8192)),
        lambda marker: marker.write_bytes(marker.read_bytes().replace(b"RMQM", b"RMQX")),
    ],
)
def test_missing_or_corrupt_sync_checkpoint_file_flags_all_replicas_for_possible_data_loss(
    path: Path, damage: Callable[[Path], None]
) -> None:
    log = write_and_kill(path)
    damage(path / "marker")
    store = RocksStore(path, node=NODE)
    assert store.identity.suspect
    assert "sync checkpoint" in (store.suspect_reason or "")
    assert store.identity.lost is not None
    assert store.identity.lost.group == UNKNOWN_GROUP
    assert_suspect(store.replicas(), TERM + 1)
    assert read_all(store) == log.entries
    store.close()
    again = RocksStore(path, node=NODE)
    assert not again.identity.suspect
    assert_suspect(again.replicas(), TERM + 1)
    again.close()


def test_sync_checkpoint_file_of_another_disk_flags_all_replicas_for_possible_data_loss(path: Path) -> None:
    write_and_kill(path)
    _, mark = read_sync_checkpoint(path / "marker")
    SyncCheckpointFile(path / "marker", StoreId(12345), mark).close()
    store = RocksStore(path, node=NODE)
    assert store.suspect_reason == "the sync checkpoint belongs to another disk"
    assert_suspect(store.replicas(), TERM + 1)
    store.close()


def test_database_restored_from_an_old_copy_is_flagged_for_possible_data_loss(path: Path, tmp_path: Path) -> None:
    write_and_kill(path)
    shutil.copytree(path / "db", tmp_path / "copy")
    store = RocksStore(path, node=NODE)
    boot = store.identity.boot_count
    store.close()
    shutil.rmtree(path / "db")
    shutil.copytree(tmp_path / "copy", path / "db")
    store = RocksStore(path, node=NODE)
    assert store.identity.suspect
    assert store.identity.boot_count == boot + 1
    store.close()


def test_store_that_lost_its_wal_remembers_the_highest_affected_raft_group_and_term_after_a_restart(path: Path) -> None:
    write_and_kill(path)
    delete_the_log(path)
    store = RocksStore(path, node=NODE)
    assert store.replicas() == []
    assert store.identity.lost is not None
    assert (store.identity.lost.group, store.identity.lost.term) == (GroupId(8), Term(TERM + 1))
    abandon(store)
    again = RocksStore(path, node=NODE)
    assert not again.identity.suspect
    assert again.identity.lost == store.identity.lost
    again.close()


@pytest.mark.parametrize("damage", [flip_the_middle, cut_the_end])
def test_replicas_stay_flagged_for_possible_data_loss_across_restarts_until_cleared(
    path: Path, damage: Callable[[Path], None]
) -> None:
    write_and_kill(path)
    damage(path)
    RocksStore(path, node=NODE).close()
    store = RocksStore(path, node=NODE)
    assert not store.identity.suspect
    rows = store.replicas()
    assert_suspect(rows, TERM + 1)
    store.write([PutReplica(replace(rows[0], suspect=False))])
    store.sync()
    abandon(store)
    again = RocksStore(path, node=NODE)
    assert [row.suspect for row in again.replicas()] == [False, *[True] * (len(rows) - 1)]
    assert again.identity.lost == store.identity.lost
    again.close()


def crash_open_at(call: str, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Open `path`, and simulate a crash at this call."""

    class Crash(BaseException):
        pass

    def crash(*_: object, **__: object) -> None:
        raise Crash

    with monkeypatch.context() as patch:
        patch.setattr(call, crash)
        with pytest.raises(Crash):
            RocksStore(path, node=NODE)


@pytest.mark.parametrize("damage", DAMAGES)
def test_replicas_stay_flagged_for_data_loss_if_startup_crashes_before_the_sync_checkpoint_is_reset(
    path: Path, damage: Callable[[Path], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    write_and_kill(path)
    damage(path)

    crash_open_at("raftmq.node.storage.startup_verification.SyncCheckpointFile", path, monkeypatch)
    store = RocksStore(path, node=NODE)
    rows = store.replicas()
    assert rows or damage is delete_the_log
    assert_suspect(rows, rows[0].hard_state.term if rows else 0)
    assert all(row.hard_state.term > TERM for row in rows)
    assert store.identity.lost is not None
    store.close()


@pytest.mark.parametrize("damage", DAMAGES)
def test_lost_disk_writes_are_detected_again_if_startup_crashes_before_flagging_the_replicas(
    path: Path, damage: Callable[[Path], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    write_and_kill(path)
    damage(path)

    crash_open_at("raftmq.node.storage.rocksdb_wrapper.Database.write", path, monkeypatch)
    store = RocksStore(path, node=NODE)
    assert store.identity.suspect
    assert_suspect(store.replicas(), TERM + 1)
    store.close()


def test_sync_checkpoint_file_never_counts_writes_that_are_not_yet_in_the_write_ahead_log(path: Path) -> None:
    store = RocksStore(path, node=NODE)
    log = LogBuilder()
    for _ in range(20):
        store.write([put([log.data()])])
        _, mark = read_sync_checkpoint(path / "marker")
        assert mark.sequence < store._database.sequence
        store.sync()
    store.close()
    _, mark = read_sync_checkpoint(path / "marker")
    assert mark.sequence > 0


def test_new_raft_term_or_group_is_recorded_in_the_sync_checkpoint_file_before_the_wal_is_fsynced(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = RocksStore(path, node=NODE)
    seen: list[SyncCheckpointRecord] = []
    sync = store._database.sync

    def spy() -> None:
        seen.append(read_sync_checkpoint(path / "marker")[1])
        assert not store._sync_checkpoint._has_unsynced_record
        sync()

    monkeypatch.setattr(store._database, "sync", spy)
    for term, group in ((3, 0), (3, 4), (7, 1)):
        store.write([put_row(group=group, generation=group + 1, term=term)])
        store.sync()
    assert [(mark.term, mark.last_group) for mark in seen] == [(3, 0), (3, 4), (7, 4)]
    store.close()


def test_losing_the_wal_a_second_time_updates_the_record_of_which_raft_groups_may_have_lost_data(path: Path) -> None:
    write_and_kill(path)
    cut_the_end(path)
    store = RocksStore(path, node=NODE)
    log = LogBuilder()
    store.write([put_row(group=20, generation=30, term=40), put([log.data()], generation=30)])
    store.sync()
    store.settle()
    abandon(store)
    delete_the_log(path)
    again = RocksStore(path, node=NODE)
    assert again.identity.lost is not None
    assert (again.identity.lost.group, again.identity.lost.term) == (GroupId(20), Term(41))
    assert GENERATION not in {row.generation for row in again.replicas() if not row.suspect}
    again.close()
