"""Retention on replicas in virtual time: which entries each disk removes and which it keeps."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.common.ids import LogIndex, NodeId, Offset
from raftmq.node.partition.log_maintenance import Retention
from raftmq.node.replica.io_rounds import ReadOrder
from tests.support.replica.trimming import BATCH, TRIM_INTERVAL, check_disk, fill
from tests.support.replica.world import World

pytestmark = pytest.mark.extended


def starts(world: World) -> set[tuple[int, int]]:
    """Return the log start offset and the first stored log index of every running replica."""
    groups = [world.group(n) for n, node in world.nodes.items() if node.up]
    return {(group.machine.log_start_offset, group.row.raft_start) for group in groups}


def test_retention_trims_all_replicas_equally_and_keeps_readable_records(world: World) -> None:
    leader = world.elect()
    world.retain(Retention(size_bytes=10 * BATCH))
    fill(world, leader, 50)
    assert world.run(2 * TRIM_INTERVAL, lambda: starts(world) == {(40, 42)}), starts(world)
    assert world.run(1_000, world.equal)
    for number in (1, 2, 3):
        check_disk(world, number)
    store = world.nodes[NodeId(leader)].store
    group = world.group(leader)
    assert store.read_batches(group.generation, Offset(40), Offset(41), 1)[0].base_offset == 40


def test_idle_partition_expires_all_records_and_then_writes_nothing(world: World) -> None:
    leader = world.elect()
    fill(world, leader, 5)
    world.retain(Retention(age_ms=7_000))
    world.run(6_900)
    assert {start for start, _ in starts(world)} == {0}
    assert world.run(2 * TRIM_INTERVAL, lambda: {start for start, _ in starts(world)} == {5})
    world.run(1_000)
    last = world.group(leader).node.last_index
    world.run(20 * TRIM_INTERVAL)
    assert world.group(leader).node.last_index == last
    fill(world, leader, 1)
    assert world.group(leader).machine.next_offset == 6
    for number in (1, 2, 3):
        check_disk(world, number)


def test_log_is_not_trimmed_without_retention(world: World) -> None:
    leader = world.elect()
    fill(world, leader, 5)
    world.run(10 * TRIM_INTERVAL)
    assert starts(world) == {(0, 1)}


def test_trimmed_log_survives_a_restart(world: World) -> None:
    leader = world.elect()
    world.retain(Retention(size_bytes=5 * BATCH))
    fill(world, leader, 30)
    world.run(2 * TRIM_INTERVAL)
    assert starts(world) == {(25, 27)}
    fill(world, leader, 1)  # trims need no sync of their own; this one takes them along
    world.run(100)
    chain = world.group(leader).end_chain_hash
    for number in (1, 2, 3):
        world.crash(number)
    for number in (1, 2, 3):
        world.restart(number)
        assert world.group(number).row.raft_start == 27
        assert world.group(number).end_chain_hash == chain
        check_disk(world, number)
    leader = world.elect()
    fill(world, leader, 10)
    assert world.run(2 * TRIM_INTERVAL, lambda: {start for start, _ in starts(world)} == {36}), starts(world)
    assert world.run(1_000, world.equal)


def test_expired_entries_stay_on_disk_for_an_offline_follower(world: World) -> None:
    leader = world.elect()
    fill(world, leader, 5)
    world.run(1_000)
    down = next(n for n in (1, 2, 3) if n != leader)
    world.crash(down)
    world.retain(Retention(size_bytes=5 * BATCH))
    fill(world, leader, 30)
    world.run(2 * TRIM_INTERVAL)
    assert {start for start, _ in starts(world)} == {30}
    assert all(raft_start <= 7 for _, raft_start in starts(world)), "it has entries up to 6"
    world.restart(down)
    assert world.run(20_000, world.equal), world.describe()
    fill(world, leader, 5)
    assert world.run(3 * TRIM_INTERVAL, lambda: len(starts(world)) == 1 and max(starts(world))[1] > 30), starts(world)
    for number in (1, 2, 3):
        check_disk(world, number)


def test_follower_with_a_slow_disk_does_not_trim_its_log_past_its_persisted_index() -> None:
    """It may have applied a trim of entries that its disk is still writing."""
    world = World(held_bytes_max=0).create_group()
    leader = world.elect()
    slow = next(n for n in (1, 2, 3) if n != leader)
    fill(world, leader, 3)
    world.run(TRIM_INTERVAL - 200 - world.time.now)
    world.slow_disk[NodeId(slow)] = 300
    world.retain(Retention(size_bytes=1))
    fill(world, leader, 10)
    group = world.group(slow)
    assert world.run(400, lambda: group.machine.raft_start > 10)
    assert group.node.persisted_index < 10
    assert group.row.raft_start <= group.node.persisted_index + 1
    assert world.run(1_000, lambda: group.row.raft_start == group.machine.raft_start)
    check_disk(world, slow)


def test_read_failure_halts_a_replica_only_if_repeated_and_the_entry_was_not_trimmed(world: World) -> None:
    leader = world.elect()
    world.retain(Retention(size_bytes=1))
    fill(world, leader, 20)
    world.run(2 * TRIM_INTERVAL)
    group = world.group(leader)
    replicas = world.nodes[NodeId(leader)].replicas
    assert group.row.raft_start > 10

    def order(first: int) -> ReadOrder:
        return ReadOrder(group.id, group.generation, LogIndex(first), LogIndex(first), 1, None, 0)

    for _ in range(3):
        assert not replicas.read_failed(order(5), "no entry 5")
    assert not group.status.is_halted
    assert not replicas.read_failed(order(group.row.raft_start), "a flipped bit"), "it is tried once more"
    assert replicas.read_failed(order(group.row.raft_start), "damaged")
    assert group.halt_reason == "damaged"


@pytest.mark.parametrize("seed", range(12))
def test_crashes_between_trims_leave_every_disk_consistent(seed: int) -> None:
    world = World(seed=seed).create_group()
    rng = Random(seed)
    leader = world.elect()
    world.retain(Retention(size_bytes=4 * BATCH))
    for _ in range(8):
        fill(world, leader, rng.randint(1, 12))
        world.run(rng.randint(0, 2 * TRIM_INTERVAL))
        victim = rng.choice((1, 2, 3))
        world.crash(victim, keep_unsynced=rng.random() < 0.5)
        world.run(rng.randint(0, 3_000))
        leader = world.elect()
        fill(world, leader, rng.randint(1, 5))
        world.restart(victim)
        check_disk(world, victim)
        leader = world.elect()
    assert world.run(60_000, world.equal), world.describe()
    assert min(start for start, _ in starts(world)) > 0
    for number in (1, 2, 3):
        check_disk(world, number)
