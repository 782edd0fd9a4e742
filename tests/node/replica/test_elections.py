"""Elections of many groups on a node: who stands when."""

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
from tests.node.replica.world import GROUP, World

MANY = [GroupId(100 + number) for number in range(4 * PLACES)]


def create(world: World, groups: Iterable[GroupId], members: frozenset[ReplicaId]) -> None:
    """Node 1 is to lead them."""
    for group in groups:
        for node in world.nodes.values():
            if node.replica in members:
                node.replicas.create(group, Membership(members), eager=node.number == 1)


def everyone(world: World) -> frozenset[ReplicaId]:
    return frozenset(node.replica for node in world.nodes.values())


def standing(world: World, number: int) -> int:
    groups = world.nodes[NodeId(number)].replicas.groups.values()
    return sum(group.node.role in (Role.PRE_CANDIDATE, Role.CANDIDATE) for group in groups)


def served(world: World, groups: Iterable[GroupId]) -> bool:
    alive = [node for node in world.nodes.values() if node.up]
    return all(any(node.replicas.groups[group].can_serve() for node in alive) for group in groups)


def killed(world: World, number: int) -> None:
    """The other nodes are notified immediately."""
    dead = world.nodes[NodeId(number)].info
    world.crash(number)
    for other in sorted(world.nodes.keys() - {number}):
        world.nodes[other].replicas.on_peer_lost(dead.node, dead.boot)


def test_not_all_stand_at_once_and_all_are_elected() -> None:
    world, most = World(), 0
    world.run(500)
    create(world, MANY, everyone(world))

    def done() -> bool:
        nonlocal most
        most = max(most, *(standing(world, number) for number in world.nodes))
        return served(world, MANY)

    assert world.run(2_000, done)
    assert most == PLACES
    assert all(world.group(1, group).node.term == 1 for group in MANY)


def test_after_a_death_everybody_asks_in_its_turn() -> None:
    world = World()
    world.run(500)
    create(world, MANY, everyone(world))
    assert world.run(2_000, lambda: served(world, MANY))
    world.run(500)
    killed(world, 1)
    assert world.run(2_000, lambda: served(world, MANY))
    leaders = [number for group in MANY for number in (2, 3) if world.group(number, group).can_serve()]
    assert leaders.count(2) == leaders.count(3), "each has its half"
    assert all(world.group(2, group).node.term == 2 for group in MANY), "nobody took votes from another"


def test_who_cannot_win_takes_nobodys_place() -> None:
    world = World()
    world.run(500)
    me, unknown = world.nodes[NodeId(1)].replica, {ReplicaId(NodeId(n), StoreId(n)) for n in (8, 9)}
    create(world, MANY, frozenset({me, *unknown}))
    world.create_group()
    assert world.run(300, lambda: served(world, [GROUP]))


@pytest.mark.parametrize("seed", range(1, 7))
def test_an_election_is_given_the_time_that_slow_disks_take(seed: int) -> None:
    world = World(seed=seed).create_group()
    first = world.elect()
    world.run(3_000)
    term = world.group(first).node.term
    world.slow_disk = dict.fromkeys(world.nodes, 250)
    killed(world, first)
    assert world.group(world.elect()).node.term == term + 1


@pytest.mark.parametrize("seed", range(1, 7))
def test_after_a_death_a_vote_that_is_split_is_soon_repeated(seed: int) -> None:
    world = World(seed=seed).create_group()
    first = world.elect()
    world.run(1_000)
    killed(world, first)
    for number in sorted(world.nodes.keys() - {first}):  # at the same moment
        world.group(number).node.campaign(world.time.tick())
        world.nodes[NodeId(number)].replicas.touch(GROUP)
    died = world.time.now
    world.elect()
    assert world.time.now - died < world.nodes[NodeId(first)].replicas._settings.raft.election_timeout


@pytest.mark.parametrize("seed", range(1, 7))
def test_who_was_elected_in_a_hurry_once_is_as_patient_as_all_others_later(seed: int) -> None:
    world = World(seed=seed).create_group()
    first = world.elect()
    world.run(500)
    killed(world, first)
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
def test_the_last_words_of_a_leader_do_not_bring_it_back(seed: int) -> None:
    world = World(seed=seed).create_group()
    leader = world.elect()
    world.run(2_000)
    for _ in range(20):
        world.produce(leader, b"x")
        world.run(1)
    died = world.time.now
    killed(world, leader)  # while what it said is still on its way
    world.elect()
    assert world.time.now - died < world.nodes[NodeId(leader)].replicas._settings.raft.election_timeout


def test_who_was_elected_and_deposed_between_two_rounds_tells_everybody_who_waited() -> None:
    world = World(seed=3).create_group()

    def unnoticed() -> list[int]:
        return [n for n in world.nodes if world.group(n).is_leader and not world.nodes[n].replicas.leadership(GROUP)]

    assert world.run(5_000, lambda: bool(unnoticed()))
    (number,) = unnoticed()
    node, group = world.nodes[NodeId(number)], world.group(number)
    told: list[object] = []
    node.replicas.barriers.when_serving(group, told.append)
    group.propose_command(Proposal(commands.VERSION, 0, commands.encode(commands.TickCommand())), told.append)
    other = next(node for node in world.nodes.values() if node.number != number)
    newer = Heartbeat(other.replica, node.replica, Term(group.node.term + 1), LogIndex(0))
    node.replicas.on_frame(other.info, Frame(messages=(GroupMessage(GROUP, newer),)))
    world.run(10)
    assert [type(one) for one in told] == [LeadershipLost, bool]
    assert told[1] is False


def leave_to(world: World, first: int, *others: int) -> None:
    """`first` should lead the new group, and its other replicas know that."""
    for number in others:
        world.nodes[NodeId(number)].replicas.elections.leave_to(GROUP, world.nodes[NodeId(first)].replica)


@pytest.mark.parametrize("seed", range(1, 5))
def test_others_leave_the_first_word_to_the_replica_that_should_lead(seed: int) -> None:
    """It may wait for its place, behind thousands of other groups."""
    world = World(seed=seed)
    members = Membership(everyone(world))
    for number in (2, 3):
        world.nodes[NodeId(number)].replicas.create(GROUP, members, eager=False)
    leave_to(world, 1, 2, 3)
    world.run(2_500)
    assert world.group(2).node.term == world.group(3).node.term == 0
    world.nodes[NodeId(1)].replicas.create(GROUP, members, eager=True)
    assert world.elect() == 1


@pytest.mark.parametrize("is_there", [True, False])
def test_others_do_not_wait_forever_for_the_preferred_leader(is_there: bool) -> None:
    world = World()
    world.run(500)
    for number in (2, 3):
        world.nodes[NodeId(number)].replicas.create(GROUP, Membership(everyone(world)), eager=False)
    leave_to(world, 1, 2, 3)
    if not is_there:
        killed(world, 1)
    began = world.time.now
    assert world.run(20_000, lambda: any(world.group(number).can_serve() for number in (2, 3)))
    assert is_there or world.time.now - began < 2_500


def led_by_node_one() -> World:
    world = World()
    world.run(500)
    create(world, MANY, everyone(world))
    assert world.run(2_000, lambda: served(world, MANY))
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


def test_elections_whose_round_trips_are_slow_but_in_time_do_not_lower_the_limit() -> None:
    world = led_by_node_one()
    world.slow_disk = dict.fromkeys(world.nodes, 300)
    killed(world, 1)
    limits: set[int] = set()

    def done() -> bool:
        limits.add(world.nodes[NodeId(2)].replicas.elections._places)
        return served(world, MANY)

    assert world.run(20_000, done)
    assert limits == {PLACES}


def test_groups_without_a_majority_do_not_all_ask_the_silent_nodes_at_once() -> None:
    world = led_by_node_one()
    world.crash(1)
    world.crash(3)
    world.run(3_000)
    sent = count_messages(world, to=1)
    world.run(5_000)
    assert 0 < len(sent) <= 6 * PLACES


def test_groups_return_to_a_leader_that_is_heard_again_without_asking_for_votes() -> None:
    world = led_by_node_one()
    world.cut |= {(NodeId(1), NodeId(2)), (NodeId(3), NodeId(2)), (NodeId(2), NodeId(1))}
    world.run(3_000)
    assert all(world.group(2, group).node.leader is None for group in MANY)
    world.cut.remove((NodeId(1), NodeId(2)))
    world.run(600)
    assert sum(world.group(2, group).node.leader is None for group in MANY) <= 2 * PLACES


@pytest.mark.parametrize("is_known_dead", [True, False])
def test_nothing_is_retransmitted_to_a_node_that_does_not_read_and_it_catches_up_later(is_known_dead: bool) -> None:
    world = World().create_group()
    leader = world.elect()
    away = min(world.nodes.keys() - {leader})
    killed(world, away) if is_known_dead else world.crash(away)
    world.produce(leader, b"x")
    world.run(2_000)
    sent = count_messages(world, to=away)
    world.run(10_000)
    assert not sent
    world.restart(away)
    world.heal()
    assert world.run(500, lambda: world.group(away).node.commit_index == world.group(leader).node.last_index)
