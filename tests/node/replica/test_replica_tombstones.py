"""A recreated replica keeps the term of the replica that was removed from the same disk."""

from __future__ import annotations

from raftmq.common.ids import GroupId, LogIndex, NodeId, Term
from raftmq.core.raft.messages import RequestVote
from raftmq.core.raft.types import Membership
from tests.support.replica.world import GROUP, World

NOBODY = Membership(frozenset())


def recreate_follower(world: World) -> int:
    """Remove a follower's replica, restart its node, recreate it without a configuration, and return the node."""
    leader = world.elect()
    world.run(1_000)
    follower = next(number for number in world.nodes if number != leader)
    world.nodes[follower].replicas.drop(GROUP)
    world.run(100)
    world.crash(follower)
    world.restart(follower)
    world.nodes[follower].replicas.create(GROUP, NOBODY, eager=False)
    return follower


def test_recreated_replica_starts_in_its_old_term_and_does_not_vote() -> None:
    world = World().create_group()
    term = world.group(world.elect()).node.term
    follower = recreate_follower(world)
    node = world.group(follower).node
    assert node.term == term
    assert node.suspect
    # A member that missed the change of configuration counts it as a voter still, and its log is longer than nothing.
    other = next(each for number, each in world.nodes.items() if number != follower)
    request = RequestVote(other.replica, world.nodes[NodeId(follower)].replica, Term(term + 1), LogIndex(1), Term(1))
    world.group(follower).step(request, world.time.tick())
    assert node.term == term + 1
    world.run(100)
    assert world.group(follower).row.hard_state.vote is None


def test_recreated_replica_counts_toward_the_quorum_after_catching_up() -> None:
    world = World().create_group()
    follower = recreate_follower(world)
    leader = world.elect()
    world.crash(leader)  # the next one does not know what the one before had acknowledged
    world.restart(leader)
    assert world.run(20_000, lambda: bool(world.leaders()) and not world.group(follower).node.suspect)
    leader = world.elect()
    world.crash(next(number for number in world.nodes if number not in (leader, follower)))
    answers = world.produce(leader, b"a", min_in_sync=2)
    assert world.run(5_000, lambda: bool(answers)), "its word makes a majority"


def test_removed_replica_leaves_a_durable_tombstone_only_if_its_raft_group_still_exists() -> None:
    world = World().create_group()
    world.elect()
    first = world.nodes[NodeId(1)].replicas
    second = world.nodes[NodeId(2)].replicas
    first.drop(GROUP, lives_on=False)
    second.drop(GROUP)
    assert (first.tombstones.groups, second.tombstones.groups) == ([], [GROUP])
    world.run(100)
    world.crash(2)
    world.restart(2)
    second = world.nodes[NodeId(2)].replicas
    assert second.tombstones.groups == [GROUP]
    second.tombstones.forget([GROUP, GroupId(99)])
    assert second.tombstones.term(GROUP) is None
