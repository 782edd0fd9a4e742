"""How a node schedules the elections of its many Raft groups."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from raftmq.common.ids import GroupId, LogIndex, NodeId, ReplicaId, StoreId, Term
from raftmq.core.partition import commands
from raftmq.core.raft.messages import Heartbeat
from raftmq.core.raft.types import Membership, Role
from raftmq.errors import LeadershipLost
from raftmq.node.io_interfaces import Channel, Frame, GroupMessage
from raftmq.node.replica.liveness.leader_tracking import PLACES
from raftmq.node.replica.log import Proposal
from tests.support.replica.world import GROUP, World

MANY = [GroupId(100 + number) for number in range(4 * PLACES)]


def create(world: World, groups: Iterable[GroupId], members: frozenset[ReplicaId]) -> None:
    """Create the groups with node 1 as their preferred leader."""
    for group in groups:
        for node in world.nodes.values():
            if node.replica in members:
                node.replicas.create(group, Membership(members), eager=node.number == 1)


def everyone(world: World) -> frozenset[ReplicaId]:
    return frozenset(node.replica for node in world.nodes.values())


def candidate_count(world: World, number: int) -> int:
    groups = world.nodes[NodeId(number)].replicas.groups.values()
    return sum(group.node.role in (Role.PRE_CANDIDATE, Role.CANDIDATE) for group in groups)


def all_have_leaders(world: World, groups: Iterable[GroupId]) -> bool:
    alive = [node for node in world.nodes.values() if node.up]
    return all(any(node.replicas.groups[group].can_serve() for node in alive) for group in groups)


def kill_and_notify(world: World, number: int) -> None:
    """Crash a node and notify the other nodes immediately."""
    dead = world.nodes[NodeId(number)].info
    world.crash(number)
    for other in sorted(world.nodes.keys() - {number}):
        world.nodes[other].replicas.on_peer_lost(dead.node, dead.boot)


def test_concurrent_elections_are_limited_and_every_group_gets_a_leader() -> None:
    world = World()
    most = 0
    world.run(500)
    create(world, MANY, everyone(world))

    def done() -> bool:
        nonlocal most
        most = max(most, *(candidate_count(world, number) for number in world.nodes))
        return all_have_leaders(world, MANY)

    assert world.run(2_000, done)
    assert most == PLACES
    assert all(world.group(1, group).node.term == 1 for group in MANY)


def test_surviving_nodes_share_a_dead_nodes_raft_leaderships_evenly_without_split_votes() -> None:
    world = World()
    world.run(500)
    create(world, MANY, everyone(world))
    assert world.run(2_000, lambda: all_have_leaders(world, MANY))
    world.run(500)
    kill_and_notify(world, 1)
    assert world.run(2_000, lambda: all_have_leaders(world, MANY))
    leaders = [number for group in MANY for number in (2, 3) if world.group(number, group).can_serve()]
    assert leaders.count(2) == leaders.count(3), "each has its half"
    assert all(world.group(2, group).node.term == 2 for group in MANY), "nobody took votes from another"


def test_unwinnable_elections_do_not_delay_other_groups() -> None:
    world = World()
    world.run(500)
    me = world.nodes[NodeId(1)].replica
    unknown = {ReplicaId(NodeId(n), StoreId(n)) for n in (8, 9)}
    create(world, MANY, frozenset({me, *unknown}))
    world.create_group()
    assert world.run(300, lambda: all_have_leaders(world, [GROUP]))


@pytest.mark.parametrize("seed", range(1, 7))
def test_election_completes_in_one_term_on_slow_disks(seed: int) -> None:
    world = World(seed=seed).create_group()
    first = world.elect()
    world.run(3_000)
    term = world.group(first).node.term
    world.slow_disk = dict.fromkeys(world.nodes, 250)
    kill_and_notify(world, first)
    assert world.group(world.elect()).node.term == term + 1


@pytest.mark.parametrize("seed", range(1, 7))
def test_split_vote_after_a_leader_crash_is_retried_before_the_election_timeout(seed: int) -> None:
    world = World(seed=seed).create_group()
    first = world.elect()
    world.run(1_000)
    kill_and_notify(world, first)
    for number in sorted(world.nodes.keys() - {first}):  # at the same moment
        world.group(number).node.campaign(world.time.tick())
        world.nodes[NodeId(number)].replicas.touch(GROUP)
    died = world.time.now
    world.elect()
    assert world.time.now - died < world.nodes[NodeId(first)].replicas._settings.raft.election_timeout


@pytest.mark.parametrize("seed", range(1, 7))
def test_fast_failover_does_not_shorten_later_election_timeouts(seed: int) -> None:
    world = World(seed=seed).create_group()
    first = world.elect()
    world.run(500)
    kill_and_notify(world, first)
    second = world.elect()
    world.restart(first)
    world.heal()
    world.run(30_000)
    assert world.elect() == second
    world.slow_disk = dict.fromkeys(world.nodes, 250)
    leader = world.group(second).node
    term = leader.term
    leader.transfer_leadership(world.nodes[NodeId(first)].replica, world.time.tick())
    world.nodes[NodeId(second)].replicas.touch(GROUP)
    world.run(8_000)
    assert (world.elect(), world.group(first).node.term) == (first, term + 1)


@pytest.mark.parametrize("seed", range(1, 7))
def test_late_messages_from_a_dead_leader_do_not_delay_failover(seed: int) -> None:
    world = World(seed=seed).create_group()
    leader = world.elect()
    world.run(2_000)
    for _ in range(20):
        world.produce(leader, b"x")
        world.run(1)
    died = world.time.now
    kill_and_notify(world, leader)  # while what it said is still on its way
    world.elect()
    assert world.time.now - died < world.nodes[NodeId(leader)].replicas._settings.raft.election_timeout


def test_leader_deposed_right_after_its_election_fails_pending_proposals_and_read_barriers() -> None:
    world = World(seed=3).create_group()

    def unnoticed() -> list[int]:
        return [n for n in world.nodes if world.group(n).is_leader and not world.nodes[n].replicas.leadership(GROUP)]

    assert world.run(5_000, lambda: bool(unnoticed()))
    (number,) = unnoticed()
    node, group = world.nodes[NodeId(number)], world.group(number)
    outcomes: list[object] = []
    node.replicas.barriers.when_serving(group, outcomes.append)
    group.propose_command(Proposal(commands.VERSION, 0, commands.encode(commands.TickCommand())), outcomes.append)
    other = next(node for node in world.nodes.values() if node.number != number)
    newer = Heartbeat(other.replica, node.replica, Term(group.node.term + 1), LogIndex(0))
    node.replicas.on_frame(other.info, Frame(messages=(GroupMessage(GROUP, newer),)))
    world.run(10)
    assert [type(one) for one in outcomes] == [LeadershipLost, bool]
    assert outcomes[1] is False


def set_preferred_leader(world: World, first: int, *others: int) -> None:
    """Tell the replicas on `others` that `first` is the preferred leader of the new group."""
    for number in others:
        world.nodes[NodeId(number)].replicas.elections.defer_to_preferred(GROUP, world.nodes[NodeId(first)].replica)


@pytest.mark.parametrize("seed", range(1, 5))
def test_replicas_of_a_new_group_let_the_preferred_leader_campaign_first(seed: int) -> None:
    """The preferred leader may be waiting for an election slot behind thousands of other groups."""
    world = World(seed=seed)
    members = Membership(everyone(world))
    for number in (2, 3):
        world.nodes[NodeId(number)].replicas.create(GROUP, members, eager=False)
    set_preferred_leader(world, 1, 2, 3)
    world.run(2_500)
    assert world.group(2).node.term == world.group(3).node.term == 0
    world.nodes[NodeId(1)].replicas.create(GROUP, members, eager=True)
    assert world.elect() == 1


@pytest.mark.parametrize("is_there", [True, False])
def test_replicas_do_not_wait_forever_for_the_preferred_leader(is_there: bool) -> None:
    world = World()
    world.run(500)
    for number in (2, 3):
        world.nodes[NodeId(number)].replicas.create(GROUP, Membership(everyone(world)), eager=False)
    set_preferred_leader(world, 1, 2, 3)
    if not is_there:
        kill_and_notify(world, 1)
    began = world.time.now
    assert world.run(20_000, lambda: any(world.group(number).can_serve() for number in (2, 3)))
    assert is_there or world.time.now - began < 2_500


def led_by_node_one() -> World:
    world = World()
    world.run(500)
    create(world, MANY, everyone(world))
    assert world.run(2_000, lambda: all_have_leaders(world, MANY))
    world.run(500)
    return world


def count_messages(world: World, to: int) -> list[GroupMessage]:
    """Return a list that receives every Raft message that is sent to node `to` from now on."""
    sent: list[GroupMessage] = []
    send = world.send

    def counting(source: NodeId, target: NodeId, channel: Channel, frame: Frame) -> None:
        sent.extend(frame.messages if target == to else ())
        send(source, target, channel, frame)

    world.send = counting  # type: ignore[method-assign]
    return sent


def test_slow_disks_do_not_lower_the_concurrent_election_limit_while_elections_finish_in_time() -> None:
    world = led_by_node_one()
    world.slow_disk = dict.fromkeys(world.nodes, 300)
    kill_and_notify(world, 1)
    limits: set[int] = set()

    def done() -> bool:
        limits.add(world.nodes[NodeId(2)].replicas.elections._slot_limit)
        return all_have_leaders(world, MANY)

    assert world.run(20_000, done)
    assert limits == {PLACES}


def test_groups_without_a_quorum_throttle_their_vote_requests() -> None:
    world = led_by_node_one()
    world.crash(1)
    world.crash(3)
    world.run(3_000)
    sent = count_messages(world, to=1)
    world.run(5_000)
    assert 0 < len(sent) <= 6 * PLACES


def test_followers_rejoin_a_leader_once_its_heartbeats_arrive_again() -> None:
    world = led_by_node_one()
    world.cut |= {(NodeId(1), NodeId(2)), (NodeId(3), NodeId(2)), (NodeId(2), NodeId(1))}
    world.run(3_000)
    assert all(world.group(2, group).node.leader is None for group in MANY)
    world.cut.remove((NodeId(1), NodeId(2)))
    world.run(600)
    assert sum(world.group(2, group).node.leader is None for group in MANY) <= 2 * PLACES


@pytest.mark.parametrize("is_known_dead", [True, False])
def test_leader_does_not_retransmit_to_a_down_follower_until_it_returns(is_known_dead: bool) -> None:
    world = World().create_group()
    leader = world.elect()
    away = min(world.nodes.keys() - {leader})
    kill_and_notify(world, away) if is_known_dead else world.crash(away)
    world.produce(leader, b"x")
    world.run(2_000)
    sent = count_messages(world, to=away)
    world.run(10_000)
    assert not sent
    world.restart(away)
    world.heal()
    assert world.run(500, lambda: world.group(away).node.commit_index == world.group(leader).node.last_index)
