"""A tiered topic in a simulated cluster, whose invariants also compare the bucket with the committed log."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from random import Random

import pytest
from structlog.testing import CapturingLogger

from raftmq.core.records.manifest import RemoteSegment
from raftmq.errors import AlreadyExists, DataLoss, InvalidArgument, PreconditionFailed, UnknownTopic
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.install import IncomingSnapshot
from raftmq.testing.sim.world.object_store import SimObjectStore, StoreFaults
from tests.support.tiering import VALUES, TieredCluster, new_cluster

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("fault_rate", [0, 0.1])
def test_evicted_records_are_read_from_the_bucket_after_a_restart(three: TieredCluster, fault_rate: float) -> None:
    three.create()
    three.store.faults = StoreFaults.with_rate(fault_rate)
    three.write()
    three.until_evicted()
    sizes = [replica.extents.record_bytes for replica in three.replicas]
    three.restart()
    assert [replica.extents.record_bytes for replica in three.replicas] == sizes
    assert three.read() == VALUES
    assert not any(core.events.elections.started_over for core in three.cluster.node_cores)
    size = three.do(three.client.monitoring.topic_size("t"))
    assert size.remote_bytes == sum(len(data) for key, data in three.store.objects.items() if key[-37:] in three.listed)
    assert 0 < size.local_bytes < sizes[0]


def test_tiered_partition_reports_the_same_total_size_after_eviction_and_a_restart(one: TieredCluster) -> None:
    one.create(local_retention_bytes=40_000)
    one.write(VALUES * 13)
    one.until_evicted(150)
    one.wait(2)
    before = one.leader.extents.record_bytes
    assert all(extent.first_index != one.leader.row.raft_start for extent in one.leader.extents), "one straddles it"
    one.restart()
    assert one.leader.extents.record_bytes == before


@pytest.mark.quick
@pytest.mark.parametrize("faults", [StoreFaults(is_down=True), StoreFaults(hangs=1.0), StoreFaults(lost_puts=1.0)])
def test_tiering_evicts_nothing_while_uploads_fail(three: TieredCluster, faults: StoreFaults) -> None:
    three.create()
    three.store.faults, term = faults, three.leader.node.term
    three.write()
    three.wait(10)
    assert three.read() == VALUES
    assert [(replica.evicted_below, replica.node.term) for replica in three.replicas] == [(0, term)] * 3
    three.store.faults = StoreFaults()
    three.until_evicted()


def test_tiering_evicts_nothing_while_the_store_corrupts_uploads(one: TieredCluster, monkeypatch) -> None:
    one.create()
    put = one.store.put
    with monkeypatch.context() as patch:
        patch.setattr("raftmq.node.tiering.bucket._COMPARED_BYTES", 64, raising=False)
        patch.setattr(one.store, "put", lambda key, data: put(key, data.replace(b"0" * 100, b"1" * 100, 1)))
        one.write()
        one.wait(5)
        assert one.segments
        assert (one.listed, one.leader.evicted_below) == (set(), 0)
    one.until_evicted()
    assert one.read() == VALUES


def test_an_upload_that_cannot_read_the_disk_is_logged_and_counted(one: TieredCluster, monkeypatch) -> None:
    async def fail(*_: object) -> None:
        raise DataLoss("the log is damaged")

    one.create()
    (core,), log = one.cluster.node_cores, CapturingLogger()
    with monkeypatch.context() as patch:
        patch.setattr("raftmq.node.tiering.uploader._log", log)
        patch.setattr(core.tiering.uploader, "_read", fail)
        one.write()
        one.until(lambda: core.tiering.uploader.failures, 5)
    assert "the log is damaged" in log.calls[0].kwargs["error"]
    one.until_evicted()


@pytest.mark.parametrize("cause", ["missing", "damaged"])
def test_consumer_waits_at_a_missing_or_corrupt_object_and_skips_nothing(one: TieredCluster, cause: str) -> None:
    one.create()
    one.write()
    one.until_evicted()
    (core,), key = one.cluster.node_cores, next(key for key in one.store.objects if key.endswith(sorted(one.listed)[2]))
    one.cluster.checker.mute()
    intact = one.store.objects.pop(key)
    if cause == "damaged":
        one.store.objects[key] = intact[:500] + b"x" + intact[501:]
    reading = one.cluster.spawn(one.process, one.reading())
    one.wait(5)
    assert not reading.done()
    assert core.tiering.bucket.failures[cause]
    one.store.objects[key] = intact
    one.until(reading.done)
    assert (reading.result(), core.events.elections.started_over) == (VALUES, 0)


def test_new_replica_of_a_tiered_topic_does_not_copy_evicted_records(start) -> None:
    four = start(new_cluster(4))
    four.create()
    four.write(VALUES * 3)
    four.until_evicted(len(VALUES) * 3 - 8)
    four.wait(2)
    holders = {replica.me.node for replica in four.replicas}
    old = four.leader
    (target,), gets = set(four.cluster.nodes) - holders, four.store.requests["get"]
    four.do(four.client.cluster.move_replica("t", 0, old.me.node, target))
    four.until(lambda: {replica.me.node for replica in four.replicas} == holders - {old.me.node} | {target})
    core = four.cluster.nodes[target].core
    new = core.replicas.group(four.group)
    assert (new.machine.log_start_offset, new.extents.record_bytes) == (0, old.extents.record_bytes)
    assert (core.received.stats.done, new.evicted_below) == (1, old.evicted_below)
    assert four.store.requests["get"] == gets
    four.until(lambda: new.is_leader)
    assert four.read() == VALUES * 3
    assert core.tiering.bucket.read_bytes


def test_snapshot_install_and_restart_decode_only_part_of_a_large_tier_manifest_at_once(
    three: TieredCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    three.create()
    node = next(node for number, node in three.cluster.nodes.items() if number != three.leader.me.node)
    node.kill()
    node.store.kill()
    three.write(VALUES * 6)
    three.until_evicted(len(VALUES) * 6 - 8)
    decode = RemoteSegment.decode
    decoded = []
    steps = defaultdict(list)

    def count_rows(owner: type, name: str) -> None:
        method = getattr(owner, name)

        def counting(*arguments):
            before = len(decoded)
            result = method(*arguments)
            steps[name].append(len(decoded) - before)
            return result

        monkeypatch.setattr(owner, name, counting)

    monkeypatch.setattr(RemoteSegment, "decode", lambda row: decoded.append(row) or decode(row))
    monkeypatch.setattr("raftmq.node.replica.log.PREPENDED_MAX", 4, raising=False)
    for owner, name in (
        (IncomingSnapshot, "_finish"),
        (Replica, "on_snapshot_installed"),
        (Replica, "_add_offloaded_extents"),
    ):
        count_rows(owner, name)
    node.boot()
    three.until(lambda: steps["on_snapshot_installed"])
    assert max(steps["_finish"] + steps["on_snapshot_installed"]) <= 5 < len(three.listed) // 4
    three.wait(15)
    sizes = [replica.extents.record_bytes for replica in three.replicas]
    assert sizes == sizes[:1] * 3
    steps.clear()
    three.restart()
    assert max(steps["_add_offloaded_extents"]) < len(three.listed) // 2
    assert [replica.extents.record_bytes for replica in three.replicas] == sizes


def test_tiered_uploads_and_reads_continue_after_the_leader_fails(three: TieredCluster) -> None:
    three.create()
    three.write()
    three.until_evicted()
    node = three.cluster.nodes[three.leader.me.node]
    node.kill()
    node.store.kill()
    three.write()
    three.until_evicted(2 * len(VALUES) - 8)
    assert three.read() == VALUES * 2
    node.boot()
    three.until(lambda: len(three.replicas) == 3)
    three.until_evicted(2 * len(VALUES) - 8)


def test_tiered_storage_serves_a_virtual_host_topic_on_multi_process_nodes_without_bucket_conflicts(start) -> None:
    several = start(new_cluster(3, processes=2), "shop~t")
    several.do(several.client.admin.create_virtual_host("shop"))
    several.create(partitions=2)
    several.write(options=lambda _: {"partition": 0})
    several.until_evicted()
    assert several.read() == VALUES
    assert not any(core.tiering.ownership.has_conflict for core in several.cluster.node_cores)


def test_open_transaction_is_not_tiered_and_an_aborted_one_stays_hidden(one: TieredCluster) -> None:
    one.create()

    async def abort() -> None:
        with suppress(ZeroDivisionError):
            async with one.client.transaction("a") as transaction:
                for value in VALUES:
                    await (await transaction.send("t", value))
                await asyncio.sleep(3)
                assert not one.segments
                raise ZeroDivisionError

    one.do(abort())
    one.write()
    one.until_evicted(len(VALUES) + 10)
    one.restart()
    assert one.read() == VALUES
    assert one.leader.extents.hidden.visible(0, one.leader.machine.next_offset) == len(VALUES)


def test_a_search_by_time_finds_evicted_records(one: TieredCluster) -> None:
    one.create()
    one.write()
    one.until_evicted()
    history = one.cluster.checker.histories.for_group(one.group)
    times = [history.entry_containing(offset).wall_ms for offset in range(len(VALUES))]
    one.delete_records(10)
    for wall_ms in (1, times[3], times[14], times[15] + 1, times[-1]):
        (found,) = one.do(
            one.client.list_offsets("t", appended_at=datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=wall_ms))
        )
        assert found.offset_appended_at == max(10, sum(time < wall_ms for time in times))


def test_enabling_tiering_after_delete_records_offloads_and_serves_the_remaining_records(one: TieredCluster) -> None:
    one.create(tiered=False)
    one.write(VALUES * 12)
    extent = one.leader.extents[1]
    assert extent.size > 2_000
    one.delete_records(extent.next_offset - 1)
    one.do(one.client.admin.alter_topic("t", tiered=True))
    one.until_evicted(300)
    assert one.read() == (VALUES * 12)[extent.next_offset - 1 :]


def test_turning_tiering_off_stops_uploads_and_keeps_segments_readable(one: TieredCluster) -> None:
    one.create()
    one.write()
    one.until_evicted()
    one.do(one.client.admin.alter_topic("t", tiered=False))
    one.wait(1)
    before = one.segments
    one.write()
    one.wait(3)
    assert (one.segments, one.read()) == (before, VALUES * 2)


def test_topic_that_was_ever_compacted_cannot_be_tiered_and_vice_versa(one: TieredCluster) -> None:
    admin = one.client.admin
    with pytest.raises(InvalidArgument):
        one.create(cleanup_policy="compact")
    one.create()
    one.do(admin.alter_topic("t", tiered=False))
    one.do(admin.create_topic("table", cleanup_policy="compact"))
    one.do(admin.alter_topic("table", cleanup_policy="delete"))
    for topic, change in (("t", {"cleanup_policy": "compact"}), ("table", {"tiered": True})):
        with pytest.raises(InvalidArgument) as refused:
            one.do(admin.alter_topic(topic, **change))
        assert refused.value.field in change


def test_creating_a_tiered_topic_requires_a_working_object_store(one: TieredCluster, start) -> None:
    one.store.faults = StoreFaults(denies_access=True)
    for cluster in (one, start(new_cluster(1, None))):
        with pytest.raises(PreconditionFailed) as refused:
            cluster.create()
        assert refused.value.field == "tiered"


def test_only_enabling_tiering_checks_the_object_store(one: TieredCluster) -> None:
    admin = one.client.admin
    one.create()
    one.do(admin.create_topic("local"))
    one.store.faults = StoreFaults(denies_access=True)
    assert one.do(admin.alter_topic("t", tiered=True)).tiered
    with pytest.raises(AlreadyExists):
        one.create()
    with pytest.raises(UnknownTopic):
        one.do(admin.alter_topic("missing", tiered=True))
    with pytest.raises(PreconditionFailed):
        one.do(admin.alter_topic("local", tiered=True))


def test_no_segment_is_recorded_as_tiered_if_the_replicas_use_different_object_stores(
    start, monkeypatch: pytest.MonkeyPatch
) -> None:
    stores = {number: SimObjectStore(Random(number)) for number in (1, 2, 3)}
    own = property(lambda process: stores[process.number])
    monkeypatch.setattr("raftmq.testing.sim.world.node.NodeProcess.object_store", own)
    three = start(new_cluster(3))
    three.create()
    three.write()
    three.wait(5)
    assert any(core.tiering.uploader.failures for core in three.cluster.node_cores)
    assert not three.listed
