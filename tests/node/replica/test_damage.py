"""Damage that cannot be located: with the leader's consent, a replica starts over and gets everything again."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.common.ids import Generation, LogIndex, NodeId
from raftmq.core.raft.types import Membership
from raftmq.errors import NotLeader, PreconditionFailed, RaftmqError
from raftmq.node.replica.repair.rebuilder import NEEDS_MOVE
from tests.node.controller.nodes import formed
from tests.node.replica.world import World
from tests.support.replica.damage import COUNT, filled, stored, whole_again
from tests.support.replica.host import GROUP, Partition


def damage(world: World, number: int, index: int = 5) -> Generation:
    generation = world.group(number).generation
    world.nodes[NodeId(number)].store.damage(generation, LogIndex(index))
    return generation


def held(world: World, number: int, generation: Generation) -> int:
    """Entries of a generation on a node's disk."""
    logs = world.nodes[NodeId(number)].store._image.logs
    return len(logs[generation].entries) if generation in logs else 0


def started_over(world: World, number: int, old: Generation) -> None:
    assert world.run(30_000, until=lambda: world.group(number).generation != old), world.describe()


# -- at the start ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(1, 5))
def test_a_replica_found_damaged_at_the_start_gets_everything_again(seed: int) -> None:
    world, leader = filled(seed=seed)
    follower = next(n for n in world.nodes if n != leader)
    world.crash(follower)
    old = damage(world, follower)
    term = stored_term(world, follower)
    world.restart(follower)
    assert world.group(follower).is_damaged
    started_over(world, follower, old)
    group = world.group(follower)
    assert (group.halted, group.node.last_index, group.row.suspect, group.row.damaged) == (None, 0, True, old)
    assert group.row.hard_state.term > term
    assert group.generation != old
    assert world.run(30_000, until=lambda: whole_again(world, follower)), world.describe()
    assert held(world, follower, old) == 0


def stored_term(world: World, number: int) -> int:
    return world.group(number).row.hard_state.term


def test_what_is_left_stays_until_all_that_was_committed_is_there_again() -> None:
    world, leader = filled()
    follower = next(n for n in world.nodes if n != leader)
    world.crash(follower)
    old = damage(world, follower)
    world.restart(follower)
    started_over(world, follower, old)
    world.cut_off(follower)
    world.run(10_000)
    assert held(world, follower, old) > COUNT
    assert stored(world, follower).damaged == old
    assert not world.group(follower).node.leader
    world.heal()
    assert world.run(30_000, until=lambda: world.group(follower).row.damaged is None), world.describe()
    assert not world.group(follower).node.suspect
    assert world.run(30_000, until=lambda: whole_again(world, follower)), world.describe()
    assert held(world, follower, old) == 0


def test_a_change_of_configuration_that_was_not_committed_is_not_believed() -> None:
    """Nobody else may ever have had it, and no entry of the log would correct it."""
    world, old = filled(nodes=4)
    before = world.group(old).node.membership
    world.cut_off(old)
    world.group(old).node.change_membership(Membership(before.voters - {max(before.voters)}))
    world.nodes[NodeId(old)].replicas.touch(world.group(old).id)
    world.run(100)
    assert stored(world, old).memberships[-1][1] != before
    assert world.run(10_000, until=lambda: any(number != old for number in world.leaders()))
    damage(world, old)
    world.crash(old)
    world.restart(old)
    world.heal()
    assert world.run(30_000, until=lambda: whole_again(world, old)), world.describe()
    assert world.group(old).node.membership == before


def test_a_process_that_dies_meanwhile_goes_on_where_it_was() -> None:
    world, leader = filled()
    follower = next(n for n in world.nodes if n != leader)
    world.crash(follower)
    old = damage(world, follower)
    world.restart(follower)
    started_over(world, follower, old)
    world.cut_off(follower)
    world.run(1_000)
    new = stored(world, follower).generation
    world.crash(follower)
    world.restart(follower)
    assert (world.group(follower).generation, stored(world, follower).damaged) == (new, old)
    world.heal()
    assert world.run(30_000, until=lambda: whole_again(world, follower)), world.describe()


def test_damage_on_a_majority_leaves_the_group_without_a_leader_and_all_that_is_left_in_place() -> None:
    world, _ = filled()
    olds = {}
    for number in (1, 2):
        world.crash(number)
        olds[number] = damage(world, number)
    for number in (1, 2):
        world.restart(number)
    world.run(20_000)
    assert world.leaders() == []
    for number, old in olds.items():
        assert held(world, number, old) > COUNT
        assert (stored(world, number).generation, stored(world, number).damaged) == (old, None)


def test_the_only_replica_of_a_group_halts_and_keeps_what_it_has() -> None:
    world, _ = filled(nodes=1)
    world.crash(1)
    old = damage(world, 1)
    world.restart(1)
    assert "damaged" in str(world.group(1).halted)
    world.run(5_000)
    assert world.leaders() == []
    assert (stored(world, 1).generation, stored(world, 1).suspect) == (old, False)
    assert held(world, 1, old) > COUNT


# -- while it runs -----------------------------------------------------------------------------------------------------


def test_a_replica_that_is_damaged_again_in_the_same_process_halts() -> None:
    world, leader = filled()
    follower = next(n for n in world.nodes if n != leader)
    first = world.group(follower)
    world.nodes[NodeId(follower)].replicas.damage_found(first, "unreadable")
    assert world.run(1_000, until=lambda: world.group(follower) is not first)
    assert world.run(30_000, until=lambda: whole_again(world, follower)), world.describe()
    second = world.group(follower)
    second.halt("unreadable again", is_damaged=True)
    world.nodes[NodeId(follower)].replicas.touch(second.id)
    world.run(5_000)
    assert world.group(follower) is second
    assert second.halted == "unreadable again"


def test_poison_is_no_damage() -> None:
    """It would be found on every replica alike: starting over would help nobody."""
    world, leader = filled()
    group = world.group(leader)
    group.halt("an entry that nobody understands")
    world.nodes[NodeId(leader)].replicas.touch(group.id)
    world.run(3_000)
    assert world.group(leader) is group


@pytest.fixture
def partition() -> Iterator[Partition]:
    with formed(Partition()) as cluster:
        cluster.create_topic("orders")
        yield cluster


def test_a_reader_that_meets_damage_retries_and_is_served_elsewhere(partition: Partition) -> None:
    lead = partition.lead
    for number in range(3):
        partition.produce(lead, b"%d" % number)
    partition.pass_time(1)
    group = partition.group(lead, GROUP)
    group.trim_tail(0)
    assert group.tail.first_index > 3
    partition.nodes[lead].store.damage(group.generation, LogIndex(3))
    with pytest.raises(RaftmqError, check=lambda error: error.retriable):
        partition.fetch(lead, 1)
    partition.until(lambda: partition.group(lead, GROUP).generation != group.generation)
    partition.until(lambda: partition.lead != lead, seconds=60)
    assert [b.base_offset for b in partition.fetch(partition.lead, 0).batches] == [0, 1, 2]
    partition.until(lambda: partition.group(lead, GROUP).row.damaged is None)
    assert partition.node_core(lead).elections.started_over == 1


def test_a_leader_that_cannot_read_what_a_follower_needs_lets_the_intact_replica_lead(partition):
    lead = partition.lead
    behind, _ = partition.others(lead)
    partition.stop(behind)
    for number in range(4):
        partition.produce(lead, b"%d" % number)
    partition.pass_time(1)
    group = partition.group(lead, GROUP)
    group.trim_tail(0)
    partition.nodes[lead].store.damage(group.generation, LogIndex(3))
    partition.nodes[behind].boot()
    partition.until(lambda: partition.group(lead, GROUP).generation != group.generation)
    assert partition.group(behind, GROUP).end_offset == 4, "it had caught up before the rebuild began"
    partition.until(lambda: partition.group(lead, GROUP).machine.next_offset == 4)


def report(partition, number):
    replica = partition.group(number, GROUP)
    partition.process(number).post(partition.node_core(number).replicas.damage_found, replica, "unreadable")
    return replica


def test_a_rebuild_waits_until_the_other_replicas_are_a_majority(partition):
    lead = partition.lead
    damaged, down = partition.others(lead)
    partition.stop(down)
    partition.produce(lead, b"while one is down")
    replica = report(partition, damaged)
    partition.pass_time(5)
    partition.produce(lead, b"the group still has its quorum")
    assert partition.group(damaged, GROUP) is replica
    assert GROUP in partition.node_core(damaged).repairer.obstacles
    partition.nodes[down].boot()
    partition.until(lambda: partition.group(damaged, GROUP) is not replica)


def test_one_of_two_replicas_keeps_its_data_until_an_operator_has_moved_it():
    with formed(Partition()) as cluster:
        cluster.create_topic("orders", replicas=2)
        lead = cluster.lead
        damaged, free = sorted(cluster.others(lead), key=lambda n: GROUP not in cluster.node_core(n).replicas.groups)
        cluster.produce(lead, b"before")
        replica = report(cluster, damaged)
        cluster.pass_time(5)
        cluster.produce(lead, b"meanwhile")
        assert cluster.group(damaged, GROUP) is replica
        assert cluster.node_core(damaged).repairer.obstacles == {GROUP: NEEDS_MOVE}

        controller = cluster.leader()
        cluster.do(controller, cluster.node_core(controller).operations.move_replica("orders", 0, damaged, free, 5_000))
        cluster.until(lambda: GROUP not in cluster.node_core(damaged).replicas.groups)
        cluster.until(lambda: not cluster.node_core(damaged).repairer.obstacles)
        cluster.until(lambda: cluster.group(free, GROUP).machine.next_offset == 2)


def test_two_replicas_that_find_damage_together_start_over_one_after_the_other(partition):
    partition.produce(partition.lead, b"order")
    both = {number: report(partition, number) for number in partition.others(partition.lead)}

    def are_rebuilt():
        now = [partition.group(number, GROUP) for number in both]
        assert sum(replica.row.suspect for replica in now) < 2
        return not any(replica.row.suspect or replica in both.values() for replica in now)

    partition.until(are_rebuilt)


def consent(world, leader, number, term=0):
    return world.nodes[leader].replicas.rebuilder.consent(GROUP, world.group(number).me, term, world.time.tick())


def start_over(world, number, given, spare_bytes=1 << 40):
    world.nodes[number].replicas.rebuilder.start_over(world.group(number), "damaged", given, spare_bytes)


def test_a_leader_counts_the_consents_of_its_term():
    world, leader = filled()
    first, second = (number for number in world.nodes if number != leader)
    assert consent(world, leader, first) == consent(world, leader, first)
    with pytest.raises(PreconditionFailed):
        consent(world, leader, second)


def test_a_damaged_leader_gives_no_consent():
    world, leader = filled()
    world.nodes[leader].replicas.damage_found(world.group(leader), "unreadable")
    with pytest.raises(PreconditionFailed):
        consent(world, leader, leader % 3 + 1)


def test_a_consent_of_an_earlier_term_is_ignored():
    world, leader = filled()
    follower = leader % 3 + 1
    given = consent(world, leader, follower)
    world.crash(leader)
    assert world.run(10_000, until=lambda: world.group(follower).node.term > given.term)
    with pytest.raises(PreconditionFailed):
        start_over(world, follower, given)


def test_a_replica_with_a_later_term_gets_the_consent_of_a_new_leader():
    world, leader = filled()
    follower, term = leader % 3 + 1, world.group(leader).node.term + 5
    with pytest.raises(NotLeader):
        consent(world, leader, follower, term)
    assert world.run(10_000, until=lambda: any(world.group(number).can_serve() for number in world.nodes))
    world.run(1_000)
    leader = next(number for number in world.nodes if world.group(number).can_serve())
    assert consent(world, leader, leader % 3 + 1, term).term > term


def test_a_replica_keeps_its_data_if_there_is_no_room_for_a_second_copy():
    world, leader = filled()
    follower = leader % 3 + 1
    given, replica = consent(world, leader, follower), world.group(follower)
    with pytest.raises(PreconditionFailed):
        start_over(world, follower, given, given.stored_bytes - 1)
    assert world.group(follower) is replica
    start_over(world, follower, given, given.stored_bytes)
    assert world.group(follower).row.damaged == replica.generation
