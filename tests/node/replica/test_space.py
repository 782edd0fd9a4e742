"""Room on the disk: the marks, the watch, and what nodes do with too little of it."""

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
from raftmq.node.io_interfaces import Channel, DiskLevel, Frame, StorageError, StorageExhausted
from raftmq.node.replica import resource_limits
from raftmq.node.replica.leader.append import Ack, Acks
from raftmq.node.replica.log_maintenance import Retention
from raftmq.node.replica.resource_limits import Space, SpaceWatch, Watermark, measure
from tests.node.controller.nodes import formed
from tests.node.replica.world import World
from tests.support.replica.host import GROUP, Partition

AMPLE, LOW, FULL = DiskLevel
CAPACITY = 10_000


# -- the marks ---------------------------------------------------------------------------------------------------------


def test_levels_begin_at_the_marks_and_end_a_fifth_above_them() -> None:
    mark = Watermark(10, 1 << 40)
    levels = [
        (2_000, AMPLE), (1_000, AMPLE), (999, LOW), (1_199, LOW), (1_200, AMPLE), (500, LOW), (499, FULL),
        (599, FULL), (600, LOW), (400, FULL), (1_200, AMPLE), (0, FULL),
    ]  # fmt: skip
    assert [(free, mark.observe(Space(free, CAPACITY))) for free, _ in levels] == levels


def test_a_disk_without_inodes_is_as_good_as_full() -> None:
    mark = Watermark(10, 1 << 40)
    levels = [(None, AMPLE), (64, AMPLE), (63, LOW), (31, FULL), (37, FULL), (38, LOW), (80, AMPLE)]
    assert [(files, mark.observe(Space(CAPACITY, CAPACITY, files))) for files, _ in levels] == levels
    assert mark.observe(Space(999, CAPACITY, 1_000)) is LOW
    assert Watermark(0, 1 << 40).observe(Space(CAPACITY, CAPACITY, 0)) is AMPLE, "never refuse, somebody said"


def test_what_is_in_memory_has_its_room_on_the_disk() -> None:
    """Without it nothing could be deleted: RocksDB writes that first."""
    mark = Watermark(10, 1 << 40)
    assert mark.observe(Space(1_900, CAPACITY, unflushed=900)) is AMPLE
    assert mark.observe(Space(1_900, CAPACITY, unflushed=901)) is LOW
    assert mark.observe(Space(1_900, CAPACITY, unflushed=1_401)) is FULL
    assert Watermark(0, 1 << 40).observe(Space(100, CAPACITY, unflushed=900)) is AMPLE, "never refuse, somebody said"


@pytest.mark.parametrize(("percent", "size", "floor"), [(5, 1 << 40, 500), (5, 300, 300), (0, 300, 0), (5, 0, 0)])
def test_the_smaller_mark_counts_and_nothing_turns_it_off(percent: int, size: int, floor: int) -> None:
    mark = Watermark(percent, size)
    assert mark.floor(Space(0, CAPACITY)) == floor
    assert mark.observe(Space(0, CAPACITY)) is (FULL if floor else AMPLE)


def test_a_real_file_system_is_measured(tmp_path: Path) -> None:
    found = measure(tmp_path)
    assert 0 < found.free < found.capacity == os.statvfs(tmp_path).f_blocks * os.statvfs(tmp_path).f_frsize


# -- the watch ---------------------------------------------------------------------------------------------------------


class Disk:
    """A file system that says what the test wants, and what its owner did."""

    def __init__(self) -> None:
        self.free = CAPACITY
        self.error: OSError | None = None
        self.broken: Exception | None = None
        self.levels: list[DiskLevel] = []
        self.reclaimed = 0
        self.failures: list[StorageError] = []
        self.watch = SpaceWatch(
            self._look, Watermark(10, CAPACITY), self.levels.append, self._reclaim, self.failures.append
        )

    def _look(self) -> Space:
        if self.error is not None:
            raise self.error
        return Space(self.free, CAPACITY)

    def _reclaim(self, spare: int) -> None:
        assert spare == self.free // 2
        self.reclaimed += 1
        if self.broken is not None:
            raise self.broken


async def test_only_changes_are_told_and_room_is_made_seldom() -> None:
    disk = Disk()
    with capture_logs() as logs:
        for disk.free in (9_000, 999, 900, 300, 800, 2_000, 3_000):
            await disk.watch.look()
    assert disk.levels == [LOW, FULL, LOW, AMPLE]
    # Under another name than "level", which in a log line is the line's own.
    assert [line["disk"] for line in logs] == ["low", "full", "low", "ample"]
    assert disk.reclaimed == 1
    assert (disk.watch.level, disk.watch.floor) == (AMPLE, 1_000)


async def test_room_is_made_again_after_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource_limits, "RECLAIM_EVERY_S", 0.0)
    disk = Disk()
    for disk.free in (999, 999, 5_000, 5_000):
        await disk.watch.look()
    assert disk.reclaimed == 2


async def test_a_file_system_that_does_not_answer_changes_nothing() -> None:
    disk = Disk()
    disk.free = 10
    await disk.watch.look()
    disk.error = OSError(errno.EIO, "input/output error")
    await disk.watch.look()
    assert disk.levels == [FULL]


async def test_a_disk_that_breaks_while_room_is_made_is_reported() -> None:
    disk = Disk()
    disk.free, disk.broken = 10, StorageError("no room to make room")
    await disk.watch.look()
    assert [str(failure) for failure in disk.failures] == ["no room to make room"]


async def test_no_room_to_make_room_is_no_failure() -> None:
    disk = Disk()
    disk.free, disk.broken = 10, StorageExhausted("another time")
    await disk.watch.look()
    assert disk.reclaimed == 1
    assert disk.failures == []


async def test_the_level_is_known_from_the_start_and_looking_ends() -> None:
    disk = Disk()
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


def set_disk(partition: Partition, level: DiskLevel, *numbers: int) -> None:
    for number in numbers:
        partition.node_core(number).replicas.heartbeats.disk = level


def test_a_leader_without_room_refuses_and_changes_nothing(partition: Partition) -> None:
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


def test_leadership_goes_to_where_there_is_room_and_stays_there(partition: Partition) -> None:
    before = partition.lead
    set_disk(partition, LOW, before)
    partition.until(lambda: partition.lead != before)
    after = partition.lead
    partition.until(lambda: len(partition.node_core(after).local_partitions.in_sync(GROUP)) == 2)
    assert partition.produce(after, b"a").base_offset == 0
    partition.until(lambda: before not in partition.node_core(after).local_partitions.in_sync(GROUP))
    partition.pass_time(60)
    assert partition.lead == after, "nothing is given back to a low disk"
    set_disk(partition, AMPLE, before)
    partition.until(lambda: before in partition.node_core(after).local_partitions.in_sync(GROUP))


def test_leadership_leaves_a_disk_that_hangs(partition: Partition) -> None:
    """The others commit without it, so that nothing else would end this."""
    before = partition.lead
    partition.nodes[before].speed.hung = True
    waiting = partition.begin(before, b"a", acks=Acks.ALL)
    partition.until(lambda: partition.lead != before)
    assert waiting.done()
    partition.until(lambda: before not in partition.node_core(partition.lead).local_partitions.in_sync(GROUP))
    assert partition.produce(partition.lead, b"b").base_offset == 1
    partition.nodes[before].speed.hung = False
    partition.until(lambda: before in partition.node_core(partition.lead).local_partitions.in_sync(GROUP))


def test_a_majority_without_room_stops_the_partition_before_any_disk_is_full(partition: Partition) -> None:
    lead = partition.lead
    set_disk(partition, LOW, *partition.others(lead))
    partition.until(lambda: partition.node_core(lead).local_partitions.in_sync(GROUP) == (lead,))
    with pytest.raises(NotEnoughReplicas):
        partition.produce(lead, b"a")
    set_disk(partition, AMPLE, partition.others(lead)[0])
    partition.until(lambda: len(partition.node_core(lead).local_partitions.in_sync(GROUP)) == 2)
    assert partition.produce(lead, b"a").base_offset == 0


def test_topics_are_deleted_and_made_with_all_disks_full(partition: Partition) -> None:
    set_disk(partition, FULL, *partition.nodes)
    partition.pass_time(2)
    partition.delete_topic()
    partition.until(lambda: all(partition.node_core(n).replicas.group(GROUP) is None for n in partition.nodes))
    partition.create_topic("others")


def elected(seed: int = 1) -> tuple[World, int]:
    world = World(seed=seed).create_group()
    return world, world.elect()


def test_a_full_follower_takes_no_records_and_catches_up_by_itself() -> None:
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


def test_a_low_follower_goes_on_as_ever() -> None:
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


def test_a_full_node_votes() -> None:
    world, lead = elected()
    full, other = (n for n in world.nodes if n != lead)
    world.nodes[full].replicas.heartbeats.disk = FULL
    world.crash(lead)
    assert world.run(20_000, until=lambda: len(world.leaders()) == 1), world.describe()
    assert world.leaders()[0] in (full, other)


def test_a_full_disk_is_sent_no_records_but_hears_what_is_committed_and_gets_them_when_there_is_room() -> None:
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
    world.nodes[full].replicas.heartbeats.set_disk(FULL)
    world.run(1_000)
    for _ in range(20):
        world.produce(leader, b"x", acks=Acks.QUORUM)
        world.run(100)
    world.run(1_000)
    sent.clear()
    world.run(10_000)
    assert [append for append in sent if append.entries] == []
    assert world.records(full) == [[b"before"]]
    world.nodes[full].replicas.heartbeats.set_disk(AMPLE)
    assert world.run(2_000, world.equal)
