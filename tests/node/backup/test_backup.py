"""Backup and restore: a restored cluster has every acknowledged record and continues from there."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from raftmq.common.auth.scram import Verifier
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, NodeId, PartitionId
from raftmq.core.metadata.events import AssignmentChanged, PartitionAssigned, PartitionsAdded, TopicDeleted
from raftmq.core.metadata.users import AccessKeyMade, ClusterSecretSet, UserSet
from raftmq.errors import NotReady
from raftmq.node.backup.backup_reader import check, open_backup
from raftmq.node.backup.file_format import DamagedBackup, NoBackup, read_manifest
from raftmq.node.backup.restore_writer import plan_restore
from raftmq.node.controller.cluster_bootstrap import ClusterIdentity
from raftmq.node.partition.leader.append import Ack
from raftmq.node.partition.log_maintenance import Retention
from tests.node.backup.cluster import (
    NOW_MS,
    RESTORE_ID,
    RESTORED_MS,
    TOPIC,
    ClusterWithLostDisks,
    Running,
    back_up,
    config,
    created,
    disable_backup_retries,
    disk,
    restored,
    running,
    started,
)
from tests.support.backup.backup import produce
from tests.support.replica.world import GROUP

pytestmark = pytest.mark.extended


async def test_restored_cluster_has_the_records_and_their_deduplication_state(tmp_path: Path) -> None:
    source = running()
    for number in range(5):
        produce(source, b"%d" % number, sequence=number)
    produce(source, b"named", message_id="only-once")
    source.world.crash(1)  # one node is down
    await back_up(source, tmp_path / "b")

    world = started(restored(tmp_path / "b", config(1, 2, 3)))
    leader = world.elect()
    assert world.group(leader).machine.next_offset == 6
    again = world.produce(leader, b"4", producer=(7, 0, 4))
    named = world.produce(leader, b"named", message_id="only-once")
    new = world.produce(leader, b"5", producer=(7, 0, 5))
    assert world.run(5_000, lambda: bool(again and named and new))
    offsets = [(answer.base_offset, answer.duplicate) for answer in (*again, *named, *new) if isinstance(answer, Ack)]
    assert offsets == [(4, True), (5, True), (6, False)]
    assert world.run(5_000, world.equal)


async def test_backup_omits_records_produced_while_it_runs_and_still_passes_verification(tmp_path: Path) -> None:
    source = running()
    produce(source, b"before")
    source.before_log = lambda: produce(source, b"meanwhile")
    await back_up(source, tmp_path / "b")
    verdict = check(tmp_path / "b")
    assert verdict.is_sound
    assert [partition.next_offset for partition in verdict.partitions] == [1]


async def test_backup_copies_a_partition_again_if_retention_trims_its_log_mid_backup(tmp_path: Path) -> None:
    source = running()
    for _ in range(30):
        produce(source, bytes(1_000))
    trimmed = False

    def trim() -> None:
        nonlocal trimmed
        if not trimmed:
            trimmed = True
            source.world.retain(Retention(size_bytes=5_000))
            assert source.world.run(600_000, lambda: source.world.group(source.world.elect()).row.raft_start > 1)

    source.before_log = trim
    await back_up(source, tmp_path / "b")
    verdict = check(tmp_path / "b")
    assert verdict.is_sound
    assert verdict.partitions[0].first_offset > 0
    assert len(source.states) == 2


async def test_backup_omits_deleted_topics_and_those_created_during_its_last_pass(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("raftmq.node.backup.job.PASSES_MAX", 1)
    source = running()
    produce(source, b"kept")
    source.metadata.add(created(2, "deleted", 2))

    def change() -> None:
        if len(source.metadata.entries) == 5:
            source.metadata.add(TopicDeleted(2))
            source.metadata.add(created(3, "late", 3, 4))

    source.before_log = change
    await back_up(source, tmp_path / "b")
    backup = open_backup(tmp_path / "b")
    assert [partition.topic.name for partition in backup.partitions] == [TOPIC]
    assert [topic.name for topic in backup.left_out] == ["late"]
    image = plan_restore(backup, config(1, 2, 3), RESTORE_ID).image
    assert sorted(image.topics) == [TOPIC]
    assert image.next_group_id == 5, "numbers are never given twice"


class Growing(Running):
    """The topic gets a second partition, with the records of the first, while the log of the first is read."""

    def grow(self) -> None:
        self.before_log = lambda: None
        assigned = PartitionAssigned(GroupId(2), PartitionId(1), (disk(1), disk(2), disk(3)))
        self.metadata.add(PartitionsAdded(1, (assigned,), NOW_MS))

    async def log_end(self, group_id: int) -> int:
        return await super().log_end(GROUP if group_id == 2 else group_id)

    def read_state(self, _group_id: int, min_index: int, node_id: int) -> AsyncIterator[bytes]:
        return super().read_state(GROUP, min_index, node_id)


class Moving(Running):
    """The partition's only replica moves from node 1 to node 2 after the backup has read the metadata."""

    def __init__(self, source: Running) -> None:
        super().__init__(source.world, source.metadata)
        self.metadata.add(AssignmentChanged(GROUP, (disk(1),)))

    def read_state(self, group_id: int, min_index: int, node_id: int) -> AsyncIterator[bytes]:
        self.silent = node_id == 1
        if self.silent and not self.states:
            self.metadata.add(AssignmentChanged(GROUP, (disk(2),)))
        return super().read_state(group_id, min_index, node_id)


async def test_backup_reads_a_partition_from_its_new_replicas_if_all_of_them_moved(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("raftmq.node.backup.job.STATE_PAUSE_S", 0)
    source = Moving(running())
    produce(source, b"moved")
    assert not (await back_up(source, tmp_path / "b")).missing
    assert source.states == [1, 2]
    assert check(tmp_path / "b").is_sound


class ClusterWithoutController(Running):
    """A cluster whose metadata cannot be read."""

    async def log_end(self, _group_id: int) -> int:
        raise NotReady("no controller")


async def test_backup_includes_partitions_added_while_it_runs(tmp_path: Path) -> None:
    old = running()
    source = Growing(old.world, old.metadata)
    produce(source, b"one")
    source.before_log = source.grow
    await back_up(source, tmp_path / "backup")
    backup = open_backup(tmp_path / "backup")
    assert backup.left_out == ()
    assert [(held.topic.name, held.partition.partition) for held in backup.partitions] == [(TOPIC, 0), (TOPIC, 1)]


async def test_backup_includes_users_and_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    source = running()
    produce(source, b"one")
    user = UserSet("billing", 1, (Verifier("SCRAM-SHA-256", b"salt", 4096, b"stored", b"server"),))
    source.metadata.add(ClusterSecretSet(b"secret"))
    source.metadata.add(user)
    source.metadata.add(key := AccessKeyMade("RMQK1", "billing", "seed", 1))
    await back_up(source, tmp_path / "b")
    users = plan_restore(open_backup(tmp_path / "b"), config(1, 2, 3), RESTORE_ID).image.users
    assert (users.secret, users.by_name, users.keys) == (b"secret", {"billing": user}, {"RMQK1": key})
    written = [tmp_path / "b", *(tmp_path / "b").rglob("*")]
    assert {path.stat().st_mode & 0o777 for path in written if path.is_dir()} == {0o700}
    assert {path.stat().st_mode & 0o777 for path in written if path.is_file()} == {0o600}


async def test_backup_lists_unreadable_partitions_and_restores_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The restored cluster has the unreadable partitions empty but usable, and no consumer group's offset is beyond
    their end."""
    disable_backup_retries(monkeypatch)
    old = running()
    source = ClusterWithLostDisks(old.world, old.metadata)
    source.metadata.add(created(2, "clicks", 2, 3), created(3, "views", 4))
    produce(source, b"value")
    manifest = await back_up(source, tmp_path / "b")
    assert [(one.topic, one.partition, one.problem) for one in manifest.missing] == [
        ("clicks", 1, "its disk is lost"), ("views", 0, "its disk is lost"),
    ]  # fmt: skip
    assert read_manifest(tmp_path / "b") == manifest
    assert sorted(path.name for path in (tmp_path / "b" / "partitions").iterdir()) == ["1", "2"]

    verdict = check(tmp_path / "b")
    assert (verdict.is_sound, verdict.is_damaged) == (False, False)
    backup = open_backup(tmp_path / "b")
    assert (backup.missing, backup.left_out) == (manifest.missing, ())
    assert list(backup.ends().values()) == [1, 1, 0, 0]

    stores = restored(tmp_path / "b", config(1, 2, 3))
    for store in stores.values():
        fresh = {row.group: row for row in store.replicas()}[GroupId(4)]
        assert (fresh.suspect, len(fresh.memberships[0][1].voters)) == (False, 3)
    world = started(stores)
    assert world.group(world.elect()).machine.next_offset == 1


async def test_a_backup_without_the_controller_fails(tmp_path: Path) -> None:
    source = ClusterWithoutController((old := running()).world, old.metadata)
    with pytest.raises(NotReady):
        await back_up(source, tmp_path / "b")
    with pytest.raises(NoBackup, match="interrupted"):
        read_manifest(tmp_path / "b")
    with pytest.raises(NoBackup, match="interrupted"):
        await back_up(source, tmp_path / "b")


async def test_restore_plan_records_the_time_of_the_restore(tmp_path: Path) -> None:
    """Otherwise retention would remove the records of an old backup before anybody could act on them."""
    source = running()
    produce(source, b"value")
    await back_up(source, tmp_path / "b")
    backup = open_backup(tmp_path / "b")
    formation = plan_restore(backup, config(1, 2, 3), RESTORE_ID).formation
    assert ClusterIdentity.decode(formation.encode()).restored_ms == RESTORED_MS


async def test_backup_check_detects_damage_in_any_file(tmp_path: Path) -> None:
    source = running()
    produce(source, b"value")
    await back_up(source, tmp_path / "b")
    assert check(tmp_path / "b").is_sound
    for file in ("manifest.json", "metadata", "partitions/1"):
        path = tmp_path / "b" / file
        whole = path.read_bytes()
        for damaged in (whole[:-3], whole + b"x", *(_flipped(whole, at) for at in range(0, len(whole), 7))):
            path.write_bytes(damaged)
            with suppress(DamagedBackup, NoBackup):
                assert not check(tmp_path / "b").is_sound, f"{file} is damaged"
        path.write_bytes(whole)
    assert check(tmp_path / "b").is_sound


def _flipped(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


async def test_replicas_restored_from_a_backup_have_identical_logs_and_new_disk_ids(tmp_path: Path) -> None:
    source = running()
    produce(source, b"value")
    await back_up(source, tmp_path / "b")
    stores = restored(tmp_path / "b", config(1, 2, 3))
    for group in (CONTROLLER_GROUP, GROUP):
        rows = [next(row for row in store.replicas() if row.group == group) for store in stores.values()]
        ends = {list(store.scan_headers(row.generation, row.raft_start))[-1].chain
                for store, row in zip(stores.values(), rows, strict=True)}  # fmt: skip
        assert len(ends) == 1
        assert len({(row.hard_state, row.memberships, row.commit_index) for row in rows}) == 1
        [(_, members)] = rows[0].memberships
        assert {member.store for member in members.voters} == {store.identity.store_id for store in stores.values()}
    assert not {NodeId(store.identity.store_id) for store in stores.values()} & {101, 102, 103}, "new disks"


async def test_restore_skips_producer_ids_that_may_have_been_used_after_the_backup(tmp_path: Path) -> None:
    await back_up(running(), tmp_path)
    backup = open_backup(tmp_path)
    skipped = (
        plan_restore(backup, config(1), RESTORE_ID).image.next_producer_id - backup.metadata.image.next_producer_id
    )
    assert skipped > (RESTORED_MS - NOW_MS) // 1000 * 100
