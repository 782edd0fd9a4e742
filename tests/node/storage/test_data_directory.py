"""Which data directories can be opened, and the errors for the others."""

from __future__ import annotations

import errno
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from raftmq.common.ids import NodeId, StoreId
from raftmq.node.io_interfaces import PutReplica, StorageRefused
from raftmq.node.storage import data_directory, startup_verification
from raftmq.node.storage.keys import IDENTITY_KEY, Family, replica_metadata_key
from raftmq.node.storage.rocksdb_options import Tuning
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.rocksdb_wrapper import Database
from raftmq.node.storage.sync_checkpoint import read_sync_checkpoint
from raftmq.node.storage.verify import verify
from tests.node.storage.build import NODE, row
from tests.support.storage.rocks_store import abandon

pytestmark = pytest.mark.extended

OPEN = "import sys; from raftmq.node.storage.rocksdb_store import RocksStore; RocksStore(sys.argv[1], node=1).close()"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "deep" / "data"


def open_once(path: Path) -> StoreId:
    """Open and close the directory, and return its store id."""
    store = RocksStore(path, node=NODE)
    store.close()
    assert not store.identity.suspect
    return store.identity.store_id


def mode(path: Path) -> int:
    return path.stat().st_mode & 0o777


@pytest.mark.parametrize("umask", [0o000, 0o022, 0o277])
def test_data_directory_is_private_regardless_of_the_umask(path: Path, umask: int) -> None:
    before = os.umask(umask)
    try:
        RocksStore(path, node=NODE).close()
    finally:
        os.umask(before)
    assert mode(path) == 0o700
    assert mode(path / "marker") & 0o077 == 0


def test_empty_data_directory_is_accepted_and_made_private(path: Path) -> None:
    path.mkdir(parents=True)
    path.chmod(0o755)
    (path / "lost+found").mkdir()
    RocksStore(path, node=NODE).close()
    assert mode(path) == 0o700


@pytest.mark.parametrize("given", [0o755, 0o750, 0o2770, 0o777, 0o500, 0o600])
def test_data_directory_mode_is_reset_to_0700_on_open(path: Path, given: int) -> None:
    """systemd changes the mode of its `StateDirectory=` before each start, and users do so by mistake."""
    identity = open_once(path)
    for _ in range(2):
        path.chmod(given)
        with capture_logs() as lines:
            assert open_once(path) == identity
        assert path.stat().st_mode & 0o7777 == 0o700
        warned = [line["mode"] for line in lines if line["log_level"] == "warning"]
        assert warned == ([f"{given:04o}"] if given & 0o077 else [])


def test_data_directory_opens_after_being_made_group_writable(path: Path) -> None:
    """Kubernetes does this for `fsGroup` before each start."""
    identity = open_once(path)
    for child in [path, *path.rglob("*")]:
        child.chmod(child.stat().st_mode | (0o2770 if child.is_dir() else 0o660))
    assert open_once(path) == identity


def test_data_files_get_their_owner_permissions_back_on_open(path: Path) -> None:
    identity = open_once(path)
    for child in reversed([path, *sorted(path.rglob("*"))]):
        child.chmod(0)
    assert open_once(path) == identity
    assert all(child.stat().st_mode & 0o600 == 0o600 for child in path.rglob("*"))


def test_data_directory_reopens_on_a_file_system_that_ignores_chmod(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    identity = open_once(path)
    path.chmod(0o777)
    monkeypatch.setattr(os, "fchmod", lambda *_: None)
    with capture_logs() as lines:
        assert open_once(path) == identity
    assert [(line["mode"], line["now"]) for line in lines] == [("0777", "0777")]


OTHER_USER = 12_345


@pytest.fixture
def owners(monkeypatch: pytest.MonkeyPatch) -> dict[Path, int]:
    """Fake the owners of paths, because only root could really change them."""
    given: dict[Path, int] = {}
    monkeypatch.setattr(data_directory, "_owner_uid", lambda path: given.get(path, os.lstat(path).st_uid))
    return given


def test_volume_owned_by_another_user_gets_a_private_data_subdirectory(path: Path, owners: dict[Path, int]) -> None:
    (path / "lost+found").mkdir(parents=True)
    path.chmod(0o2775)
    owners[path] = OTHER_USER
    identity = open_once(path)
    assert open_once(path) == identity
    assert path.stat().st_mode & 0o7777 == 0o2775
    assert mode(path / "data") == 0o700
    assert {child.name for child in path.iterdir()} == {"lost+found", "data"}
    assert open_once(path / "data") == identity, "whoever names the directory inside gets the same one"
    assert verify(path).identity is not None
    del owners[path]
    assert open_once(path) == identity, "the volume has got another owner meanwhile"


def test_non_empty_directory_of_another_user_is_rejected(path: Path, owners: dict[Path, int]) -> None:
    path.mkdir(parents=True)
    path.chmod(0o777)
    (path / "thesis.tex").write_text("do not touch")
    owners[path] = OTHER_USER
    with pytest.raises(StorageRefused, match=r"thesis\.tex"):
        RocksStore(path, node=NODE)
    assert [child.name for child in path.iterdir()] == ["thesis.tex"]


def test_data_directory_owned_by_another_user_is_rejected_without_creating_a_new_one_inside_it(
    path: Path, owners: dict[Path, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    open_once(path)
    path.chmod(0o777)
    owners[path] = OTHER_USER
    monkeypatch.setattr(os, "geteuid", lambda: OTHER_USER + 1)
    with pytest.raises(StorageRefused, match="but this process runs as"):
        RocksStore(path, node=NODE)
    assert not (path / "data").exists()


def test_world_writable_data_directory_with_another_users_file_is_rejected(path: Path, owners: dict[Path, int]) -> None:
    open_once(path)
    path.chmod(0o777)
    planted = path / "db" / "CURRENT"
    owners[planted] = OTHER_USER
    with pytest.raises(StorageRefused, match=f"and {re.escape(str(planted))} belongs to user {OTHER_USER}:"):
        RocksStore(path, node=NODE)


def test_data_directory_with_foreign_files_is_rejected_and_left_unchanged(path: Path) -> None:
    path.mkdir(parents=True)
    (path / "thesis.tex").write_text("do not touch")
    with pytest.raises(StorageRefused, match=r"thesis\.tex"):
        RocksStore(path, node=NODE)
    assert [child.name for child in path.iterdir()] == ["thesis.tex"]


def test_symlinked_data_directory_or_database_is_rejected(path: Path, tmp_path: Path) -> None:
    RocksStore(path, node=NODE).close()
    link = tmp_path / "link"
    link.symlink_to(path)
    with pytest.raises(StorageRefused, match="cannot be used as a data directory"):
        RocksStore(link, node=NODE)
    (path / "db").rename(tmp_path / "elsewhere")
    (path / "db").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(StorageRefused, match="is a symbolic link: replace it"):
        RocksStore(path, node=NODE)


def test_regular_file_is_rejected_as_a_data_directory(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StorageRefused, match="cannot be used as a data directory"):
        RocksStore(tmp_path / "file", node=NODE)


def test_data_directory_of_another_node_is_rejected(path: Path) -> None:
    store = RocksStore(path, node=NODE)
    store.close()
    with pytest.raises(StorageRefused, match="data directory of node 1, not of node 2:"):
        RocksStore(path, node=NodeId(2))
    again = RocksStore(path, node=NODE)
    assert again.identity.boot_count == store.identity.boot_count + 1
    again.close()


def test_data_directory_in_use_is_rejected(path: Path) -> None:
    store = RocksStore(path, node=NODE)
    with pytest.raises(StorageRefused, match="is in use by a running process"):
        RocksStore(path, node=NODE)
    child = subprocess.run([sys.executable, "-c", OPEN, str(path)], capture_output=True, text=True, check=False)
    assert child.returncode != 0
    assert "is in use by a running process" in child.stderr
    store.close()
    subprocess.run([sys.executable, "-c", OPEN, str(path)], check=True)


def edit_identity(path: Path, value: bytes | None) -> None:
    database = Database(path / "db", Tuning(), create=False)
    batch = database.batch()
    if value is None:
        batch.delete(Family.NODE, IDENTITY_KEY)
    else:
        batch.put(Family.NODE, IDENTITY_KEY, value)
    database.write(batch)
    database.close()


def test_data_directory_with_a_newer_format_is_rejected(path: Path) -> None:
    RocksStore(path, node=NODE).close()
    edit_identity(path, b"\0\3 something newer")
    with pytest.raises(
        StorageRefused,
        match="directory has format 3, but this version reads 1 and 2:",
    ):
        RocksStore(path, node=NODE)


def test_corrupt_replica_metadata_prevents_startup(path: Path) -> None:
    """The error names the group and the remedy. Nothing is changed, so the row can still be repaired."""
    store = RocksStore(path, node=NODE)
    store.write([PutReplica(row())])
    store.sync()
    store.close()
    database = Database(path / "db", Tuning(), create=False)
    batch = database.batch()
    batch.put(Family.RAFT, replica_metadata_key(row().group), b"\xff nothing of ours")
    database.write(batch)
    database.close()
    for _ in range(2):
        with pytest.raises(StorageRefused, match=f"group {row().group}.*empty disk.*repair-node {NODE}"):
            RocksStore(path, node=NODE)


def test_database_without_a_node_identity_is_rejected(path: Path) -> None:
    RocksStore(path, node=NODE).close()
    edit_identity(path, None)
    with pytest.raises(StorageRefused, match="has no node identity, so it has lost"):
        RocksStore(path, node=NODE)


def test_data_directory_with_a_sync_checkpoint_file_but_no_database_is_rejected(path: Path, tmp_path: Path) -> None:
    RocksStore(path, node=NODE).close()
    (path / "db").rename(tmp_path / "gone")
    with pytest.raises(StorageRefused, match=r"has a sync checkpoint .* but no database"):
        RocksStore(path, node=NODE)
    assert not (path / "db").exists()


def test_database_opens_after_losing_only_its_rocksdb_current_file(path: Path) -> None:
    identity = open_once(path)
    (path / "db" / "CURRENT").unlink()
    assert open_once(path) == identity


def test_database_without_current_and_manifest_is_rejected_and_not_recreated(path: Path) -> None:
    RocksStore(path, node=NODE).close()
    for file in [path / "db" / "CURRENT", *path.glob("db/MANIFEST-*")]:
        file.unlink()
    with pytest.raises(StorageRefused, match="cannot be opened:"):
        RocksStore(path, node=NODE)
    assert not (path / "db" / "CURRENT").exists()


class Crash(BaseException):
    """The process ends here."""


def crash(*_: object, **__: object) -> None:
    raise Crash


@pytest.mark.parametrize("step", ["Database", "read_replicas", "first_mark"])
def test_interrupted_first_open_resumes_with_the_same_store_id(
    path: Path, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(startup_verification, step, crash)
        with pytest.raises(Crash):
            RocksStore(path, node=NODE)
    promised, _ = read_sync_checkpoint(path / "marker")
    store = RocksStore(path, node=NODE)
    assert store.identity.store_id == promised
    assert not store.identity.suspect
    assert store.identity.boot_count in (1, 2)
    store.close()


def test_rejected_open_releases_the_data_directory_lock(path: Path) -> None:
    RocksStore(path, node=NODE).close()
    for _ in range(3):
        with pytest.raises(StorageRefused):
            RocksStore(path, node=NodeId(2))
    RocksStore(path, node=NODE).close()


def test_disk_identity_survives_the_loss_of_the_write_ahead_log(path: Path) -> None:
    store = RocksStore(path, node=NODE)
    identity = store.identity
    abandon(store)
    for file in (path / "db").glob("*.log"):
        file.unlink()
    again = RocksStore(path, node=NODE)
    assert again.identity.store_id == identity.store_id
    assert again.identity.boot_count == 2
    again.close()


@pytest.mark.parametrize(("owner", "name"), [(os, "lstat"), (Path, "read_bytes")])
def test_read_error_during_a_start_leaves_the_sync_checkpoint_as_it_is(path: Path, owner, name: str) -> None:
    store_id = open_once(path)
    before = (path / "marker").read_bytes()
    original = getattr(owner, name)

    def failing(file, **options):
        if Path(file).parent == path:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return original(file, **options)

    def open_during_an_outage(*arguments):
        with pytest.MonkeyPatch.context() as outage:
            outage.setattr(owner, name, failing)
            return startup_verification.open_disk(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftmq.node.storage.rocksdb_store.open_disk", open_during_an_outage)
        with pytest.raises(StorageRefused, match="may pass"):
            RocksStore(path, node=NODE)
    assert (path / "marker").read_bytes() == before
    assert open_once(path) == store_id


def test_partly_written_sync_checkpoint_file_is_removed_when_the_store_opens(path: Path) -> None:
    RocksStore(path, node=NODE).close()
    (path / "marker.new").write_bytes(b"half")
    RocksStore(path, node=NODE).close()
    assert not (path / "marker.new").exists()
