"""A restore point stores only what is new, and restores what a full backup would."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from raftmq.core.metadata import events
from raftmq.node.backup.backup_reader import check, open_backup
from raftmq.node.backup.bucket.encoding import Key, WrongKey
from raftmq.node.backup.file_format import DamagedBackup
from raftmq.node.partition.compaction.policy import CompactionSettings
from raftmq.testing.sim.world.object_store import StoreFaults
from tests.node.backup.cluster import config, disable_backup_retries, restored, running, started
from tests.node.backup.transacting import RestoredCluster, TransactingCluster
from tests.support.backup.backup import produce
from tests.support.backup.bucket import Bucket
from tests.support.replica.folding import Table, fill, settled
from tests.support.replica.trimming import TRIM_INTERVAL

pytestmark = pytest.mark.extended

KEY = Key(bytes(32))
OTHER_KEY = Key(bytes(31) + b"\1")


@pytest.mark.parametrize("restarts", [False, True])
async def test_incremental_backups_upload_each_record_once_and_each_restores_all_earlier_ones(
    bucket: Bucket, restarts: bool
) -> None:
    source = running()
    values = [Random(seed).randbytes(20_000) for seed in range(4)]
    backup = bucket.process(source)
    points = []
    for value in values:
        produce(source, value)
        points.append(await bucket.take(bucket.process(source) if restarts else backup))
    assert [point.is_full for point in points] == [True, False, False, False]
    assert bucket.store.requests["put"] == 2 * len(points)
    assert sum(map(len, bucket.store.objects.values())) < 1.1 * sum(map(len, values))
    for number, point in enumerate(points, 1):
        found = await bucket.payloads(point)
        assert [value for value in values if value in found] == values[:number]
    world = started(restored(await bucket.download(points[-1]), config(1, 2, 3)))
    assert [value for _, value in Table(world).read(world.elect()).values()] == values


async def test_incremental_backup_does_not_read_an_unchanged_partition(bucket: Bucket) -> None:
    source = running()
    produce(source, b"old")
    await bucket.take(bucket.process(source))
    source.states.clear()
    point = await bucket.take(bucket.process(source))
    assert (source.states, bucket.store.requests["put"]) == ([], 3)
    assert b"old" in await bucket.payloads(point)


@pytest.mark.parametrize("later", [[], [b"second"], [b"second", b"third"]], ids=["shorter", "as long", "longer"])
async def test_backup_after_a_log_diverged_has_the_new_records_and_not_the_discarded_ones(
    bucket: Bucket, later: list[bytes]
) -> None:
    """After a recovery from a lost quorum, the cluster has the same id but other entries."""
    lost = running()
    recovered = running()
    for value in (b"lost", b"lost too"):
        produce(lost, value)
    for value in (b"first", *later):
        produce(recovered, value)
    before = await bucket.take(bucket.process(lost))
    found = await bucket.payloads(await bucket.take(bucket.process(recovered)))
    assert (b"first" in found, b"lost" in found) == (True, False)
    assert b"lost" in await bucket.payloads(before)


async def test_compacted_segment_is_backed_up_again_only_after_a_compaction(bucket: Bucket, tmp_path: Path) -> None:
    source = running()
    world = source.world
    backup = bucket.process(source)
    for node in world.nodes.values():
        node.maintenance.compactor.little_ms = 0
    table = Table(world)
    sizes = []
    for seed, compacts in enumerate((True, False, True)):
        world.compact(CompactionSettings(delete_retention_ms=60_000, min_lag_ms=0 if compacts else 10**9))
        fill(table, world.elect(), Random(seed), 60 if compacts else 1, keys=50)
        world.run(4 * TRIM_INTERVAL)
        assert settled(world)
        bucket.now_ms += 1
        taken = await backup.take_restore_point()
        sizes.append(taken.stored_bytes)
        copy = Table(started(restored(await bucket.download(taken.point), config(1))))
        copy.written = table.written
        copy.epoch = table.epoch
        assert copy.check(1) == table.check(1) is not None
    assert sizes[1] < min(sizes[0], sizes[2]) * 0.7


@pytest.mark.parametrize("truncates", [False, True])
async def test_transactions_are_atomic_in_every_restore_point(bucket: Bucket, truncates: bool) -> None:
    tails = 0
    for seed in range(3):
        cluster = TransactingCluster(seed, steps_max=(1, 5, 15)[seed])
        cluster.clients = [cluster.client(name, keeps_epoch=name == "a") for name in "abc"]
        cluster.clients += [cluster.truncator()] * truncates
        backup = bucket.process(cluster, f"{seed:032}", pack_bytes=500)
        for _ in range(5):
            cluster.run(10)
            acknowledged = set(cluster.committed)
            directory = await bucket.download(await bucket.take(backup))
            tails += len(open_backup(directory).manifest.tails)
            found = RestoredCluster(directory, cluster).effects
            whole = {name for name in cluster.committed if cluster.effects[name] <= found}
            assert found == {effect for name in whole for effect in cluster.effects[name]}
            assert acknowledged <= whole
    assert tails


async def test_deleted_topic_is_only_in_earlier_restore_points(bucket: Bucket) -> None:
    source = running()
    backup = bucket.process(source)
    produce(source, b"old")
    before = await bucket.take(backup)
    source.metadata.add(events.TopicDeleted(1))
    assert await bucket.payloads(await bucket.take(backup)) == b""
    assert b"old" in await bucket.payloads(before)


async def test_backup_is_marked_incomplete_while_a_partition_is_unreadable_and_the_next_one_catches_up(
    bucket: Bucket, monkeypatch
) -> None:
    disable_backup_retries(monkeypatch)
    source = running()
    old = Random(1).randbytes(20_000)
    backup = bucket.process(source)
    produce(source, old)
    first = await bucket.take(backup)
    produce(source, b"new")
    source.silent = True
    lacking = await bucket.take(backup)
    assert (lacking.is_complete, backup.last_complete_ms) == (False, first.began_ms)
    assert [one.group for one in check(await bucket.download(lacking)).missing] == [1]
    source.silent = False
    found = await bucket.payloads(await bucket.take(bucket.process(source)))
    assert (old in found, b"new" in found) == (True, True)
    assert sum(map(len, bucket.store.objects.values())) < 2 * len(old)


@pytest.mark.parametrize("key", [None, KEY], ids=["plain", "encrypted"])
async def test_restore_detects_damage_to_any_backup_object(bucket: Bucket, key: Key | None) -> None:
    source = running()
    produce(source, b"value")
    point = await bucket.take(bucket.process(source, key=key))
    objects = bucket.store.objects
    for name, data in dict(objects).items():
        flipped = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(0, len(data), 97)]
        for objects[name] in (b"", data[:-1], *flipped):
            with pytest.raises(DamagedBackup, match=name):
                await bucket.download(point, key)
        objects[name] = data


@pytest.mark.parametrize("removed", range(4))
@pytest.mark.parametrize("restarts", [False, True])
async def test_next_backup_has_all_records_after_an_earlier_backup_object_is_deleted(
    bucket: Bucket, removed: int, restarts: bool
) -> None:
    source = running()
    backup = bucket.process(source)
    for value in (b"one", b"two"):
        produce(source, value)
        await bucket.take(backup)
    del bucket.store.objects[sorted(bucket.store.objects)[removed]]
    found = await bucket.payloads(await bucket.take(bucket.process(source) if restarts else backup))
    assert (b"one" in found, b"two" in found) == (True, True)


async def test_stale_bucket_listing_does_not_start_a_new_backup_chain(bucket: Bucket) -> None:
    backup = bucket.process(running())
    await bucket.take(backup)
    bucket.store.faults = StoreFaults(stale_listings=1)
    assert not (await bucket.take(backup)).is_full


async def test_encrypted_restore_point_needs_its_key(bucket: Bucket) -> None:
    source = running()
    secret = Random(1).randbytes(500)
    produce(source, secret)
    point = await bucket.take(bucket.process(source, key=KEY))
    assert secret in await bucket.payloads(point, KEY)
    assert not any(secret[:16] in data for data in bucket.store.objects.values())
    for wrong in (None, OTHER_KEY):
        with pytest.raises(WrongKey):
            await bucket.download(point, wrong)
    with pytest.raises(WrongKey):
        await bucket.take(bucket.process(source))
    assert (await bucket.take(bucket.process(source, key=OTHER_KEY))).is_full


async def test_restore_with_a_key_rejects_an_unencrypted_restore_point(bucket: Bucket) -> None:
    with pytest.raises(WrongKey):
        await bucket.download(await bucket.take(bucket.process(running())), KEY)
