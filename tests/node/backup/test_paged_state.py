"""A partition with paged state is restored whole, and its backup has a format that earlier releases reject."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from raftmq.core.partition import commands
from raftmq.core.partition.message_id_pages import PAGE_IDS
from raftmq.node.backup.backup_reader import check
from raftmq.node.backup.file_format import MANIFEST, PAGED_FORMAT
from raftmq.node.backup.job import BackupJob
from raftmq.node.backup.offline_reader import open_data_directory
from raftmq.node.replica.log import Proposal
from raftmq.node.storage.verify import verify
from tests.node.backup.cluster import back_up, config, restored, running, started
from tests.support.backup.backup import produce
from tests.support.backup.restoring import restore

pytestmark = pytest.mark.extended


def format_of(backup: Path) -> int:
    return int(json.loads((backup / MANIFEST).read_bytes())["format"])


async def test_deduplication_ids_paged_to_disk_survive_online_and_offline_backup_and_restore(tmp_path: Path) -> None:
    source = running()
    for number in range(PAGE_IDS + 1):
        produce(source, b"x", message_id=f"id-{number}")
    await back_up(source, tmp_path / "before")
    assert format_of(tmp_path / "before") < PAGED_FORMAT

    world = source.world
    leader = world.group(world.elect())
    body = commands.encode(commands.PageStateCommand())
    stamp = leader.stamp(world.time.tick(), leader.machine.wall_ms)
    leader.propose_command(Proposal(commands.PAGE_VERSION, 0, body, stamp=stamp), lambda _: None)
    produce(source, b"x")
    await back_up(source, tmp_path / "paged")
    assert format_of(tmp_path / "paged") == PAGED_FORMAT

    restore(tmp_path / "paged", tmp_path / "n1")
    assert verify(tmp_path / "n1").has_no_errors
    with open_data_directory(tmp_path / "n1") as found:
        await BackupJob(found, tmp_path / "again", lambda: 1).run("n1", found.cluster_id)
    assert check(tmp_path / "again").is_sound
    ids = started(restored(tmp_path / "again", config(1, 2, 3))).group(1).machine.message_ids
    assert len(ids.pages) == PAGE_IDS
    assert [ids.get(f"id-{number}").base_offset for number in range(PAGE_IDS + 1)] == list(range(PAGE_IDS + 1))
