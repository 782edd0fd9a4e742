"""``raftmq verify`` passes an intact data directory and detects every flipped bit that affects data."""

from __future__ import annotations

import errno
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftmq.common.ids import Generation, LogIndex, Offset, Term
from raftmq.core.raft.types import HardState
from raftmq.node.io_interfaces import LogAnchor, PutEntries, PutReplica, PutState, StateKind, StorageRefused
from raftmq.node.storage import row_codec as rows
from raftmq.node.storage.keys import IDENTITY_KEY, Family, generation_number_key, replica_metadata_key
from raftmq.node.storage.rocksdb_options import Tuning
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.verify import Report, Severity, verify
from tests.node.storage.build import NODE
from tests.node.storage.whole_disk import GROUPS, TRIMMED, TRIMMED_TO, make_disk, real_log
from tests.support.storage.verify import errors, flip, write

pytestmark = pytest.mark.extended

GENERATION = Generation(2)
GROUP = GROUPS[0]


@pytest.fixture(scope="module")
def flushed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("disks") / "flushed"
    make_disk(path)
    return path


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("disks") / "killed"
    make_disk(path, flushed=False)
    return path


def copied(source: Path, tmp_path: Path) -> Path:
    target = tmp_path / "copy"
    shutil.copytree(source, target)
    target.chmod(0o700)
    return target


def notes(report: Report) -> list[str]:
    return [f"{found.place}: {found.text}" for found in report.findings if found.severity is Severity.NOTE]


# -- whole -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", ["flushed", "killed"])
def test_verify_passes_an_intact_disk_and_leaves_it_unchanged(
    state: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    path = copied(request.getfixturevalue(state), tmp_path)
    before = {file.name: file.read_bytes() for file in path.rglob("*") if file.is_file()}
    report = verify(path)
    assert errors(report) == []
    assert report.has_no_errors
    assert {file.name: file.read_bytes() for file in path.rglob("*") if file.is_file()} == before
    assert report.identity is not None
    assert (report.identity.node, report.identity.boot_count) == (NODE, 1)
    summary = [
        (replica.group, replica.first_index, replica.next_index, replica.next_offset) for replica in report.replicas
    ]
    assert summary == [(0, 1, 2, 0), (GROUP, 1, 41, 108), (TRIMMED, TRIMMED_TO, 41, 108)]
    assert notes(report) == [
        f"group {TRIMMED}: producers' state was not compared: the log no longer goes back to its first entry"
    ]


def test_verify_does_not_write_to_the_data_directory(flushed: Path, tmp_path: Path) -> None:
    """On a read-only mount any write fails, even one of the same bytes."""
    path = copied(flushed, tmp_path)
    before = {file: file.stat().st_mtime_ns for file in path.rglob("*")}
    assert verify(path).has_no_errors
    assert {file: file.stat().st_mtime_ns for file in path.rglob("*")} == before


def test_verify_reports_permission_denied_as_an_error_instead_of_damage(
    flushed: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path, mode: str) -> None:
        raise PermissionError(errno.EACCES, "Permission denied", str(path))

    monkeypatch.setattr(Path, "open", refuse)  # root may read everything
    with pytest.raises(StorageRefused, match=r"cannot be checked: .*Permission denied"):
        verify(copied(flushed, tmp_path))


def test_verify_accepts_a_torn_record_at_the_end_of_the_wal(killed: Path, tmp_path: Path) -> None:
    path = copied(killed, tmp_path)
    wal = largest(path, "*.log")
    content = wal.read_bytes().rstrip(b"\0")
    wal.write_bytes(content + content[:40])
    report = verify(path)
    assert report.has_no_errors
    assert any("log does not end with a whole record" in note for note in notes(report))


def test_verify_passes_with_a_note_if_stored_log_data_belongs_to_no_replica(flushed: Path, tmp_path: Path) -> None:
    path = copied(flushed, tmp_path)
    write(path, PutEntries(Generation(9), tuple(real_log(3))))
    report = verify(path)
    assert report.has_no_errors
    assert "database: generation 9 belongs to no replica: leftover data in log, payload, offsets, times" in notes(
        report
    )


def test_verify_accepts_a_partly_received_snapshot(flushed: Path, tmp_path: Path) -> None:
    path = copied(flushed, tmp_path)
    store = RocksStore(path, node=NODE)
    row = replace(store.replicas()[-1], installing=Generation(9))
    store.write([PutReplica(row), PutEntries(Generation(9), tuple(real_log(3)))])
    store.close()
    report = verify(path)
    assert report.has_no_errors
    assert any("a snapshot was being received" in note for note in notes(report))
    assert not any("belongs to no replica" in note for note in notes(report))


def test_verify_notes_loose_permissions_and_foreign_files(flushed: Path, tmp_path: Path) -> None:
    path = copied(flushed, tmp_path)
    path.chmod(0o755)
    (path / "thesis.tex").write_text("a copy may hold more")
    report = verify(path)
    assert report.has_no_errors
    assert len([note for note in notes(report) if note.startswith("directory")]) == 2


# -- refused -----------------------------------------------------------------------------------------------------------


def test_verify_rejects_a_path_that_is_not_a_data_directory(tmp_path: Path) -> None:
    with pytest.raises(StorageRefused, match="there is no directory"):
        verify(tmp_path / "nothing")
    file = tmp_path / "file"
    file.write_text("")
    with pytest.raises(StorageRefused, match="there is no directory"):
        verify(file)
    with pytest.raises(StorageRefused, match="is not a raftmq data directory"):
        verify(tmp_path)
    assert sorted(child.name for child in tmp_path.iterdir()) == ["file"]


def test_verify_rejects_a_symbolic_link(flushed: Path, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(flushed)
    with pytest.raises(StorageRefused, match="cannot be used as a data directory"):
        verify(tmp_path / "link")


def test_verify_rejects_the_data_directory_of_a_running_node(tmp_path: Path) -> None:
    store = RocksStore(tmp_path / "data", node=NODE)
    try:
        with pytest.raises(StorageRefused, match="is in use by a running process"):
            verify(tmp_path / "data")
    finally:
        store.close()
    assert verify(tmp_path / "data").has_no_errors


@pytest.mark.parametrize("what", ["STORE_FORMAT", "REPLICA_FORMAT"])
def test_verify_rejects_a_newer_storage_format(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, what: str) -> None:
    with monkeypatch.context() as later:
        later.setattr(rows, what, 9)
        make_disk(tmp_path / "data")
    with pytest.raises(StorageRefused, match="format 9, but this version reads 1"):
        verify(tmp_path / "data")


# -- damaged -----------------------------------------------------------------------------------------------------------


def largest(path: Path, pattern: str) -> Path:
    return max(path.rglob(pattern), key=lambda file: file.stat().st_size)


def tamper(path: Path, change: Callable[[RocksStore, Any], object]) -> None:
    """Change rows directly in the database, bypassing the store."""
    store = RocksStore(path, node=NODE)
    batch = store._database.batch()
    change(store, batch)
    store._database.write(batch)
    store.close()


SLICES = 6


@pytest.mark.parametrize("part", range(SLICES))
@pytest.mark.parametrize("pattern", ["*.sst", "*.blob"])
def test_verify_detects_a_flipped_bit_in_any_sst_or_blob_file(
    flushed: Path, tmp_path: Path, pattern: str, part: int
) -> None:
    """Each case flips a bit at another position. Damage to the footer or index at the end makes the whole file
    unreadable."""
    for file in sorted(path.relative_to(flushed) for path in flushed.rglob(pattern)):
        path = copied(flushed, tmp_path / file.name)
        size = (path / file).stat().st_size
        flip(path / file, min(size - 1, size * (2 * part + 1) // (2 * SLICES)))
        report = verify(path)
        if report.has_no_errors:
            # Properties and statistics of a table may differ without anything being lost.
            assert all_rows(path) == all_rows(flushed), f"{file} was changed, and nobody noticed"


def all_rows(path: Path) -> list[tuple[str, bytes, bytes]]:
    """Return every row of every column family."""
    from raftmq.node.storage.rocksdb_wrapper import Database

    database = Database(path / "db", Tuning(), create=False, read_only=True)
    try:
        rows = []
        for family in Family:
            with database.scan(family, b"", b"\xff" * 32) as cursor:
                rows += [(family.value, key, value) for key, value in cursor]
        return rows
    finally:
        database.close(flush=False)


@pytest.mark.parametrize("part", range(SLICES))
def test_verify_detects_a_flipped_bit_in_the_write_ahead_log(killed: Path, tmp_path: Path, part: int) -> None:
    path = copied(killed, tmp_path)
    wal = largest(path, "*.log")
    written = len(wal.read_bytes().rstrip(b"\0"))
    flip(wal, written * (2 * part + 1) // (2 * SLICES))
    report = verify(path)
    assert any("synced writes are missing:" in error for error in errors(report)), errors(report)


def test_verify_detects_a_truncated_or_missing_write_ahead_log(killed: Path, tmp_path: Path) -> None:
    path = copied(killed, tmp_path)
    wal = largest(path, "*.log")
    wal.write_bytes(wal.read_bytes()[: wal.stat().st_size // 2])
    assert any("synced writes are missing:" in error for error in errors(verify(path)))
    wal.unlink()
    assert not verify(path).has_no_errors


@pytest.mark.parametrize("name", ["CURRENT", "MANIFEST-*[0-9]", "marker"])
def test_verify_command_detects_a_missing_rocksdb_current_or_manifest_file_or_sync_checkpoint_file(
    flushed: Path, tmp_path: Path, name: str
) -> None:
    path = copied(flushed, tmp_path)
    largest(path, name).unlink()
    report = verify(path)
    assert len(errors(report)) == 1
    assert errors(report)[0].startswith("marker" if name == "marker" else "database")


def test_verify_command_accepts_one_corrupt_copy_in_the_sync_checkpoint_file_but_not_two(
    flushed: Path, tmp_path: Path
) -> None:
    path = copied(flushed, tmp_path)
    flip(path / "marker", 4096 + 20)
    assert verify(path).has_no_errors
    assert any("slot 2" in note for note in notes(verify(path)))
    flip(path / "marker", 20)
    assert any("cannot check whether synced writes are missing" in error for error in errors(verify(path)))


def test_verify_command_detects_a_sync_checkpoint_file_copied_from_another_disk(
    flushed: Path, killed: Path, tmp_path: Path
) -> None:
    path = copied(flushed, tmp_path)
    shutil.copy(killed / "marker", path / "marker")
    assert any("but the database belongs to store" in error for error in errors(verify(path)))


ENTRIES = real_log(40, seed=GROUP)
KEY = generation_number_key(GENERATION, 5)
ROW = ENTRIES[4]
CASES: dict[str, tuple[Callable[[RocksStore, Any], object], str]] = {
    "missing entry": (lambda _, b: b.delete(Family.LOG, KEY), "the log holds entry 6 where 5 should be"),
    "entry of another index": (lambda _, b: b.put(Family.LOG, KEY, ENTRIES[5].row), "entry 5 holds entry 6"),
    "bad row checksum": (
        lambda _, b: b.put(Family.LOG, KEY, ROW.row[:-1] + b"\0"),
        "entry 5: log entry header checksum",
    ),
    "missing payload": (lambda _, b: b.delete(Family.PAYLOAD, KEY), "entry 5: its payload is missing"),
    "other payload": (lambda _, b: b.put(Family.PAYLOAD, KEY, b"x"), "entry 5: its payload fails its checksum"),
    "surplus payload": (
        lambda _, b: b.put(Family.PAYLOAD, generation_number_key(GENERATION, 77), b"x"),
        "there is a payload for entry 77, which the log lacks",
    ),
    "missing offset": (
        lambda _, b: b.delete(Family.OFFSETS, generation_number_key(GENERATION, ROW.base_offset)),
        f"offset {ROW.base_offset} is missing from the offset index",
    ),
    "other offset row": (
        lambda _, b: b.put(
            Family.OFFSETS, generation_number_key(GENERATION, ROW.base_offset), rows.encode_offset_row(ENTRIES[5])
        ),
        f"the offset index and the log disagree about offset {ROW.base_offset}",
    ),
    "wrong second": (
        lambda _, b: b.put(Family.TIMES, generation_number_key(GENERATION, 1_700_000_002), b"\0" * 7 + b"\x01"),
        "the time index has offset 1 for second 1700000002",
    ),
    "missing state": (
        lambda s, b: [b.delete(Family.STATE, key) for key in _producers(s)],
        "derived state differs from a replay of the log: producer",
    ),
    "state beyond the log": (
        lambda _, b: [b.delete(Family.LOG, generation_number_key(GENERATION, index)) for index in (39, 40)],
        "derived state is at log index 40, but the log ends at 38",
    ),
    "undecodable row": (
        lambda _, b: b.put(Family.RAFT, replica_metadata_key(GROUP), b"\xff"),
        f"group {GROUP}: a replica's stored metadata",
    ),
    "row of another group": (
        lambda s, b: b.put(Family.RAFT, replica_metadata_key(GROUP), rows.encode_replica(s.replicas()[2])),
        f"stored metadata belongs to Raft group {TRIMMED}",
    ),
    "no identity": (lambda _, b: b.delete(Family.NODE, IDENTITY_KEY), "the identity row is missing"),
    "bad identity": (
        lambda _, b: b.put(Family.NODE, IDENTITY_KEY, b"\0\x01" + b"x" * 41),
        "stored node identity is corrupt: checksum",
    ),
}


def _producers(store: RocksStore) -> list[bytes]:
    from raftmq.node.storage.keys import state_key

    return [state_key(GENERATION, StateKind.PRODUCER, key) for key, _ in store.state(GENERATION, StateKind.PRODUCER)]


@pytest.mark.parametrize("name", CASES)
def test_verify_reports_each_kind_of_row_damage_specifically(flushed: Path, tmp_path: Path, name: str) -> None:
    change, words = CASES[name]
    path = copied(flushed, tmp_path)
    tamper(path, change)
    found = errors(verify(path))
    assert any(words in error for error in found), found


def test_verify_detects_a_term_or_commit_index_that_contradicts_the_log(flushed: Path, tmp_path: Path) -> None:
    path = copied(flushed, tmp_path)
    store = RocksStore(path, node=NODE)
    row = store.replicas()[1]
    store.write([PutReplica(replace(row, hard_state=HardState(Term(1)), commit_index=LogIndex(99)))])
    store.close()
    found = errors(verify(path))
    assert any("the replica's term is 1, but its log has entries of term 3" in error for error in found)
    assert any("entries up to 99 were committed, but the log ends at 40" in error for error in found)


def test_verify_command_reports_a_checksum_mismatch_if_a_trimmed_logs_starting_hash_is_wrong(
    flushed: Path, tmp_path: Path
) -> None:
    path = copied(flushed, tmp_path)
    store = RocksStore(path, node=NODE)
    store.write([PutReplica(replace(store.replicas()[2], anchor=LogAnchor(offset=Offset(1))))])
    store.close()
    assert any(f"checksum of the log does not match at entry {TRIMMED_TO}" in error for error in errors(verify(path)))


def test_verify_detects_undecodable_producer_state(flushed: Path, tmp_path: Path) -> None:
    path = copied(flushed, tmp_path)
    write(path, PutState(GENERATION, StateKind.PRODUCER, b"short", b"\xff\xff"))
    assert any("derived state cannot be read" in error for error in errors(verify(path)))


def test_verify_caps_the_errors_reported_per_replica(flushed: Path, tmp_path: Path) -> None:
    path = copied(flushed, tmp_path)
    tamper(path, lambda _, b: [b.put(Family.LOG, generation_number_key(GENERATION, n), b"junk") for n in range(1, 41)])
    report = verify(path)
    found = [error for error in errors(report) if error.startswith(f"group {GROUP}")]
    assert len(found) == 21
    assert found[-1].startswith(f"group {GROUP}: and ")
    assert not any(replica.problems for replica in report.replicas if replica.group != GROUP)
