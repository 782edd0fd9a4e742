"""``raftmq verify``: its verdict, table, JSON and error messages."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftmq.common.ids import NodeId
from raftmq.node.backup.backup_reader import open_backup
from raftmq.node.backup.restore_writer import plan_restore, restore_node
from raftmq.node.storage.rocksdb_store import RocksStore
from tests.cli.conftest import Command
from tests.node.backup.cluster import RESTORE_ID, ClusterWithLostDisks, back_up, config, created, running
from tests.node.storage.whole_disk import make_disk

pytestmark = pytest.mark.extended


async def test_verify_reports_an_intact_data_directory_as_sound(raftmq_command: Command, tmp_path: Path) -> None:
    make_disk(tmp_path / "data")
    result = await raftmq_command("verify", "data")
    assert result.code == 0, result.err
    assert "sound: nothing is lost or damaged" in result.out
    assert result.out.count("whole") == 3
    document = (await raftmq_command("verify", "data", "--json")).document
    assert document["verdict"] == "sound"
    assert [one["next_index"] for one in document["replicas"]] == [2, 41, 41]


async def test_verify_calls_a_data_directory_without_replicas_empty(raftmq_command: Command, tmp_path: Path) -> None:
    RocksStore(tmp_path / "data", node=NodeId(1)).close()
    result = await raftmq_command("verify", "data")
    assert result.code == 0, result.err
    assert "empty: the directory holds no replicas" in result.out
    assert "nothing is lost" not in result.out


async def test_verify_reports_a_damaged_sync_checkpoint(raftmq_command: Command, tmp_path: Path) -> None:
    make_disk(tmp_path / "data")
    (tmp_path / "data" / "marker").write_bytes(b"scratched")
    result = await raftmq_command("verify", "data")
    assert result.code == 1
    assert "error marker: the sync checkpoint is damaged" in result.out
    assert "damaged: 1 error found" in result.out
    document = (await raftmq_command("verify", "data", "--json")).document
    assert (document["verdict"], document["findings"][0]["place"]) == ("damaged", "marker")


async def test_verify_rejects_a_path_that_is_not_a_data_directory(raftmq_command: Command, tmp_path: Path) -> None:
    for argument, words in (
        ("nothing", "there is no directory nothing"),
        (".", "neither a sync checkpoint nor a database"),
    ):
        result = await raftmq_command("verify", argument)
        assert result.code == 2
        assert words in result.err
        assert "Traceback" not in result.err


async def test_backup_verify_and_restore_commands_each_name_a_partition_absent_from_the_backup(
    raftmq_command: Command, tmp_path: Path
) -> None:
    """The disk of node 1 is all that is left, and has nothing of a topic with a single replica on node 2."""
    old = running()
    old.metadata.add(created(2, "clicks", 2, replicas=(2,)))
    await back_up(ClusterWithLostDisks(old.world, old.metadata), tmp_path / "whole")
    whole = open_backup(tmp_path / "whole")
    restore_node(whole, plan_restore(whole, config(1, 2, 3), RESTORE_ID), NodeId(1), tmp_path / "n1", lambda _: None)
    lacks = "missing: partition 0 of clicks: it was not on the disk that was backed up"

    result = await raftmq_command("backup", "left", "--data", "n1")
    assert (
        result.code,
        "the backup is incomplete: 1 partition could not be read" in result.err,
        lacks in result.err,
    ) == (
        1,
        True,
        True,
    )
    result = await raftmq_command("verify", "left")
    assert (result.code, "incomplete: 1 partition" in result.out, lacks in result.out) == (1, True, True)
    (tmp_path / "cluster.yml").write_text(
        "cluster: new\nnodes:\n- {id: 1, client_port: 7401, peer_port: 7501, http_port: 7601, data: new}\n"
    )
    assert (await raftmq_command("restore", "left")).code != 0
    result = await raftmq_command("restore", "left", "--allow-incomplete")
    assert (result.code, f"{lacks}. Restored without records" in result.err) == (0, True)
