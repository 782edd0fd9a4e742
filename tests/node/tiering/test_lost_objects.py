"""A lost object is noticed, stored again where a copy is left, and costs backups only its own records."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftmq.core.records.manifest import RemoteSegment
from raftmq.node.backup.backup_reader import check, open_backup
from raftmq.node.backup.bucket.continuous import ContinuousBackup, NewRestorePoint
from raftmq.node.backup.committed_records import committed_records
from raftmq.node.backup.job import BackupJob
from raftmq.node.backup.tier_repair import repair
from raftmq.node.backup.transaction_outcomes import Outcomes
from raftmq.node.tiering import layout
from raftmq.settings import QueueSettings
from raftmq.testing.sim.pairs.restore import restored_cluster
from tests.support.backup.bucket import MINUTE_MS, Bucket
from tests.support.tiering import SWEEP_S, VALUES, TieredCluster

pytestmark = pytest.mark.extended


@pytest.fixture
def filled(one: TieredCluster) -> TieredCluster:
    """A tiered topic whose queue has enqueued all messages."""
    one.create(queue_groups={"q": QueueSettings(at_expiry="park", message_ttl_ms=10**9)})
    one.write()
    one.until_evicted()
    one.cluster.checker.mute()
    return one


def lose(one: TieredCluster, number: int = 2) -> tuple[RemoteSegment, dict[str, bytes]]:
    segment = list(one.leader.machine.manifest.from_index(0))[number]
    key = layout.segment_key(one.client.cluster_id, one.group, segment.name)
    removed = {key: one.store.objects.pop(key)}
    one.restart()
    return segment, removed


def lost_offsets(one: TieredCluster) -> list[range]:
    return one.cluster.node_cores[0].tiering.bucket.lost_offsets(one.group, 0)


def take(one: TieredCluster, bucket: Bucket, backup: ContinuousBackup) -> NewRestorePoint:
    bucket.now_ms += MINUTE_MS
    return one.do(backup.take_restore_point())


def test_tiered_storage_scan_reports_a_missing_objects_offsets_as_lost_until_it_reappears(
    filled: TieredCluster,
) -> None:
    segment, removed = lose(filled)
    assert lost_offsets(filled) == [range(segment.first_offset, segment.next_offset)]
    explained = filled.do(filled.client.monitoring.explain_queue("t", "q"))
    assert f"raftmq queue seek t q {segment.next_offset} " in str(explained)
    filled.write()
    filled.until_evicted(2 * len(VALUES) - 8)
    filled.store.objects |= removed
    filled.wait(2 * SWEEP_S)
    assert lost_offsets(filled) == []


def test_background_check_finds_a_corrupt_tiered_object_that_no_consumer_reads(
    filled: TieredCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftmq.node.tiering.auditor.SAMPLE_EVERY_S", 0)
    auditor = filled.cluster.node_cores[0].tiering.sweeper._auditor
    monkeypatch.setattr(auditor, "_random_bytes", lambda size: (1).to_bytes(size))  # samples the first segment
    key = next(key for key in filled.store.objects if key.endswith(min(filled.listed)))
    filled.store.objects[key] = filled.store.objects[key].replace(b"0" * 100, b"1" * 100, 1)
    filled.until(lambda: lost_offsets(filled))
    assert lost_offsets(filled)[0].start == 0


def test_tiering_keeps_local_segments_while_the_bucket_is_wrong_and_reuploads_once_it_is_fixed(
    filled: TieredCluster,
) -> None:
    filled.wait(3)
    right, filled.store.objects, before = filled.store.objects, {}, filled.leader.evicted_below
    filled.write()
    filled.wait(10)
    assert (filled.leader.evicted_below, bool(filled.segments)) == (before, True)
    filled.store.objects = right
    filled.until_evicted(2 * len(VALUES) - 8)
    filled.restart()
    assert filled.read() == VALUES * 2


def test_backup_with_a_lost_tiered_object_restores_all_other_records(
    filled: TieredCluster, start, tmp_path: Path
) -> None:
    segment, _ = lose(filled)
    job = BackupJob(filled.client.backups, tmp_path, lambda: filled.leader.machine.wall_ms)
    manifest = filled.do(job.run("sim", filled.client.cluster_id))
    assert [(one.first_offset, one.next_offset) for one in manifest.lost] == [
        (segment.first_offset, segment.next_offset)
    ]
    assert (check(tmp_path).is_damaged, check(tmp_path).is_sound) == (False, False)
    others = VALUES[: segment.first_offset] + VALUES[segment.next_offset :]
    backup = open_backup(tmp_path)
    assert [
        one.value for _, _, one in committed_records(backup, backup.partitions[0], Outcomes(), pytest.fail)
    ] == others

    new = start(restored_cluster(filled.cluster, tmp_path, 3))
    new.write([b"new"])
    new.until_evicted()
    new.restart()
    assert new.read() == [*others, b"new"]
    received = []
    while found := new.do(new.client.queues.receive("t", "q", 100, wait_ms=3_000, lease_ms=600_000)):
        received += [message.value for message in found]
    assert received == [*others, b"new"]


def test_incremental_backup_stays_small_if_a_tiered_object_is_missing_and_adds_it_when_it_reappears(
    filled: TieredCluster, tmp_path: Path
) -> None:
    bucket, (_, removed) = Bucket(tmp_path), lose(filled)
    first, second = (take(filled, bucket, bucket.process(filled.client.backups)) for _ in range(2))
    assert first.manifest.lost == second.manifest.lost != ()
    assert second.stored_bytes < first.stored_bytes / 3
    assert VALUES[-1] in filled.do(bucket.payloads(second.point))
    filled.store.objects |= removed
    assert take(filled, bucket, bucket.process(filled.client.backups)).manifest.lost == ()


def test_full_backup_copies_a_lost_tiered_object_from_an_older_backup_and_can_restore_it(
    filled: TieredCluster, tmp_path: Path
) -> None:
    async def at_once(work):
        return work()

    async def repaired(directory: Path) -> list[tuple[int, bool]]:
        return [
            (one.first_offset, one.is_stored) async for one in repair(open_backup(directory), filled.store, at_once)
        ]

    bucket = Bucket(tmp_path)
    take(filled, bucket, bucket.process(filled.client.backups, filled.client.cluster_id))
    segment, removed = lose(filled)
    taken = take(filled, bucket, bucket.process(filled.client.backups, filled.client.cluster_id, full_every_ms=1))
    assert (taken.point.is_full, taken.manifest.lost) == (True, ())
    assert filled.do(repaired(filled.do(bucket.download(taken.point)))) == [(segment.first_offset, True)]
    assert removed.items() <= filled.store.objects.items()


def test_backup_expiry_keeps_the_only_backup_that_has_the_records_of_a_lost_tiered_object(
    filled: TieredCluster, tmp_path: Path, monkeypatch
) -> None:
    async def nothing(*_: object) -> tuple[()]:
        return ()

    bucket = Bucket(tmp_path)
    backup = bucket.process(filled.client.backups, keep_ms=1, full_every_ms=1)
    whole = take(filled, bucket, backup)
    lose(filled)
    monkeypatch.setattr("raftmq.node.backup.bucket.writer.PointWriter.salvage", nothing)
    _ = take(filled, bucket, backup)
    last = take(filled, bucket, backup)
    bucket.now_ms += MINUTE_MS
    filled.do(backup.expire())
    assert filled.do(bucket.points()) == [whole.point, last.point]


def test_full_backup_downloads_each_tiered_object_once(three: TieredCluster, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("raftmq.node.broker.cluster_operations.PART_BYTES", 1)
    three.create()
    three.write()
    three.until_evicted()
    three.do(BackupJob(three.client.backups, tmp_path, lambda: 1).run("sim", three.client.cluster_id))
    assert 0 < sum(core.tiering.bucket.read_bytes for core in three.cluster.node_cores) <= three.leader.remote_bytes


def test_transaction_committed_during_a_backup_is_restored_even_if_a_tiered_object_is_missing(
    filled: TieredCluster, start, tmp_path: Path, monkeypatch
) -> None:
    """A transaction commits after the partition's state was read, so the backup needs the entries that follow it."""
    client = filled.client
    now_ms = filled.cluster.nodes[1].clock.wall_ms

    async def transact() -> None:
        async with client.transaction("shop") as transaction:
            await transaction.send("t", b"committed", expires_at_ms=now_ms() + 600_000)
        await asyncio.sleep(1)

    async def read_state(group: int, *more: int) -> AsyncIterator[bytes]:
        async for part in original(group, *more):
            yield part
        if group == filled.group:
            await transact()

    filled.do(transact())
    segment, _ = lose(filled)
    original = client.backups.read_state
    monkeypatch.setattr(client.backups, "read_state", read_state)
    manifest = filled.do(BackupJob(client.backups, tmp_path, now_ms).run("sim", client.cluster_id))
    assert filled.group in {one.group for one in manifest.tails} & {one.group for one in manifest.lost}
    new = start(restored_cluster(filled.cluster, tmp_path, 3, 1_000_000))
    new.restart()
    received = []
    while found := new.do(new.client.queues.receive("t", "q", 100, wait_ms=3_000, lease_ms=600_000)):
        received += [message.value for message in found]
    assert received == [*VALUES[: segment.first_offset], *VALUES[segment.next_offset :], b"committed", b"committed"]
