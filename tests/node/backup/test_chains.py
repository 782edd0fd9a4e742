"""Chains start and expire, and every listed restore point is usable wherever the backup is killed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import count
from random import Random

import pytest

from raftmq.node.backup.bucket import layout
from raftmq.node.backup.bucket.expiry import expired_chains
from raftmq.node.backup.bucket.layout import AmbiguousPoint, Point, choose_restore_point
from raftmq.node.backup.file_format import DamagedBackup, NoBackup
from raftmq.node.object_store.interface import StoreUnavailable
from raftmq.node.replica.snapshots.backup_reader import AT_ONCE
from raftmq.testing.sim.world.object_store import SimObjectStore, StoreFaults
from tests.node.backup.cluster import NOW_MS, Running, created, running
from tests.support.backup.backup import produce
from tests.support.backup.bucket import CLUSTER_ID, MINUTE_MS, Bucket
from tests.support.replica.world import GROUP

pytestmark = pytest.mark.extended


class Killed(BaseException):
    """Ends the backup without giving it a chance to clean up."""


class KillingStore(SimObjectStore):
    """Kills its user before a write or deletion, once `changes_left` of them have happened."""

    changes_left = -1

    async def _request(self, method: str, key: str) -> None:
        if method in ("put", "delete"):
            if self.changes_left == 0:
                raise Killed
            self.changes_left -= 1
        await super()._request(method, key)


async def test_backup_killed_at_any_step_leaves_only_usable_restore_points(bucket: Bucket) -> None:
    options = {"keep_ms": MINUTE_MS, "full_every_ms": 3 * MINUTE_MS, "pack_bytes": 400}
    for step in count():
        source = running()
        store = KillingStore(Random(1))
        bucket.store = store
        store.changes_left = step
        written = dict[str, bytes]()
        backup = bucket.process(source, **options)
        with suppress(Killed):
            for number in range(5):
                produce(source, value := b"value %d" % number)
                written[(await bucket.take(backup)).id] = value
                await backup.expire()
        was_killed = store.changes_left == 0
        store.changes_left = -1
        points = await bucket.points()
        assert [point.id for point in points][-2:] == list(written)[-2:], "the retention period is covered"
        for point in points:
            assert written[point.id] in await bucket.payloads(point)

        bucket.now_ms += 3 * MINUTE_MS
        backup = bucket.process(source, **options)
        _ = await bucket.take(backup)
        last = await bucket.take(backup)
        await backup.expire()
        assert value in await bucket.payloads(last)
        assert all(key.startswith(last.chain) for key in store.objects), "nothing is left behind"
        if not was_killed:
            assert len(points) == 2, "the steps included the expiry of a chain"
            break


async def test_object_store_faults_never_leave_an_unusable_restore_point(bucket: Bucket) -> None:
    source = running()
    backup = bucket.process(source, pack_bytes=400)
    written = dict[str, bytes]()
    bucket.store.faults = StoreFaults(throttled=0.1, late_puts=0.2, lost_puts=0.3, short_reads=0.1, stale_listings=0.3)
    for number in range(20):
        produce(source, value := b"value %d" % number)
        with suppress(StoreUnavailable):
            written[(await bucket.take(backup)).id] = value
    bucket.store.faults = StoreFaults(altered_reads=0.02)
    points = await bucket.points()
    assert 0 < len(written) < 20
    assert written.keys() <= {point.id for point in points}
    for point in points:
        assert written.get(point.id, b"") in await bucket.payloads(point)


async def test_backup_manifest_that_appears_after_its_put_timed_out_is_usable(bucket: Bucket, monkeypatch) -> None:
    source = running()
    store = bucket.store
    late = dict[str, bytes]()
    backup = bucket.process(source)
    put = store.put

    async def delay_manifests(key: str, data: bytes) -> None:
        if layout.points_in([key]):
            late[key] = data
            raise StoreUnavailable("timed out")
        await put(key, data)

    await bucket.take(backup)
    produce(source, b"value")
    with monkeypatch.context() as patch:
        patch.setattr(store, "put", delay_manifests)
        with pytest.raises(StoreUnavailable):
            await bucket.take(backup)
    await bucket.take(backup)
    store.objects |= late
    assert [b"value" in await bucket.payloads(point) for point in await bucket.points()] == [False, True, True]


async def test_cluster_expires_only_its_own_backup_chains(bucket: Bucket) -> None:
    source = running()
    await bucket.take(bucket.process(source, "original"))
    bucket.store.objects[f"chains/{CLUSTER_ID}/notes.txt"] = b"not a part of any chain"
    others = set(bucket.store.objects)
    backup = bucket.process(source, keep_ms=1, full_every_ms=1)
    _ = await bucket.take(backup)
    last = await bucket.take(backup)
    bucket.now_ms += 1_000 * MINUTE_MS
    await backup.expire()
    assert {key for key in bucket.store.objects if not key.startswith(last.chain)} == others
    await bucket.payloads(last)


async def test_incremental_backups_continue_while_a_new_full_backup_is_written(bucket: Bucket, monkeypatch) -> None:
    backup = bucket.process(running(), keep_ms=1)
    put = bucket.store.put
    first = await bucket.take(backup)
    taken = asyncio.Queue[Point]()
    may_finish = asyncio.Event()

    async def hold_new_chain(key: str, data: bytes) -> None:
        if not key.startswith(first.chain) and layout.points_in([key]):
            await may_finish.wait()
        await put(key, data)

    async def next_point() -> Point:
        bucket.now_ms += 1_000
        return await taken.get()

    monkeypatch.setattr(bucket.store, "put", hold_new_chain)
    bucket.now_ms += backup.full_every_ms
    backup.on_point = lambda one: taken.put_nowait(one.point)
    running_backup = asyncio.create_task(backup.run(1))
    assert {(await next_point()).chain for _ in range(10)} == {first.chain}
    may_finish.set()
    while not (full := await next_point()).is_full:
        pass
    while (last := await next_point()).chain != full.chain:
        pass
    running_backup.cancel()
    await asyncio.wait([running_backup])
    await bucket.payloads(last)
    assert bucket.problems == []


class ManyPartitions(Running):
    """All groups have what group 1 has, and always count as changed. `most` is the peak of concurrent state reads."""

    reading = most = 0

    async def log_end(self, group_id: int) -> int:
        return await super().log_end(group_id and GROUP)

    async def read_state(self, _group_id: int, min_index: int, node_id: int) -> AsyncIterator[bytes]:
        self.reading += 1
        self.most = max(self.most, self.reading)
        try:
            async for part in super().read_state(GROUP, min_index, node_id):
                await asyncio.sleep(0)
                yield part
        finally:
            self.reading -= 1


async def test_concurrent_full_and_incremental_backups_share_the_read_limit(bucket: Bucket) -> None:
    one = running()
    source = ManyPartitions(one.world, one.metadata)
    taken = asyncio.Queue[Point]()
    source.metadata.add(created(2, "more", *range(2, 2 + 2 * AT_ONCE)))
    backup = bucket.process(source)
    await bucket.take(backup)
    assert source.most == AT_ONCE
    bucket.now_ms += backup.full_every_ms
    backup.on_point = lambda one: taken.put_nowait(one.point)
    running_backup = asyncio.create_task(backup.run(MINUTE_MS))
    kinds = {(await taken.get()).is_full for _ in range(2)}
    running_backup.cancel()
    await asyncio.wait([running_backup])
    assert (kinds, source.most) == ({True, False}, AT_ONCE)


@pytest.mark.parametrize("is_full", [False, True])
async def test_restore_points_stay_usable_if_another_backup_job_expires_objects_mid_backup(
    bucket: Bucket, monkeypatch, is_full: bool
) -> None:
    source = running()
    put = bucket.store.put
    hooks = []
    slow = bucket.process(source, pack_bytes=1)
    other = bucket.process(source, keep_ms=1, full_every_ms=1)

    async def overtake() -> None:
        await bucket.take(other)
        bucket.now_ms += MINUTE_MS
        await other.expire()

    async def put_and_stall(key: str, data: bytes) -> None:
        if hooks and (hook := hooks.pop()):
            await hook()
        await put(key, data)

    if not is_full:
        await bucket.take(slow)
    produce(source, b"value")
    hooks += [overtake, None]
    monkeypatch.setattr(bucket.store, "put", put_and_stall)
    with suppress(DamagedBackup):
        await bucket.take(slow)
    last = await bucket.take(slow)
    points = await bucket.points()
    assert last in points
    for point in points:
        assert b"value" in await bucket.payloads(point)


async def test_backup_starts_a_new_chain_when_the_clock_is_set_back(bucket: Bucket) -> None:
    backup = bucket.process(running())
    stale = await bucket.take(backup)
    bucket.now_ms -= 60 * MINUTE_MS
    point = await bucket.take(backup)
    assert (point.is_full, point.began_ms, backup.last_complete_ms) == (True, bucket.now_ms, bucket.now_ms)
    with pytest.raises(AmbiguousPoint) as caught:
        choose_restore_point(await bucket.points(), now_ms=bucket.now_ms)
    assert caught.value.choices == (point, stale)
    assert choose_restore_point([stale], now_ms=bucket.now_ms) == stale


def point(minute: int, chain_minute: int = 0, cluster: str = "a", *, minutes: int = 0, complete: bool = True) -> Point:
    chain, name = (layout.new_point_id(NOW_MS + one * MINUTE_MS, Random(1)) for one in (chain_minute, minute))
    return Point(f"chains/{cluster}/{chain}", name, minutes * MINUTE_MS, complete)


def test_old_backups_expire_only_once_a_newer_chain_has_a_complete_backup_past_the_retention_time() -> None:
    points = [point(0), point(1), point(2, 2, complete=False), point(3, 2, minutes=1)]
    keys = [one.key for one in points]
    assert [len(expired_chains(keys, NOW_MS + minute * MINUTE_MS)) for minute in range(6)] == [0, 0, 0, 0, 1, 1]
    assert expired_chains(keys, 2 * NOW_MS) == {points[0].chain}


def test_restore_by_time_picks_the_newest_point_that_ended_by_then() -> None:
    points = [point(0), point(1, 1, minutes=5), point(2, minutes=1)]
    assert [choose_restore_point(points, NOW_MS + minute * MINUTE_MS) for minute in (0, 2, 3, 9)] == [
        points[n] for n in (0, 0, 2, 2)
    ]
    for at_ms, point_id in ((NOW_MS - 1, None), (None, "unknown")):
        with pytest.raises(NoBackup):
            choose_restore_point(points, at_ms, point_id)


@pytest.mark.parametrize("newest", [point(1, complete=False), point(1, 1, "b")], ids=["incomplete", "other cluster"])
def test_restore_needs_an_explicit_restore_point_if_the_newest_is_incomplete_or_another_clusters(newest: Point) -> None:
    with pytest.raises(AmbiguousPoint) as caught:
        choose_restore_point([point(0), newest])
    assert caught.value.choices == (point(0), newest)
    assert choose_restore_point([point(0), newest], point_id=newest.id) == newest
