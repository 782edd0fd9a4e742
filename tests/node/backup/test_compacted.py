"""A restored compacted partition has each key's latest record at its original offset, and the uncompacted tail."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from raftmq.core.records.compacted_segment import SegmentSummary
from raftmq.node.backup.backup_reader import check
from raftmq.node.backup.file_format import COMPACTED_FORMAT, read_manifest
from raftmq.node.backup.job import BackupJob
from raftmq.node.backup.offline_reader import open_data_directory
from raftmq.node.partition.backup_holds import HOLD_MS
from raftmq.node.partition.compaction.policy import CompactionSettings
from raftmq.node.storage.verify import verify
from tests.node.backup.cluster import Running, back_up, config, restored, running, started
from tests.support.backup.restoring import restore
from tests.support.replica.folding import Table, fill, settled
from tests.support.replica.trimming import TRIM_INTERVAL

pytestmark = pytest.mark.extended

COMPACTION = CompactionSettings(delete_retention_ms=60_000)


@pytest.fixture
def compacted() -> tuple[Running, Table]:
    source = running()
    world = source.world
    for node in world.nodes.values():
        node.maintenance.compactor.little_ms = 0
    table = Table(world)
    world.compact(COMPACTION)
    fill(table, world.elect(), Random(1), 60, keys=50)
    assert world.run(4 * TRIM_INTERVAL, lambda: settled(world) and world.group(1).row.raft_start > 20)
    return source, table


async def test_restore_preserves_the_compacted_segment_and_its_offsets(
    compacted: tuple[Running, Table], tmp_path: Path
) -> None:
    source, table = compacted
    old = table.check(1)
    assert old is not None
    await back_up(source, tmp_path / "b")
    assert read_manifest(tmp_path / "b").has_bases
    assert f'"format": {COMPACTED_FORMAT}' in (tmp_path / "b/manifest.json").read_text()
    verdict = check(tmp_path / "b")
    assert verdict.is_sound, verdict
    end = source.world.group(1).machine.next_offset
    assert (verdict.partitions[0].first_offset, verdict.partitions[0].next_offset) == (0, end)

    world = started(restored(tmp_path / "b", config(1, 2, 3)))
    new = Table(world)
    new.written = table.written
    new.epoch = table.epoch
    assert {new.check(number) for number in world.nodes} == {old}
    world.compact(COMPACTION)
    fill(new, world.elect(), Random(2), 30, keys=50)
    assert world.run(
        8 * TRIM_INTERVAL,
        lambda: settled(world) and _segment(world.group(1).compaction_state.segment).before > old.before,
    )
    assert len({new.check(number) for number in world.nodes}) == 1


async def test_compaction_pauses_while_a_partition_is_backed_up(
    compacted: tuple[Running, Table], tmp_path: Path
) -> None:
    source, table = compacted
    world = source.world
    states = source.read_state

    async def slowly(group_id: int, min_index: int, node_id: int):  # type: ignore[no-untyped-def]
        count = 0
        async for part in states(group_id, min_index, node_id):
            count += 1
            if count == 4:
                fill(table, world.elect(), Random(3), 60, keys=50)
                world.run(2 * TRIM_INTERVAL)
            yield part

    source.read_state = slowly  # type: ignore[method-assign]
    await back_up(source, tmp_path / "b")
    assert check(tmp_path / "b").is_sound
    assert len(source.states) == 1, "nothing had to be read again"
    world.run(HOLD_MS + 2 * TRIM_INTERVAL)
    assert settled(world), "and then it goes on"
    assert len({table.check(number) for number in world.nodes}) == 1


async def test_offline_backup_of_a_stopped_node_includes_its_compacted_segment(
    compacted: tuple[Running, Table], tmp_path: Path
) -> None:
    source, table = compacted
    await back_up(source, tmp_path / "b")
    restore(tmp_path / "b", tmp_path / "n1")
    assert verify(tmp_path / "n1").has_no_errors
    with open_data_directory(tmp_path / "n1") as found:
        await BackupJob(found, tmp_path / "again", lambda: 1).run("n1", found.cluster_id)
    assert check(tmp_path / "again").is_sound
    new = Table(started(restored(tmp_path / "again", config(1, 2, 3))))
    new.written = table.written
    assert {new.check(number) for number in new.world.nodes} == {table.check(1)}


def _segment(found: SegmentSummary | None) -> SegmentSummary:
    assert found is not None
    return found
