"""Free disk space: the watermarks, the watch that polls them, and how nodes behave when space is low."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from raftmq.common.ids import NodeId
from raftmq.core.raft.messages import AppendEntries
from raftmq.errors import NotEnoughReplicas, Outcome, StorageFull
from raftmq.node.io_interfaces import Channel, DiskSpaceLevel, Frame, StorageError, StorageExhausted
from raftmq.node.partition.leader.append import Ack, Acks
from raftmq.node.partition.log_maintenance import Retention
from raftmq.node.replica import resource_limits
from raftmq.node.replica.resource_limits import DiskSpace, DiskSpaceMonitor, DiskWatermark, measure
from tests.node.controller.nodes import formed
from tests.support.replica.host import GROUP, Partition
from tests.support.replica.world import World

pytestmark = pytest.mark.extended

AMPLE, LOW, FULL = DiskSpaceLevel
CAPACITY = 10_000


# -- the marks ---------------------------------------------------------------------------------------------------------


def test_disk_space_status_changes_at_the_low_and_full_watermarks_with_hysteresis() -> None:
    mark = DiskWatermark(10, 1 << 40)
    levels = [
        (2_000, AMPLE), (1_000, AMPLE), (999, LOW), (1_199, LOW), (1_200, AMPLE), (500, LOW), (499, FULL),
        (599, FULL), (600, LOW), (400, FULL), (1_200, AMPLE), (0, FULL),
    ]  # fmt: skip
    assert [(free, mark.observe(DiskSpace(free, CAPACITY))) for free, _ in levels] == levels


def test_disk_without_free_inodes_counts_as_full() -> None:
    mark = DiskWatermark(10, 1 << 40)
    levels = [(None, AMPLE), (64, AMPLE), (63, LOW), (31, FULL), (37, FULL), (38, LOW), (80, AMPLE)]
    assert [(files, mark.observe(DiskSpace(CAPACITY, CAPACITY, files))) for files, _ in levels] == levels
    assert mark.observe(DiskSpace(999, CAPACITY, 1_000)) is LOW
    assert DiskWatermark(0, 1 << 40).observe(DiskSpace(CAPACITY, CAPACITY, 0)) is AMPLE, "never refuse, somebody said"


def test_unflushed_bytes_count_against_free_disk_space() -> None:
    """RocksDB must flush them before anything can be deleted."""
    mark = DiskWatermark(10, 1 << 40)
    assert mark.observe(DiskSpace(1_900, CAPACITY, unflushed=900)) is AMPLE
    assert mark.observe(DiskSpace(1_900, CAPACITY, unflushed=901)) is LOW
    assert mark.observe(DiskSpace(1_900, CAPACITY, unflushed=1_401)) is FULL
    assert DiskWatermark(0, 1 << 40).observe(DiskSpace(100, CAPACITY, unflushed=900)) is AMPLE, (
        "never refuse, somebody said"
    )


@pytest.mark.parametrize(("percent", "size", "floor"), [(5, 1 << 40, 500), (5, 300, 300), (0, 300, 0), (5, 0, 0)])
def test_free_disk_watermark_is_the_smaller_of_its_percentage_and_bytes_and_zero_disables_it(
    percent: int, size: int, floor: int
) -> None:
    mark = DiskWatermark(percent, size)
    assert mark.min_free_bytes(DiskSpace(0, CAPACITY)) == floor
    assert mark.observe(DiskSpace(0, CAPACITY)) is (FULL if floor else AMPLE)


def test_free_space_is_measured_on_a_real_file_system(tmp_path: Path) -> None:
    found = measure(tmp_path)
    assert 0 < found.free < found.capacity == os.statvfs(tmp_path).f_blocks * os.statvfs(tmp_path).f_frsize


# -- the watch ---------------------------------------------------------------------------------------------------------


class FakeFileSystem:
    """A file system whose free space the test sets. It records the callbacks of the watch."""

    def __init__(self) -> None:
        self.free = CAPACITY
        self.error: OSError | None = None
        self.broken: Exception | None = None
        self.levels: list[DiskSpaceLevel] = []
        self.reclaimed = 0
        self.failures: list[StorageError] = []
        self.watch = DiskSpaceMonitor(
            self._look, DiskWatermark(10, CAPACITY), self.levels.append, self._reclaim, self.failures.append
        )

    def _look(self) -> DiskSpace:
        if self.error is not None:
            raise self.error
        return DiskSpace(self.free, CAPACITY)

    def _reclaim(self, spare: int) -> None:
        assert spare == self.free // 2
        self.reclaimed += 1
        if self.broken is not None:
            raise self.broken


async def test_disk_space_monitor_logs_only_level_changes_and_reclaims_space_once_per_interval() -> None:
    disk = FakeFileSystem()
    with capture_logs() as logs:
        for disk.free in (9_000, 999, 900, 300, 800, 2_000, 3_000):
            await disk.watch.measure()
    assert disk.levels == [LOW, FULL, LOW, AMPLE]
    # Under another name than "level", which in a log line is the line's own.
    assert [line["disk"] for line in logs] == ["low", "full", "low", "ample"]
    assert disk.reclaimed == 1
    assert (disk.watch.level, disk.watch.min_free_bytes) == (AMPLE, 1_000)


async def test_disk_space_monitor_reclaims_space_again_after_its_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource_limits, "RECLAIM_EVERY_S", 0.0)
    disk = FakeFileSystem()
    for disk.free in (999, 999, 5_000, 5_000):
        await disk.watch.measure()
    assert disk.reclaimed == 2


async def test_disk_space_status_is_unchanged_when_measuring_free_space_fails() -> None:
    disk = FakeFileSystem()
    disk.free = 10
    await disk.watch.measure()
    disk.error = OSError(errno.EIO, "input/output error")
    await disk.watch.measure()
    assert disk.levels == [FULL]


async def test_storage_error_during_space_reclaim_is_reported() -> None:
    disk = FakeFileSystem()
    disk.free, disk.broken = 10, StorageError("no room to make room")
    await disk.watch.measure()
    assert [str(failure) for failure in disk.failures] == ["no room to make room"]


async def test_disk_space_monitor_does_not_fail_the_node_if_reclaiming_space_runs_out_of_space() -> None:
    disk = FakeFileSystem()
    disk.free, disk.broken = 10, StorageExhausted("another time")
    await disk.watch.measure()
    assert disk.reclaimed == 1
    assert disk.failures == []


async def test_disk_space_monitor_reports_low_space_at_start_and_can_be_stopped_twice() -> None:
    disk = FakeFileSystem()
    disk.free = 700
    await disk.watch.start()
    assert disk.levels == [LOW]
    await disk.watch.stop()
    await disk.watch.stop()


# -- nodes -------------------------------------------------------------------------------------------------------------


@pytest.fixture
def partition() -> Iterator[Partition]:
    with formed(Partition()) as cluster:
        cluster.create_topic("orders")
        yield cluster


def set_disk(partition: Partition, level: DiskSpaceLevel, *numbers: int) -> None:
    for number in numbers:
        partition.node_core(number).replicas.heartbeats.disk = level


def test_leader_low_on_disk_space_rejects_produce_with_storage_full(partition: Partition) -> None:
    lead = partition.lead
    set_disk(partition, LOW, lead)
    with pytest.raises(StorageFull) as refused:
        partition.produce(lead, b"a")
    error = refused.value
    assert (error.outcome, error.metadata) == (Outcome.NOT_APPLIED, {"node": str(lead)})
    assert error.retriable
    assert error.retry_after_ms > 0
    set_disk(partition, AMPLE, lead)
    assert partition.produce(lead, b"a").base_offset == 0


def test_leadership_moves_off_a_node_low_on_disk_space_and_stays_away(partition: Partition) -> None:
    before = partition.lead
    set_disk(partition, LOW, before)
    partition.until(lambda: partition.lead != before)
    after = partition.lead
    partition.until(lambda: len(partition.node_core(after).replicas.in_sync(GROUP)) == 2)
    assert partition.produce(after, b"a").base_offset == 0
    partition.until(lambda: before not in partition.node_core(after).replicas.in_sync(GROUP))
    partition.pass_time(60)
    assert partition.lead == after, "nothing is given back to a low disk"
    set_disk(partition, AMPLE, before)
    partition.until(lambda: before in partition.node_core(after).replicas.in_sync(GROUP))


def test_leadership_moves_off_a_node_with_a_hung_disk(partition: Partition) -> None:
    """The followers commit without the leader's disk, so nothing else would end its leadership."""
    before = partition.lead
    partition.nodes[before].speed.hung = True
    waiting = partition.begin(before, b"a", acks=Acks.ALL)
    partition.until(lambda: partition.lead != before)
    assert waiting.done()
    partition.until(lambda: before not in partition.node_core(partition.lead).replicas.in_sync(GROUP))
    assert partition.produce(partition.lead, b"b").base_offset == 1
    partition.nodes[before].speed.hung = False
    partition.until(lambda: before in partition.node_core(partition.lead).replicas.in_sync(GROUP))


def test_produce_is_rejected_while_a_majority_is_low_on_disk_space(partition: Partition) -> None:
    lead = partition.lead
    set_disk(partition, LOW, *partition.others(lead))
    partition.until(lambda: partition.node_core(lead).replicas.in_sync(GROUP) == (lead,))
    with pytest.raises(NotEnoughReplicas):
        partition.produce(lead, b"a")
    set_disk(partition, AMPLE, partition.others(lead)[0])
    partition.until(lambda: len(partition.node_core(lead).replicas.in_sync(GROUP)) == 2)
    assert partition.produce(lead, b"a").base_offset == 0


def test_topics_can_be_deleted_and_created_with_all_disks_full(partition: Partition) -> None:
    set_disk(partition, FULL, *partition.nodes)
    partition.pass_time(2)
    partition.delete_topic()
    partition.until(lambda: all(partition.node_core(n).replicas.group(GROUP) is None for n in partition.nodes))
    partition.create_topic("others")


def elected(seed: int = 1) -> tuple[World, int]:
    world = World(seed=seed).create_group()
    return world, world.elect()


def test_follower_with_a_full_disk_takes_no_records_and_catches_up_later() -> None:
    world, lead = elected()
    full = next(n for n in world.nodes if n != lead)
    world.nodes[full].replicas.heartbeats.disk = FULL
    world.run(500)
    before = world.group(full).node.last_index
    answers = world.produce(lead, b"a")
    world.run(5_000, until=lambda: bool(answers))
    assert isinstance(answers[0], Ack)
    assert full not in answers[0].replicas
    assert world.group(full).node.last_index == before
    world.nodes[full].replicas.heartbeats.disk = AMPLE
    assert world.run(10_000, until=world.equal), world.describe()


def test_follower_low_on_disk_space_keeps_replicating() -> None:
    world, lead = elected()
    low = next(n for n in world.nodes if n != lead)
    world.nodes[low].replicas.heartbeats.disk = LOW
    world.produce(lead, b"a")
    assert world.run(10_000, until=world.equal), world.describe()


def test_records_are_trimmed_with_all_disks_low_or_full() -> None:
    world, lead = elected()
    for _ in range(4):
        world.produce(lead, b"x" * 1000)
        world.run(100)
    assert world.run(10_000, until=world.equal)
    for number, level in zip(world.nodes, (LOW, FULL, FULL), strict=True):
        world.nodes[number].replicas.heartbeats.disk = level
    world.retain(Retention(size_bytes=1))

    def trimmed() -> bool:
        return all(world.group(number).machine.log_start_offset == 4 for number in world.nodes)

    assert world.run(30_000, until=trimmed), world.describe()


def test_node_with_a_full_disk_still_votes() -> None:
    world, lead = elected()
    full, other = (n for n in world.nodes if n != lead)
    world.nodes[full].replicas.heartbeats.disk = FULL
    world.crash(lead)
    assert world.run(20_000, until=lambda: len(world.leaders()) == 1), world.describe()
    assert world.leaders()[0] in (full, other)


def test_leader_sends_no_records_to_a_full_follower_until_it_has_space() -> None:
    world = World(seed=3).create_group()
    leader = world.elect()
    world.run(1_000)
    full = next(number for number in world.nodes if number != leader)
    sent: list[AppendEntries] = []
    send = world.send

    def sending(source: NodeId, target: NodeId, channel: Channel, frame: Frame) -> None:
        appends = [message.message for message in frame.messages if isinstance(message.message, AppendEntries)]
        sent.extend(append for append in appends if target == full)
        send(source, target, channel, frame)

    world.send = sending  # type: ignore[method-assign]
    world.produce(leader, b"before", acks=Acks.QUORUM)
    world.run(10)  # not longer than the news of its commit takes
    world.nodes[full].replicas.heartbeats.set_disk_level(FULL)
    world.run(1_000)
    for _ in range(20):
        world.produce(leader, b"x", acks=Acks.QUORUM)
        world.run(100)
    world.run(1_000)
    sent.clear()
    world.run(10_000)
    assert [append for append in sent if append.entries] == []
    assert world.records(full) == [[b"before"]]
    world.nodes[full].replicas.heartbeats.set_disk_level(AMPLE)
    assert world.run(2_000, world.equal)
