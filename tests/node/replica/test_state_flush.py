"""When a partition's derived state is written, which bounds what a restart replays."""

from __future__ import annotations

import pytest

from raftmq.common.ids import NodeId
from raftmq.node.replica.log_summary import SUMMARY_EVERY_ENTRIES
from raftmq.node.replica.replica import FLUSH_BYTES
from tests.support.replica.world import GROUP, World

CHECK_MS = 500
DELAY_MAX_MS = 10_000


@pytest.fixture
def world() -> World:
    world = World(nodes=1).create_group()
    world.elect()
    return world


def produce(world: World, count: int, size: int = 1) -> None:
    for _ in range(count):
        answers = world.produce(1, b"x" * size, min_in_sync=1)
        assert world.run(100, answers.__len__)


def unflushed(world: World) -> int:
    """Return the number of applied entries after the commit index that the last flush has stored."""
    (row,) = world.nodes[NodeId(1)].store.replicas()
    return world.group(1).machine.applied_index - row.commit_index


def test_state_machine_of_a_low_traffic_partition_is_flushed_only_after_the_maximum_delay(world: World) -> None:
    produce(world, 1)
    world.run(DELAY_MAX_MS - 3 * CHECK_MS)
    produce(world, 1)
    assert unflushed(world) >= 2
    world.run(3 * CHECK_MS)
    assert unflushed(world) == 0


@pytest.mark.parametrize(("count", "size"), [(SUMMARY_EVERY_ENTRIES, 1), (4, FLUSH_BYTES // 4)])
def test_state_machine_is_flushed_early_once_many_entries_or_bytes_are_unflushed(
    world: World, count: int, size: int
) -> None:
    produce(world, count, size)
    world.run(CHECK_MS + 10)
    assert unflushed(world) < count // 2


def test_replica_restarts_with_its_state_machine_current_after_a_shutdown_flush(world: World) -> None:
    produce(world, 1)
    world.run(CHECK_MS + 10)
    world.nodes[NodeId(1)].replicas.flush_state()
    world.run(10)
    world.crash(1)
    world.restart(1)
    assert world.group(1).machine.next_offset == 1


def test_periodic_state_flush_does_not_write_a_deleted_replica_back_to_the_store(world: World) -> None:
    produce(world, 1)
    world.run(CHECK_MS + 10)
    world.nodes[NodeId(1)].replicas.drop(GROUP)
    world.run(DELAY_MAX_MS)
    assert not world.nodes[NodeId(1)].store.replicas()
