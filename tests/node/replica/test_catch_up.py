"""A replica that is far behind catches up in steps, so that its node keeps answering heartbeats and clients."""

from __future__ import annotations

from itertools import pairwise

from raftmq.core.raft.config import RaftConfig
from raftmq.node.replica.io_rounds import APPLY_PER_REPLICA, APPLY_PER_ROUND, RoundOutput
from tests.support.replica.world import World

BACKLOG = 5_000


def catch_up():
    """Let node 3 miss many small entries. Return its last and applied index after each event of its recovery."""
    world = World(tail_bytes=1 << 26).create_group()
    assert world.elect() == 1
    world.cut_off(3)
    for _ in range(BACKLOG // 100):
        for _ in range(100):
            world.produce(1, b"x", timeout=60_000)
        world.run(50)
    follower = world.group(3)
    progress = []

    def has_caught_up():
        progress.append((follower.node.last_index, follower.machine.applied_index))
        return world.equal()

    world.heal()
    assert world.run(20_000, has_caught_up), world.describe()
    assert follower.machine.next_offset == BACKLOG
    return zip(*progress, strict=True)


def largest_step(indexes):
    return max(after - before for before, after in pairwise(indexes))


def test_lagging_follower_receives_and_applies_entries_in_bounded_steps():
    received, applied = catch_up()
    window = RaftConfig().max_inflight_entries
    assert largest_step(received) <= window
    assert largest_step(applied) <= APPLY_PER_ROUND + APPLY_PER_REPLICA
    assert max(last - done for last, done in zip(received, applied, strict=True)) <= 2 * window


def test_lagging_follower_keeps_applying_raft_entries_after_the_nodes_shared_work_budget_runs_out(monkeypatch):
    monkeypatch.setattr(RoundOutput, "_applies_left", 0)
    _, applied = catch_up()
    assert largest_step(applied) == APPLY_PER_REPLICA


def test_replicas_of_a_node_share_one_limit_on_raft_entries_applied_per_loop_iteration():
    outbox = RoundOutput(1)
    allowed = [outbox.reserve_applies(backlog) for backlog in (APPLY_PER_ROUND - 100, BACKLOG, BACKLOG)]
    assert allowed == [APPLY_PER_ROUND - 100, 100, APPLY_PER_REPLICA]
    assert RoundOutput(2).reserve_applies(BACKLOG) == APPLY_PER_ROUND
