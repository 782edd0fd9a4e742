"""A replica serves its committed log and state to a backup, as long as they are stored and intact."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from raftmq.common.ids import Generation, GroupId, LogIndex, NodeId
from raftmq.errors import DataLoss, NotReady, Overloaded
from raftmq.node.io_interfaces import SnapshotEnd, SnapshotHead
from raftmq.node.replica.snapshots import backup_reader
from raftmq.node.replica.snapshots.backup_reader import AT_ONCE, BackupReader
from raftmq.node.replica.stored_state import StateDigest
from tests.support.replica.snapshot_transfer import Disk
from tests.support.replica.snapshots import assert_replicas_converge
from tests.support.replica.world import GROUP, World

FIRST = LogIndex(1)


@pytest.fixture
def world() -> World:
    world = World().create_group()
    leader = world.elect()
    for _ in range(5):
        answers = world.produce(leader, bytes(100))
        assert world.run(5_000, lambda answers=answers: bool(answers))  # type: ignore[misc]
    assert world.run(5_000, world.equal)
    return world


def copies(world: World, number: int) -> BackupReader:
    return BackupReader(world.nodes[NodeId(number)].replicas, Disk(world, number), 1 << 40)


async def test_backup_reads_the_same_log_and_a_matching_state_snapshot_from_every_replica(world: World) -> None:
    last = world.group(1).machine.applied_index
    logs = []
    for number in (1, 2, 3):
        part = await copies(world, number).entries(GROUP, FIRST, last, 1 << 20)
        logs.append([entry.chain for entry in part.entries.entries])
        state = [copy async for copy in copies(world, number).state(GROUP, last)]
        head, rows, end = state
        assert isinstance(head, SnapshotHead)
        assert isinstance(end, SnapshotEnd)
        assert (head.meta.index, head.chain) == (last, logs[-1][-1])
        digest = StateDigest()
        digest.add(rows.rows)  # type: ignore[union-attr]
        assert digest.value == end.digest  # type: ignore[union-attr]
    assert logs[0] == logs[1] == logs[2]
    assert len(logs[0]) == last


async def test_backup_read_beyond_the_commit_index_raises_not_ready(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_reader, "CUT_PAUSE_S", 0)
    beyond = LogIndex(world.group(1).machine.applied_index + 1)
    with pytest.raises(NotReady):
        await copies(world, 1).entries(GROUP, FIRST, beyond, 1 << 20)
    for group, index in ((GROUP, beyond), (GroupId(77), FIRST)):
        with pytest.raises(NotReady):
            await anext(copies(world, 1).state(group, index))


async def test_damage_found_by_a_backup_read_is_reported_and_repaired(world: World) -> None:
    leader = world.elect()
    group = world.group(leader)
    world.nodes[NodeId(leader)].store.damage(group.generation, LogIndex(3))
    with pytest.raises(DataLoss):
        await copies(world, leader).entries(GROUP, FIRST, group.machine.applied_index, 1 << 20)
    assert world.run(5_000, until=lambda: world.group(leader).generation != group.generation)
    assert_replicas_converge(world)


async def test_log_trimmed_during_a_backup_read_is_not_treated_as_damage(world: World) -> None:
    group = world.group(1)
    tries = list[LogIndex]()

    class Trimmed(Disk):
        async def read_entries(self, generation: Generation, first: LogIndex, last: LogIndex, max_bytes: int) -> Any:
            tries.append(first)
            if len(tries) == 2:
                group.row = replace(group.row, raft_start=LogIndex(first + 1))
            raise DataLoss("it is not there")

    source = BackupReader(world.nodes[NodeId(1)].replicas, Trimmed(world, 1), 1 << 40)
    with pytest.raises(NotReady):
        await source.entries(GROUP, FIRST, group.machine.applied_index, 1 << 20)
    assert len(tries) == 2
    assert not group.status.is_halted


async def test_backup_reads_share_one_rate_limit(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = []
    pause = asyncio.sleep

    async def sleep(seconds: float) -> None:
        slept.append(seconds)
        await pause(0)

    source = BackupReader(world.nodes[NodeId(1)].replicas, Disk(world, 1), 10)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    last = world.group(1).machine.applied_index
    parts = [await source.entries(GROUP, FIRST, last, 1 << 20) for _ in range(2)]
    size = sum(entry.size for entry in parts[0].entries.entries)
    assert max(slept) == pytest.approx(2 * size / 10, rel=0.1), "the second one waits for the first one's time, too"


async def test_node_rejects_backup_snapshot_reads_over_its_concurrency_limit_as_overloaded(world: World) -> None:
    source = copies(world, 1)
    in_flight = [source.state(GROUP, FIRST) for _ in range(AT_ONCE)]
    for parts in in_flight:
        await anext(parts)
    with pytest.raises(Overloaded):
        await anext(source.state(GROUP, FIRST))
    for parts in in_flight:
        await parts.aclose()
    assert await anext(source.state(GROUP, FIRST))
