"""The snapshot sender and receiver: rate limits, part sizes and interrupted transfers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from raftmq.common.ids import GroupId, LogIndex, NodeId
from raftmq.core.records.compacted_segment import record_storage_key
from raftmq.errors import DataLoss, Overloaded, Unavailable
from raftmq.node.io_interfaces import PutCompacted, SnapshotEntries, SnapshotPart, TrimBefore, TrimPoint
from raftmq.node.replica.snapshots import transfer
from raftmq.node.replica.snapshots.installer import SnapshotFetch
from raftmq.node.replica.snapshots.transfer import AT_ONCE, SnapshotReceiver, SnapshotSender
from tests.support.replica.snapshot_transfer import Disk
from tests.support.replica.snapshots import assert_replicas_converge, generations, give, lagging, left_behind
from tests.support.replica.trimming import BATCH, fill
from tests.support.replica.world import GROUP, World

pytestmark = pytest.mark.extended

FAST = 1 << 40


def sender(world: World, number: int, bytes_per_s: int = FAST) -> SnapshotSender:
    made = SnapshotSender(world.nodes[NodeId(number)].replicas, Disk(world, number), bytes_per_s)
    made.part_bytes = 1
    return made


@pytest.fixture
def behind() -> tuple[World, int, int]:
    """Return a world, its leader, and a restarted, isolated node that needs a snapshot and gets data only from the
    test."""
    world, leader, down = left_behind()
    world.cut_off(down)
    world.restart(down)
    return world, leader, down


async def until(world: World, done: Callable[[], bool]) -> None:
    """Advance virtual time together with the event loop until `done` returns true."""
    for _ in range(10_000):
        if done():
            return
        world.run(5)
        await asyncio.sleep(0)
    raise AssertionError("it never came to that")


async def run_snapshot_fetch(
    world: World, down: int, leader: int, fetch: Callable[..., AsyncGenerator[SnapshotPart]]
) -> SnapshotReceiver:
    """Run one snapshot fetch to its end."""
    replicas = world.nodes[NodeId(down)].replicas
    receiver = SnapshotReceiver(replicas, fetch)
    replicas.installer._groups_being_fetched.add(GROUP)
    receiver.start_fetch(SnapshotFetch(GROUP, NodeId(leader), LogIndex(0)))
    await until(world, lambda: not replicas.installer._groups_being_fetched)
    return receiver


async def test_snapshot_receiver_installs_the_senders_snapshot(behind: tuple[World, int, int]) -> None:
    world, leader, down = behind
    source = sender(world, leader)

    async def fetch(_node: NodeId, group: GroupId, first: LogIndex) -> AsyncGenerator[SnapshotPart]:
        async for part in source.send(group, first):
            yield part

    await run_snapshot_fetch(world, down, leader, fetch)
    world.run(50)
    assert world.group(down).machine.applied_index == world.group(leader).machine.applied_index
    world.heal()
    assert_replicas_converge(world)


@pytest.mark.parametrize("error", [Unavailable("reset"), ValueError("no part")])
async def test_snapshot_transfer_resumes_after_the_source_fails(
    behind: tuple[World, int, int], error: Exception
) -> None:
    world, leader, down = behind
    source = sender(world, leader)

    async def breaks(_node: NodeId, group: GroupId, first: LogIndex) -> AsyncGenerator[SnapshotPart]:
        taken = 0
        async for part in source.send(group, first):
            yield part
            taken += 1
            if taken == 6:
                raise error

    await run_snapshot_fetch(world, down, leader, breaks)
    assert len(generations(world, down)) == 2, "the old replica, and half of the new one"
    group = world.group(down)
    known = world.nodes[NodeId(down)].replicas.installer._snapshots[GROUP]
    stopped_at = known.next_index
    assert group.status.is_running
    world.heal()
    assert_replicas_converge(world)
    assert [order.from_index for order in world.fetches] == [stopped_at]


async def test_truncated_snapshot_stream_is_not_installed(behind: tuple[World, int, int]) -> None:
    world, leader, down = behind

    async def short(_node: NodeId, group: GroupId, first: LogIndex) -> AsyncGenerator[SnapshotPart]:
        parts = [part async for part in sender(world, leader).send(group, first)]
        for part in parts[:-1]:
            yield part

    before = world.group(down).machine.applied_index
    await run_snapshot_fetch(world, down, leader, short)
    world.run(100)
    assert world.group(down).machine.applied_index == before


async def test_snapshot_transfer_frees_the_senders_slot_if_the_receivers_disk_hangs(
    behind: tuple[World, int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    world, leader, down = behind
    monkeypatch.setattr(transfer, "WRITTEN_TIMEOUT_S", 0.0)
    source = sender(world, leader)

    async def fetch(_node: NodeId, group: GroupId, first: LogIndex) -> AsyncGenerator[SnapshotPart]:
        parts = source.send(group, first)
        try:
            async for part in parts:
                yield part
        finally:
            await parts.aclose()

    await run_snapshot_fetch(world, down, leader, fetch)
    assert source._transfers_in_flight.total() == 0
    assert world.group(down).row.installing is not None


async def test_concurrent_snapshot_sends_are_limited(behind: tuple[World, int, int]) -> None:
    world, leader, _ = behind
    source = sender(world, leader)
    in_flight = [source.send(GROUP, LogIndex(0)) for _ in range(AT_ONCE)]
    for parts in in_flight:
        await anext(parts)
    with pytest.raises(Overloaded):
        await anext(source.send(GROUP, LogIndex(0)))
    await in_flight[0].aclose()
    assert await anext(source.send(GROUP, LogIndex(0))) is not None
    for parts in in_flight:
        await parts.aclose()


async def test_snapshot_sender_is_rate_limited(behind: tuple[World, int, int], monkeypatch: pytest.MonkeyPatch) -> None:
    world, leader, _ = behind
    slept: list[float] = []
    pause = asyncio.sleep

    async def sleep(seconds: float) -> None:
        slept.append(seconds)
        await pause(0)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    sent = 0
    async for part in sender(world, leader, 1_000_000).send(GROUP, LogIndex(0)):
        if isinstance(part, SnapshotEntries):
            sent += sum(entry.size for entry in part.entries)
    assert sum(slept) == pytest.approx(sent / 1_000_000)


async def entry_parts(world, leader, bytes_per_s):
    source = SnapshotSender(world.nodes[NodeId(leader)].replicas, Disk(world, leader), bytes_per_s)
    return [part.entries async for part in source.send(GROUP, LogIndex(0)) if isinstance(part, SnapshotEntries)]


async def test_snapshot_sends_the_log_in_few_parts_with_a_bounded_entry_count(monkeypatch):
    world = World().create_group()
    leader = world.elect()
    fill(world, leader, 3_000_000 // BATCH)
    world.run(1_000)
    first, second = await entry_parts(world, leader, FAST)
    monkeypatch.setattr(transfer, "PART_ENTRIES", 7)
    parts = await entry_parts(world, leader, FAST)
    assert max(map(len, parts)) == 7
    assert [entry.index for part in parts for entry in part] == [entry.index for entry in first + second]


async def test_rate_limited_snapshot_sender_pauses_at_most_a_second(behind, monkeypatch):
    world, leader, _ = behind
    monkeypatch.setattr(asyncio, "sleep", sleep := AsyncMock())
    assert await entry_parts(world, leader, 2 * BATCH)
    assert 0 < max(call.args[0] for call in sleep.await_args_list) <= 1


@pytest.mark.parametrize(("size", "counts"), [(10, [512, 88]), (8_192, [256, 256, 88])])
async def test_snapshot_parts_of_a_compacted_segment_are_bounded_in_records_and_bytes(size, counts):
    world = World().create_group()
    generation = world.group(1).generation
    rows = tuple((record_storage_key(offset), bytes(size)) for offset in range(600))
    world.nodes[NodeId(1)].store.write([PutCompacted(generation, rows)])
    parts = transfer.segment_parts(Disk(world, 1), generation, 2 * 1024 * 1024)
    assert [len(part.records) async for part in parts] == counts


async def test_snapshot_sender_raises_unavailable_if_its_log_is_trimmed_and_data_loss_if_it_is_corrupt(
    behind: tuple[World, int, int],
) -> None:
    world, leader, _ = behind
    group = world.group(leader)
    store = world.nodes[NodeId(leader)].store
    start = group.row.raft_start
    parts = sender(world, leader).send(GROUP, LogIndex(0))
    assert await anext(parts)
    end = group.header(LogIndex(start + 9))
    begin = TrimPoint(start, group.row.anchor.offset, group.row.anchor.wall_ms)
    store.write([TrimBefore(group.generation, begin, TrimPoint(LogIndex(start + 10), end.next_offset, end.wall_ms))])
    row = group.row
    group.row = replace(group.row, raft_start=LogIndex(start + 10))
    with pytest.raises(Unavailable):
        await anext(parts)
    group.row = row
    parts = sender(world, leader).send(GROUP, LogIndex(0))
    assert await anext(parts)
    with pytest.raises(DataLoss):
        await anext(parts)


@pytest.mark.parametrize("at", ["the head", "an entry"])
async def test_leader_that_finds_its_log_corrupt_while_sending_a_snapshot_steps_down_and_is_rebuilt(
    behind: tuple[World, int, int], at: str
) -> None:
    world, leader, down = behind
    group = world.group(leader)
    store = world.nodes[NodeId(leader)].store
    old = group.generation
    applied = group.machine.applied_index
    group.trim_tail(0)
    assert group.tail.get(applied) is None
    parts = sender(world, leader).send(GROUP, LogIndex(0))
    if at == "an entry":
        assert await anext(parts)
        assert await anext(parts)
        store.damage(old, LogIndex(group.row.raft_start + 5))
    else:
        store.damage(old, applied)
    with pytest.raises(DataLoss):
        async for _ in parts:
            pass
    assert world.run(5_000, until=lambda: world.leaders() not in ([], [leader]))
    assert world.group(leader).generation == old, "the group needs its vote while another replica is down"
    world.heal()
    assert world.run(60_000, until=lambda: world.group(leader).generation != old)
    assert_replicas_converge(world)
    assert not world.group(down).row.suspect


async def test_replica_that_installs_a_snapshot_while_sending_one_aborts_the_send_and_stays_healthy() -> None:
    """The data that it was sending is gone from its disk, and the switch is not durable yet."""
    world, _leader, follower, snapshot = lagging(batches=5)
    sent = sender(world, follower).send(GROUP, LogIndex(0))
    assert await anext(sent)
    assert await anext(sent)
    give(world, follower, snapshot[:-1])
    world.nodes[NodeId(follower)].replicas.installer.accept_part(GROUP, snapshot[-1], lambda: None)
    assert world.run(20, lambda: not world.group(follower).status.is_running)
    with pytest.raises(Unavailable):
        await anext(sent)
    assert world.run(100, lambda: world.group(follower).status.is_running)
    assert not world.group(follower).row.suspect
    world.heal()
    assert_replicas_converge(world)


async def test_snapshot_of_a_missing_or_halted_replica_raises_unavailable(
    behind: tuple[World, int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    world, leader, _ = behind
    monkeypatch.setattr(transfer, "CUT_PAUSE_S", 0)
    with pytest.raises(Unavailable):
        await anext(sender(world, leader).send(GroupId(77), LogIndex(0)))
    world.group(leader).halt("a test")
    with pytest.raises(Unavailable):
        await anext(sender(world, leader).send(GROUP, LogIndex(0)))
