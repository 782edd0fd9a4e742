"""Idle Raft groups cost no CPU time, yet their timeouts behave as if they were ticked continuously."""

from __future__ import annotations

from collections import Counter

import pytest

from raftmq.common.ids import GroupId, NodeId, Term, Tick
from raftmq.core.raft.node import RaftNode
from raftmq.core.raft.types import Membership
from raftmq.node.replica.replica import Replica
from tests.support.replica.world import GROUP, World

pytestmark = pytest.mark.extended

TIMEOUT = 1000
"""The election timeout of the world."""
LONG = 60_000


def elect_and_idle(world: World) -> int:
    """Elect a leader, let the group idle for a long time, and return the leader."""
    leader = world.elect()
    world.run(LONG)
    assert world.leaders() == [leader]
    return leader


def others(world: World, number: int) -> list[int]:
    return [node for node in world.nodes if node != number]


def isolate(world: World, number: int) -> None:
    world.cut |= {(a, b) for a in world.nodes for b in world.nodes if a != b and number in (a, b)}


def terms(world: World) -> set[Term]:
    return {world.group(number).node.term for number in world.nodes}


def count_ticks_and_rounds(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the ticks and rounds of all groups from now on."""
    looks: Counter[str] = Counter()

    def counting(name: str, method: object) -> object:
        def call(*args: object) -> object:
            looks[name] += 1
            return method(*args)  # type: ignore[operator]

        return call

    monkeypatch.setattr(RaftNode, "tick", counting("tick", RaftNode.tick))
    monkeypatch.setattr(Replica, "advance", counting("round", Replica.advance))
    return looks


def test_idle_raft_groups_are_not_ticked(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(2, 6):
        everyone = Membership(frozenset(node.replica for node in world.nodes.values()))
        for node in world.nodes.values():
            node.replicas.create(GroupId(number), everyone, eager=node.number == 1)
    elect_and_idle(world)
    looks = count_ticks_and_rounds(monkeypatch)
    world.run(20 * TIMEOUT)
    assert not looks
    leader = world.elect()
    answers = world.produce(leader, b"a")
    assert world.run(1_000, lambda: bool(answers))
    assert looks, "what is counted here would have been seen"


def test_leader_probes_an_offline_replica_only_once_per_election_timeout(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    down = elect_and_idle(world)
    world.crash(down)
    leader = world.elect()
    world.run(LONG)
    assert world.leaders() == [leader]
    assert not world.leadership(leader).in_sync.members(world.time.tick()).count(world.nodes[NodeId(down)].replica)
    looks = count_ticks_and_rounds(monkeypatch)
    world.run(20 * TIMEOUT)
    assert looks["tick"] <= 50, "for the probe, and for the other follower"
    assert looks["round"] <= 25
    world.restart(down)
    assert world.run(5_000, world.equal), "it is probed at once when it is back"


def test_idle_followers_replace_a_silent_leader_after_the_election_timeout(world: World) -> None:
    leader = elect_and_idle(world)
    before = terms(world)
    isolate(world, leader)
    rest = others(world, leader)
    assert not world.run(TIMEOUT - 100, lambda: any(world.group(n).node.term not in before for n in rest))
    assert world.run(2 * TIMEOUT, lambda: any(world.group(n).is_leader for n in rest))


def test_isolated_idle_leader_steps_down_after_the_election_timeout(world: World) -> None:
    leader = elect_and_idle(world)
    isolate(world, leader)
    assert not world.run(TIMEOUT - 250, lambda: not world.group(leader).is_leader)
    assert world.run(400, lambda: not world.group(leader).is_leader)


def test_idle_leader_steps_down_only_after_losing_both_followers(world: World) -> None:
    leader = elect_and_idle(world)
    gone, left = others(world, leader)
    isolate(world, gone)
    world.run(LONG)
    assert world.group(leader).is_leader
    isolate(world, left)
    assert not world.run(TIMEOUT - 250, lambda: not world.group(leader).is_leader)
    assert world.run(400, lambda: not world.group(leader).is_leader)


def test_restart_of_an_idle_leader_triggers_an_election_after_the_timeout(world: World) -> None:
    """Heartbeats of the new process do not count for the group, but those of the old process still do."""
    leader = elect_and_idle(world)
    before = terms(world)
    world.crash(leader)
    world.restart(leader)
    assert not world.run(TIMEOUT - 150, lambda: terms(world) != before)
    assert world.run(3 * TIMEOUT, lambda: bool(world.leaders()))


def test_idle_leader_steps_down_when_its_only_reachable_follower_deletes_its_replica(world: World) -> None:
    """The follower's node reports this only in its heartbeat responses. It is still alive, so no other node is
    notified."""
    leader = elect_and_idle(world)
    gone, left = others(world, leader)
    isolate(world, gone)
    world.run(LONG)
    world.nodes[NodeId(left)].replicas.drop(GROUP)
    assert not world.run(TIMEOUT - 250, lambda: not world.group(leader).is_leader)
    assert world.run(400, lambda: not world.group(leader).is_leader)


def test_idle_followers_hold_an_election_when_the_leader_drops_its_replica(world: World) -> None:
    """The leader's node only omits the group from its heartbeats."""
    leader = elect_and_idle(world)
    world.nodes[NodeId(leader)].replicas.drop(GROUP)
    rest = [world.group(number) for number in others(world, leader)]
    assert not world.run(TIMEOUT - 150, lambda: any(group.node.term != rest[0].node.term for group in rest))
    assert world.run(2 * TIMEOUT, lambda: any(group.is_leader for group in rest))


def test_idle_leader_steps_down_when_its_followers_leave_the_cluster(world: World) -> None:
    leader = elect_and_idle(world)
    world.nodes[NodeId(leader)].replicas.set_nodes([NodeId(leader)])
    assert not world.run(TIMEOUT - 250, lambda: not world.group(leader).is_leader)
    assert world.run(400, lambda: not world.group(leader).is_leader)


def test_election_timer_counts_from_the_last_leader_contact_after_a_term_change(world: World) -> None:
    """One failed candidate must not make all other replicas campaign at once."""
    leader = elect_and_idle(world)
    follower = world.group(others(world, leader)[0])
    now = world.time.tick()
    follower.node._core.advance_clock(now)
    follower.node._core.set_term(Term(follower.node.term + 1))
    deadline = follower.node.deadline()
    assert deadline is not None
    assert deadline > Tick(now + TIMEOUT - 200)
