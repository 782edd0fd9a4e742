"""When objects are deleted from the tiered storage bucket, and which are kept."""

import asyncio
from contextlib import suppress
from itertools import count, pairwise
from pathlib import Path
from random import Random

import pytest

from raftmq.node.backup.backup_reader import check, open_backup
from raftmq.node.backup.committed_records import committed_records
from raftmq.node.backup.job import BackupJob
from raftmq.node.backup.transaction_outcomes import Outcomes
from raftmq.node.object_store.interface import AccessDenied, StoreUnavailable
from raftmq.node.tiering import layout
from raftmq.node.tiering.layout import OwnershipClaim
from raftmq.node.tiering.ownership import BucketOwnership
from raftmq.testing.sim.pairs.restore import restored_cluster
from raftmq.testing.sim.world.object_store import SimObjectStore, StoreFaults
from tests.support.faulty_store import FAULTS, fail_one_read
from tests.support.tiering import DELAY_S, SWEEP_S, VALUES, TieredCluster

pytestmark = pytest.mark.extended


def fill(one: TieredCluster) -> set[str]:
    one.create()
    one.write()
    one.until_evicted()
    one.wait(2)
    return one.segments


def test_retention_covers_both_tiers_and_deletes_objects_after_a_delay(one: TieredCluster) -> None:
    before = fill(one)
    one.do(one.client.admin.alter_topic("t", retention_bytes=5_000))
    one.until(lambda: one.leader.machine.log_start_offset)
    one.wait(DELAY_S - 1)
    assert one.segments >= before
    one.restart()
    one.until(lambda: min(before) not in one.segments and one.segments == one.listed)
    start = one.leader.machine.log_start_offset
    assert start < one.leader.evicted_below
    assert one.read() == VALUES[start:]


def test_tiered_storage_cleanup_deletes_objects_of_failed_uploads_but_not_unrelated_objects(one: TieredCluster) -> None:
    one.create()
    folder = f"{one.client.cluster_id}/{one.group}"
    foreign = [f"{folder}/notes", f"{folder}/{10**9:020d}-{0:016x}", f"other/{one.group}/{1:020d}-{0:016x}"]
    foreign.append(f"{one.client.cluster_id}/999/{1:020d}-{0:016x}")
    one.store.objects |= dict.fromkeys(foreign, b"")
    others = one.segments
    one.store.faults = StoreFaults(late_puts=1.0)
    one.write()
    one.wait(8)
    assert one.segments > others
    one.store.faults = StoreFaults()
    one.until_evicted()
    one.wait(2 * SWEEP_S)
    assert one.segments == one.listed | others
    assert one.store.objects.keys() >= set(foreign)


@pytest.mark.quick
def test_tiered_storage_cleanup_keeps_an_upload_that_is_not_in_the_manifest_yet(
    one: TieredCluster, monkeypatch
) -> None:
    get = one.store.get
    held = list[str]()
    survived = []

    async def answer_the_first_read_back_after_a_sweep(key: str, *span: int) -> bytes:
        content = await get(key, *span)
        if not held and any(key.endswith(name) for name in one.segments):
            held.append(key)
            await asyncio.sleep(3 * SWEEP_S)
            survived.append(key in one.store.objects)  # Later, the uploader would store it again.
        return content

    monkeypatch.setattr(one.store, "get", answer_the_first_read_back_after_a_sweep)
    one.create()
    one.wait(5 * SWEEP_S)  # A new claim does not permit deletion at once.
    one.write()
    one.until_evicted()
    assert survived == [True]
    assert held[0] in one.store.objects
    assert one.read() == VALUES


def test_deleted_topics_objects_are_removed_after_the_delay_across_a_restart(one: TieredCluster) -> None:
    old = fill(one)
    old_folder = f"{one.client.cluster_id}/{one.group}/"
    one.do(one.client.admin.delete_topic("t"))
    one.wait(2 * SWEEP_S)
    one.restart()
    assert one.segments == old
    fill(one)
    one.until(lambda: not any(key.startswith(old_folder) for key in one.store.objects), DELAY_S)
    assert one.read() == VALUES


def test_tiered_storage_cleanup_skips_an_undeletable_object_and_retries_with_backoff(
    one: TieredCluster, monkeypatch
) -> None:
    locked = min(fill(one))
    delete = one.store.delete
    tried = list[float]()

    async def delete_unless_locked(key: str) -> None:
        if key.endswith(locked):
            tried.append(asyncio.get_running_loop().time())
            raise AccessDenied("the object is locked", key)
        await delete(key)

    monkeypatch.setattr("raftmq.node.tiering.sweeper.RETRY_S", SWEEP_S / 8)
    one.store.latency_s = 0
    monkeypatch.setattr(one.store, "delete", delete_unless_locked)
    one.do(one.client.admin.delete_topic("t"))
    one.until(lambda: len(tried) >= 6)
    assert one.segments == {locked}
    pauses = [(later - earlier) / SWEEP_S for earlier, later in pairwise(tried[:6])]
    assert pauses == pytest.approx([1 / 8, 1 / 4, 1 / 2, 1, 1], abs=0.05)
    assert one.cluster.node_cores[0].tiering.sweeper.failures >= 5
    monkeypatch.setattr(one.store, "delete", delete)
    one.until(lambda: not one.segments, 2 * SWEEP_S)


def test_tiered_storage_deletes_no_objects_while_a_cloned_node_also_claims_the_bucket(
    one: TieredCluster,
) -> None:
    before, (core,) = fill(one), one.cluster.node_cores
    (claim,) = layout.parse_claims(one.store.objects)
    one.store.objects[layout.claim_key(one.client.cluster_id, claim._replace(boot_count=9))] = b""
    one.do(one.client.admin.delete_topic("t"))
    one.wait(3 * DELAY_S)
    assert (one.segments, core.tiering.ownership.has_conflict) == (before, True)
    for key in [key for key in one.store.objects if "/owners/" in key]:
        del one.store.objects[key]
    one.until(lambda: not one.segments)


@pytest.mark.parametrize("faults", [StoreFaults(), StoreFaults(hangs=1.0), StoreFaults(lost_puts=1.0)])
def test_tiered_object_deletion_stops_after_forced_quorum_recovery_until_an_operator_resumes_it(
    three: TieredCluster, faults: StoreFaults
) -> None:
    fill(three)
    survivor, *lost = three.cluster.nodes.values()
    for node in lost:
        node.kill()
        node.store.kill()
    three.wait(5)
    cluster_id = three.client.cluster_id
    recovery = survivor.core.recovery
    of_the_majority = layout.segment_key(cluster_id, three.group, f"{2:020d}-{0:016x}")
    three.cluster.checker.mute()
    three.store.faults = faults
    three.store.timeout_s = 15
    plan, _ = three.cluster.finish(survivor.process, recovery.plan())
    three.cluster.finish(survivor.process, recovery.execute_plan(plan.id))
    assert (layout.conflict_key(cluster_id) in three.store.objects) == (faults == StoreFaults())
    three.store.faults, three.store.objects[of_the_majority] = StoreFaults(), b""
    three.until(lambda: layout.conflict_key(cluster_id) in three.store.objects)
    three.wait(5 * SWEEP_S)
    assert of_the_majority in three.store.objects
    for key in [key for key in three.store.objects if "/owners/" in key]:
        del three.store.objects[key]
    three.until(lambda: of_the_majority not in three.store.objects)


def test_tiered_storage_cleanup_deletes_nothing_if_another_cluster_claims_the_bucket_mid_listing(
    one: TieredCluster, monkeypatch
) -> None:
    fill(one)
    cluster_id = one.client.cluster_id
    list_objects = one.store.list
    unlisted = layout.segment_key(cluster_id, one.group, f"{2:020d}-{0:016x}")

    async def list_after_a_recovery_elsewhere(prefix: str):
        if prefix == cluster_id:
            await asyncio.sleep(SWEEP_S / 3)
            one.store.objects |= {layout.conflict_key(cluster_id): b"", unlisted: b""}
        return await list_objects(prefix)

    monkeypatch.setattr(one.store, "list", list_after_a_recovery_elsewhere)
    one.wait(3 * SWEEP_S)
    assert unlisted in one.store.objects


@pytest.mark.parametrize("boots", [(5, 6), (6, 6), (7, 6)])
def test_cloning_a_nodes_disk_blocks_tiered_storage_deletion_on_both_the_original_and_the_clone(
    boots: tuple[int, int],
) -> None:
    async def run() -> None:
        store = SimObjectStore(Random(0))
        original = BucketOwnership(store, "c", OwnershipClaim(1, boots[0], "a" * 16), grace_s=0)
        neighbour = BucketOwnership(store, "c", OwnershipClaim(2, 1, "b" * 16), grace_s=0)
        assert [await original.check(), await neighbour.check()] == [True, True]
        clone = BucketOwnership(store, "c", OwnershipClaim(1, boots[1], "c" * 16), grace_s=3_600)
        assert not await clone.check()
        assert [await original.check(), await neighbour.check(), await clone.check()] == [False] * 3
        assert clone.has_conflict

    asyncio.run(run())


@pytest.mark.quick
@pytest.mark.parametrize("fault", FAULTS)
async def test_known_conflict_forbids_deletion_whichever_read_of_the_store_fails(fault: str) -> None:
    for number in count():
        store = SimObjectStore(Random(0))
        ownership = BucketOwnership(store, "c", OwnershipClaim(1, 1, "a" * 16), grace_s=0)
        store.objects[layout.conflict_key("c")] = b""
        assert not await ownership.check()
        with pytest.MonkeyPatch.context() as patch, suppress(StoreUnavailable):
            hits = fail_one_read(patch, store, fault, number)
            assert not await ownership.check(), hits
        if not hits:
            break
    assert number > 1


@pytest.mark.parametrize("fault", FAULTS)
def test_sweep_deletes_no_object_of_a_live_partition_whichever_read_of_the_store_fails(
    one: TieredCluster, fault: str
) -> None:
    needed = fill(one)
    for number in range(len(one.store.objects) + 8):
        with pytest.MonkeyPatch.context() as patch:
            hits = fail_one_read(patch, one.store, fault, number)
            one.until(lambda hits=hits: hits)
    one.wait(2 * SWEEP_S)
    assert (one.segments, one.read()) == (needed, VALUES)


@pytest.mark.quick
@pytest.mark.parametrize("log_start", [0, 10])
def test_backup_includes_tiered_records_and_the_restored_cluster_leaves_the_originals_objects_alone(
    one: TieredCluster, start, tmp_path: Path, log_start: int
) -> None:
    original = fill(one)
    one.delete_records(log_start)
    job = BackupJob(one.client.backups, tmp_path / "b", lambda: one.leader.machine.wall_ms)
    assert not one.do(job.run("sim", one.client.cluster_id)).missing
    assert check(tmp_path / "b").is_sound
    backup = open_backup(tmp_path / "b")
    exported = committed_records(backup, backup.partitions[0], Outcomes(), pytest.fail)
    assert [record.value for _, _, record in exported] == VALUES[log_start:]

    restored = start(restored_cluster(one.cluster, tmp_path / "b", 3))
    restored.until_evicted()
    restored.restart()
    assert restored.listed.isdisjoint(original)
    assert restored.read() == VALUES[log_start:]
    restored.do(restored.client.admin.delete_topic("t"))
    restored.until(lambda: not restored.segments)
    assert one.segments == original
    assert one.read() == VALUES[log_start:]
