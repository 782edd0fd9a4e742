"""Log compaction on replicas in virtual time: what each disk holds after crashes and network faults."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.common.ids import LogIndex, NodeId
from raftmq.node.io_interfaces import SnapshotEnd, SnapshotEntries, SnapshotPart, SnapshotState
from raftmq.node.partition.compaction import policy, segment
from raftmq.node.partition.compaction.policy import CompactionSettings
from raftmq.node.partition.compaction.segment import make_slice
from raftmq.node.partition.compaction.steps import begin_step
from raftmq.node.replica.snapshots.installer import SnapshotFetch
from tests.support.replica.folding import Table, fill, settled
from tests.support.replica.trimming import TRIM_INTERVAL, WAITED_FOR
from tests.support.replica.world import GROUP, World

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def _eager(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compact even a small backlog, and use small slices."""
    monkeypatch.setattr(policy, "LITTLE_MS", 0)
    monkeypatch.setattr(segment, "CHANGES_MAX", 7)
    monkeypatch.setattr(segment, "SLICE_BYTES", 5_000)


def test_all_replicas_compact_to_the_same_latest_record_per_key(world: World) -> None:
    leader = world.elect()
    table = Table(world)
    world.compact(CompactionSettings(delete_retention_ms=60_000))
    fill(table, leader, Random(1), 60)
    world.run(2 * TRIM_INTERVAL)
    assert world.run(20_000, lambda: settled(world))
    rows = {table.check(number) for number in world.nodes}
    (row,) = rows
    assert row is not None
    end = world.group(leader).machine.next_offset
    assert row.before == end
    assert row.records <= 21
    assert row.deletions_before == 0
    world.run(60_000 + 2 * TRIM_INTERVAL)
    assert settled(world)
    (row,) = {table.check(number) for number in world.nodes}
    assert row is not None
    assert row.deletions_before == end, "deletions go although nothing new was written"
    assert all(value for _, value in table.read(leader).values())


def test_compaction_result_is_still_applied_if_records_were_appended_meanwhile(world: World) -> None:
    """A partition takes records all the time, so each round would otherwise discard the slice that is being built."""
    leader = world.elect()
    table = Table(world)
    world.compact(CompactionSettings())
    fill(table, leader, Random(1), 30)
    assert world.run(4 * TRIM_INTERVAL, lambda: world.group(leader).compaction_state.is_due(world.group(leader)))
    group = world.group(leader)
    store = world.nodes[NodeId(leader)].store
    while (order := begin_step(group)) is None:
        world.run(1)
    made = make_slice(store, order)
    table.put(leader, (b"1", b"another"))
    assert group.compaction_state.offer(made)
    before = group.compaction_state.segment
    table.put(leader, (b"2", b"another"))
    assert group.compaction_state.segment != before


def test_offline_follower_receives_the_compacted_segment_by_snapshot() -> None:
    world = World(held_bytes_max=0).create_group()
    leader = world.elect()
    table = Table(world)
    fill(table, leader, Random(2), 5)
    down = next(number for number in world.nodes if number != leader)
    world.run(1_000)
    world.crash(down)
    world.run(WAITED_FOR)
    world.compact(CompactionSettings())
    fill(table, leader, Random(3), 60, keys=100)
    world.run(2 * TRIM_INTERVAL)
    assert world.group(leader).row.raft_start > 50
    world.restart(down)
    assert world.run(60_000, lambda: settled(world)), world.describe()
    assert [order.from_index for order in world.fetches] == [0]
    rows = {table.check(number) for number in world.nodes}
    assert len(rows) == 1
    assert rows != {None}


def test_resumed_snapshot_transfer_converges_if_the_sender_compacted_away_an_aborted_transaction() -> None:
    """The state is sent last, by a replica that may meanwhile have compacted and forgotten earlier aborted
    transactions."""
    world = World(held_bytes_max=0).create_group()
    leader = NodeId(world.elect())
    table = Table(world)
    down = next(number for number in world.nodes if number != leader)
    fill(table, leader, Random(2), 5)
    world.run(1_000)
    world.cut_off(down)
    world.compact(CompactionSettings())
    fill(table, leader, Random(3), 30)
    world.run(WAITED_FOR + 2 * TRIM_INTERVAL)
    begins = world.group(leader).row.raft_start
    assert begins > 20
    world.compact(CompactionSettings(min_lag_ms=10**9))
    table.transact((b"1", b"aborted"), commit=False)
    fill(table, leader, Random(4), 9)
    world.run(4 * TRIM_INTERVAL)
    fill(table, leader, Random(5), 1)

    def parts(first: int) -> list[SnapshotPart]:
        return list(world._parts(world.nodes[leader], SnapshotFetch(GROUP, leader, LogIndex(first))))

    installer = world.nodes[down].replicas.installer
    received = [part for part in parts(0) if not isinstance(part, SnapshotState | SnapshotEnd)]
    for part in received:
        assert not installer.accept_part(GROUP, part, lambda: None)
        world.run(5)
    last = received[-1]
    assert isinstance(last, SnapshotEntries)
    world.compact(CompactionSettings(min_lag_ms=4 * TRIM_INTERVAL))  # all but the last batch
    world.run(2 * TRIM_INTERVAL)
    assert begins < world.group(leader).row.raft_start <= last.entries[-1].index
    assert not list(world.group(leader).machine.transactions)  # type: ignore[union-attr]
    for part in parts(last.entries[-1].index + 1):
        if installer.accept_part(GROUP, part, lambda: None):
            break
        world.run(5)
    world.heal()
    assert world.run(60_000, lambda: settled(world)), world.describe()
    assert len({table.check(number) for number in world.nodes}) == 1


@pytest.mark.parametrize("seed", range(6))
def test_compacted_segments_stay_correct_under_random_crashes_and_link_failures(seed: int) -> None:
    """Processes die in the middle of slices and of snapshots, leaders change, links break."""
    rng = Random(seed)
    world = World(seed=seed, held_bytes_max=rng.choice((0, 1 << 30))).create_group()
    world.compact(
        CompactionSettings(delete_retention_ms=rng.choice((0, 20_000)), min_dirty_percent=rng.choice((0, 50)))
    )
    world.part_bytes = 300
    world.fold_delay = 300
    for node in world.nodes.values():
        node.maintenance.tune(trim_interval=500, waited_for=3_000)
    leader = world.elect()
    table = Table(world)
    for _ in range(12):
        fill(table, leader, rng, rng.randint(1, 12))
        world.run(rng.randint(0, 3_000))
        victim = rng.choice(list(world.nodes))
        if rng.random() < 0.6:
            world.crash(victim, keep_unsynced=True)
            world.run(rng.randint(0, 6_000))
            leader = world.elect()
            fill(table, leader, rng, rng.randint(0, 12))
            world.run(rng.randint(0, 6_000))
            world.restart(victim)
            world.nodes[victim].maintenance.tune(trim_interval=500, waited_for=3_000)
        else:
            world.cut_off(victim)
            world.run(rng.randint(0, 6_000))
            world.heal()
        world.run(rng.randint(0, 2_000))
        leader = world.elect()
        for number in world.nodes:
            if world.group(number).machine.next_offset == world.group(leader).machine.next_offset:
                table.check(number)
    assert world.run(60_000, lambda: settled(world)), world.describe()
    assert len({table.check(number) for number in world.nodes}) == 1
    assert world.slices > 20
