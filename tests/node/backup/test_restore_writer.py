"""A restore fills a data directory or refuses to, and a partly restored directory is never taken for a complete one."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from raftmq.node.backup import restore_writer
from raftmq.node.backup.backup_reader import check
from raftmq.node.backup.file_format import NoBackup
from raftmq.node.backup.job import BackupJob
from raftmq.node.backup.offline_reader import open_data_directory
from raftmq.node.backup.restore_writer import UNFINISHED, check_restore_id, new_restore_id
from raftmq.node.controller.cluster_bootstrap import stored_cluster_identity
from raftmq.node.io_interfaces import StorageRefused
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.verify import verify
from tests.node.backup.cluster import back_up, running
from tests.support.backup.backup import produce
from tests.support.backup.restoring import ONE, restore

pytestmark = pytest.mark.extended


@pytest.fixture
async def backup(tmp_path: Path) -> Path:
    source = running()
    produce(source, b"value")
    await back_up(source, tmp_path / "backup")
    return tmp_path / "backup"


@pytest.mark.parametrize("is_there", [False, True])
def test_restored_data_directory_passes_verify_and_belongs_to_a_cluster(
    backup: Path, tmp_path: Path, is_there: bool
) -> None:
    directory = tmp_path / "data" / "n1"
    if is_there:
        directory.mkdir(parents=True, mode=0o755)
        (directory / "lost+found").mkdir()
    restore(backup, directory)
    report = verify(directory)
    assert [str(finding) for finding in report.findings] == []
    assert [replica.next_offset for replica in report.replicas] == [0, 1]
    store = RocksStore(directory, node=ONE)
    try:
        assert stored_cluster_identity(store, "new") is not None
        assert not store.identity.suspect
    finally:
        store.close()


def test_restore_never_overwrites_existing_data(backup: Path, tmp_path: Path) -> None:
    directory = tmp_path / "n1"
    restore(backup, directory)
    with pytest.raises(StorageRefused, match="is never overwritten"):
        restore(backup, directory)
    (tmp_path / "file").write_text("x")
    with pytest.raises(StorageRefused, match="is not a directory"):
        restore(backup, tmp_path / "file")


def test_node_rejects_the_data_directory_of_an_interrupted_restore(
    backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "n1"

    def breaks(*_: object) -> None:
        raise OSError("no space left")

    monkeypatch.setattr(restore_writer, "_write_metadata", breaks)
    with pytest.raises(OSError, match="no space left"):
        restore(backup, directory)
    with pytest.raises(StorageRefused, match=UNFINISHED):
        RocksStore(directory, node=ONE)
    with pytest.raises(StorageRefused, match="interrupted"):
        restore(backup, directory)


async def test_data_directory_of_a_stopped_node_can_be_backed_up(backup: Path, tmp_path: Path) -> None:
    """The backup also has the entries after the stored state: here, the entry that lists the new replicas."""
    restore(backup, tmp_path / "n1")
    with open_data_directory(tmp_path / "n1") as disk:
        await BackupJob(disk, tmp_path / "again", lambda: 1).run("n1", disk.cluster_id)
    before = check(backup)
    again = check(tmp_path / "again")
    assert again.is_sound
    assert (
        [partition.next_offset for partition in again.partitions]
        == [partition.next_offset for partition in before.partitions]
        == [1]
    )
    assert again.manifest.files[1].last_index == before.manifest.files[1].last_index + 1
    assert verify(tmp_path / "n1").has_no_errors, "nothing is changed on it"
    for wrong in (tmp_path / "nowhere", tmp_path):
        with pytest.raises(StorageRefused), open_data_directory(wrong):
            pass


def test_restore_rejects_a_malformed_restore_id_or_one_older_than_a_day() -> None:
    """A disk that is lost later must not return under the same id with its state from the time of the restore."""
    made = new_restore_id()
    now = datetime.now(UTC)
    assert made != new_restore_id()
    check_restore_id(made, now)
    check_restore_id(made, now + timedelta(hours=23))
    with pytest.raises(NoBackup, match="repair-node"):
        check_restore_id(made, now + timedelta(hours=25))
    for wrong in ("", "monday", "99999999T999999Z-ab", made + "\n"):
        with pytest.raises(NoBackup, match="is not a valid restore id"):
            check_restore_id(wrong, now)
