"""Backups in a bucket that is damaged, away, or shared with a copy of the cluster, and what an increment costs."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from random import Random

import pytest

from raftmq.common.ids import GroupId, NodeId
from raftmq.core.records.state_machine import StateKind
from raftmq.errors import DataLoss
from raftmq.node.backup.backup_reader import open_backup
from raftmq.node.backup.bucket import layout
from raftmq.node.backup.bucket.chain import Chain
from raftmq.node.backup.bucket.layout import AmbiguousPoint, choose_restore_point
from raftmq.node.backup.bucket.objects import ChainObjects
from raftmq.node.backup.bucket.writer import PointWriter
from raftmq.node.backup.restore_writer import check_disk_space, plan_restore
from raftmq.node.io_interfaces import SnapshotEnd, SnapshotState, StorageRefused
from raftmq.node.object_store.interface import StoreUnavailable
from raftmq.node.object_store.retrying import RetryingStore
from tests.clock import LoopClock
from tests.node.backup.cluster import RESTORE_ID, Running, back_up, config, running
from tests.support.backup.backup import produce
from tests.support.backup.bucket import MINUTE_MS, Bucket

pytestmark = pytest.mark.extended


def forked() -> tuple[Running, Running]:
    """Return two clusters with equal logs."""
    production = running()
    staging = running()
    for source in (production, staging):
        produce(source, b"shared")
    return production, staging


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("full_every_ms", [1, 10**9])
async def test_diverged_clusters_sharing_a_bucket_do_not_expire_each_others_backups(
    bucket: Bucket, restarts: bool, full_every_ms: int
) -> None:
    sources = dict(zip((b"paid", b"test"), forked(), strict=True))
    options = {"keep_ms": 1, "full_every_ms": full_every_ms}
    backups = {value: bucket.process(source, **options) for value, source in sources.items()}
    last = {}
    for backup in backups.values():
        await bucket.take(backup)
    assert bucket.problems == []
    for value in [*sources] * 3:
        produce(sources[value], value)
        backup = bucket.process(sources[value], **options) if restarts else backups[value]
        last[value] = await bucket.take(backup)
        bucket.now_ms += MINUTE_MS
        await backup.expire()
    assert (backup.histories, bool(bucket.problems)) == (2, True)
    with pytest.raises(AmbiguousPoint) as caught:
        choose_restore_point(await bucket.points())
    assert set(caught.value.choices) == set(last.values())
    for value, point in last.items():
        assert (await bucket.payloads(point)).count(value) == 3


async def test_backup_retention_keeps_the_last_intact_backup_until_a_damaged_newer_one_is_replaced(
    bucket: Bucket,
) -> None:
    source = running()
    objects = bucket.store.objects
    produce(source, Random(1).randbytes(2_000))
    old = await bucket.take(bucket.process(source))
    expired: list[str] = []
    backup = bucket.process(source, keep_ms=1, needs_new_chain=True, on_expired=expired.append)
    damaged = await bucket.take(backup)
    pack = next(key for key in objects if layout.chain_of_pack(key) == damaged.chain)
    objects[pack] = objects[pack][:1_000] + bytes([objects[pack][1_000] ^ 1]) + objects[pack][1_001:]
    bucket.now_ms += MINUTE_MS
    await backup.expire()
    assert (await bucket.points(), backup.failures) == ([old, damaged], 1)
    new = await bucket.take(backup)
    bucket.now_ms += MINUTE_MS
    await backup.expire()
    assert (new.is_full, expired) == (True, [old.chain, damaged.chain])
    assert all(key.startswith(new.chain) for key in objects)


async def test_a_backup_waits_through_an_outage_without_storing_anything_twice(bucket: Bucket) -> None:
    source = running()
    store = bucket.store
    loop = asyncio.get_running_loop()
    stored = list[str]()
    for seed in range(5):
        produce(source, Random(seed).randbytes(3_000))
    backup = bucket.process(source, pack_bytes=400)
    put = store.put
    clock = LoopClock()
    backup.store, until = RetryingStore(store, bucket.problems.append), loop.time() + 600

    async def put_or_fail(key: str, data: bytes) -> None:
        if len(stored) == 3 and loop.time() < until:
            clock.advance(30)
            raise StoreUnavailable("slow down")
        stored.append(key)
        await put(key, data)

    store.put = put_or_fail
    with clock.hurried():
        await bucket.take(backup)
    assert (sorted(stored), len(bucket.problems)) == (sorted(store.objects), 1)


async def test_incremental_backup_does_not_upload_records_again_when_a_log_read_keeps_failing(
    bucket: Bucket, monkeypatch
) -> None:
    source = running()
    for seed in range(10):
        produce(source, Random(seed).randbytes(3_000))
    backup = bucket.process(source)
    read_log = source.read_log

    async def fail_late(group_id: int, first: int, last: int) -> tuple[bytes, int]:
        if group_id and first > 9:
            raise DataLoss("all replicas are damaged")
        return await read_log(group_id, first, last)

    monkeypatch.setattr(source, "read_log", fail_late)
    sizes = []
    for _ in range(3):
        bucket.now_ms += MINUTE_MS
        sizes.append((await backup.take_restore_point()).stored_bytes)
    assert max(sizes[1:]) < 3_000 < sizes[0]


async def test_incremental_backup_lists_a_bounded_number_of_objects_however_many_backups_exist(
    bucket: Bucket, monkeypatch
) -> None:
    monkeypatch.setattr("raftmq.node.backup.bucket.chain.ALWAYS_LISTED_MAX", 0)
    backup = bucket.process(running())
    list_objects = bucket.store.list
    listed = []

    async def counted(prefix: str, after: str = ""):
        listed.extend(found := await list_objects(prefix, after))
        return found

    monkeypatch.setattr(bucket.store, "list", counted)
    for _ in range(100):
        await bucket.take(backup)
    assert len(listed) < 15 * 100


async def test_incremental_backup_uploads_at_most_one_new_block_after_one_entry_of_queue_state_is_removed(
    bucket: Bucket,
) -> None:
    rows = [(StateKind.QUEUE_HELD, number.to_bytes(8), Random(number).randbytes(1_000)) for number in range(1_000)]
    writer = PointWriter(Chain(ChainObjects(bucket.store, "chain", None)), "point")
    frames = []
    for kept in (rows, rows[1:]):
        copy = writer.create(GroupId(1))
        for part in (SnapshotState(tuple(kept[:500])), SnapshotState(tuple(kept[500:])), SnapshotEnd(b"")):
            await copy.add(part)
        assert [row for part in copy.parts() if isinstance(part, SnapshotState) for row in part.rows] == kept
        frames.append(set(copy.state))
    assert len(frames[1] - frames[0]) <= 1 < len(frames[0]) // 20


async def test_restore_space_check_sums_all_nodes_on_one_file_system(tmp_path: Path, monkeypatch) -> None:
    source = running()
    produce(source, b"value")
    size = (await back_up(source, tmp_path)).size
    backup = open_backup(tmp_path)
    usage = shutil.disk_usage(tmp_path)._replace(free=2 * size)
    plan = plan_restore(backup, config(1, 2, 3), RESTORE_ID)
    directories = {NodeId(n): tmp_path / f"a/{n}" for n in (1, 2)}
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    check_disk_space(backup, plan, directories)
    with pytest.raises(StorageRefused):
        check_disk_space(backup, plan, directories | {NodeId(3): tmp_path / "3"})
