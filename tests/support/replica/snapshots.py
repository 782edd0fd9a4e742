"""Helpers that make a replica need a snapshot, and check its disk afterwards."""

from __future__ import annotations

from raftmq.common.ids import LogIndex, NodeId
from raftmq.node.io_interfaces import SnapshotEntries, SnapshotPart
from raftmq.node.partition.log_maintenance import Retention
from raftmq.node.replica.snapshots.capture import capture_snapshot
from tests.support.replica.trimming import BATCH, TRIM_INTERVAL, WAITED_FOR, check_disk, fill
from tests.support.replica.world import GROUP, World


def left_behind(seed: int = 1, batches: int = 60) -> tuple[World, int, int]:
    """Return a world, its leader, and a node that is down and needs entries that the leader has trimmed."""
    world = World(seed=seed).create_group()
    leader = world.elect()
    fill(world, leader, 5)
    world.run(1_000)
    down = next(n for n in (1, 2, 3) if n != leader)
    world.crash(down)
    world.run(WAITED_FOR)
    world.retain(Retention(size_bytes=20 * BATCH))
    fill(world, leader, batches)
    world.run(2 * TRIM_INTERVAL)
    leader = world.elect()
    assert world.group(leader).row.raft_start > 20
    return world, leader, down


def generations(world: World, number: int) -> set[int]:
    """Return the generations that have a log or state on a node's disk."""
    image = world.nodes[NodeId(number)].store._image
    return {generation for generation, log in image.logs.items() if log.entries} | {
        generation for generation, rows in image.states.items() if rows
    }


def check_replica_disk(world: World, number: int) -> None:
    """Assert that the replica's disk is consistent and holds no orphaned data."""
    check_disk(world, number)
    assert generations(world, number) == {world.group(number).row.generation}
    assert world.group(number).row.installing is None


def assert_replicas_converge(world: World) -> None:
    assert world.run(60_000, world.equal), world.describe()
    world.run(1_000)
    for number in world.nodes:
        check_replica_disk(world, number)


def parts_for(world: World, source: int) -> list[SnapshotPart]:
    group = world.group(source)
    store = world.nodes[NodeId(source)].store
    cut = capture_snapshot(group, LogIndex(0))
    assert cut is not None
    entries = store.read_entries(cut.generation, cut.head.first_index, cut.head.meta.index, 1 << 30)
    return [cut.head, *(SnapshotEntries((entry,)) for entry in entries), *cut.state_parts()]


def give(world: World, target: int, parts: list[SnapshotPart]) -> None:
    """Deliver the parts of a snapshot to `target`, one by one."""
    for part in parts:
        world.nodes[NodeId(target)].replicas.installer.accept_part(GROUP, part, lambda: None)
        world.run(10)


def lagging(batches: int = 0) -> tuple[World, int, int, list[SnapshotPart]]:
    """Return a world, its leader, an isolated follower, and the parts of a snapshot for that follower.

    The follower has `batches` batches, and lags behind a log that is not trimmed.
    """
    world = World().create_group()
    leader = world.elect()
    fill(world, leader, batches)
    world.run(1_000)
    follower = next(n for n in (1, 2, 3) if n != leader)
    world.cut_off(follower)
    fill(world, leader, 10)
    return world, leader, follower, parts_for(world, leader)
