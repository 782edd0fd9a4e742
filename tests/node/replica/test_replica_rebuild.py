"""A replica whose damage cannot be located is rebuilt from scratch, with the leader's consent."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.common.ids import Generation, LogIndex, NodeId
from raftmq.core.raft.types import Membership
from raftmq.errors import NotLeader, PreconditionFailed, RaftmqError
from raftmq.node.replica.repair.rebuilder import NEEDS_MOVE
from raftmq.node.replica.status import ReplicaStatus
from tests.node.controller.nodes import formed
from tests.support.replica.damage import COUNT, filled, is_repaired, stored
from tests.support.replica.host import GROUP, Partition
from tests.support.replica.world import World


def damage(world: World, number: int, index: int = 5) -> Generation:
    generation = world.group(number).generation
    world.nodes[NodeId(number)].store.damage(generation, LogIndex(index))
    return generation


def stored_entry_count(world: World, number: int, generation: Generation) -> int:
    """Return the number of entries of a generation on a node's disk."""
    logs = world.nodes[NodeId(number)].store._image.logs
    return len(logs[generation].entries) if generation in logs else 0


def wait_for_rebuild_start(world: World, number: int, old: Generation) -> None:
    assert world.run(30_000, until=lambda: world.group(number).generation != old), world.describe()


# -- at the start ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(1, 5))
def test_replica_found_damaged_at_startup_is_rebuilt(seed: int) -> None:
    world, leader = filled(seed=seed)
    follower = next(n for n in world.nodes if n != leader)
    world.crash(follower)
    old = damage(world, follower)
    term = stored_term(world, follower)
    world.restart(follower)
    assert world.group(follower).status is ReplicaStatus.DAMAGED
    wait_for_rebuild_start(world, follower, old)
    group = world.group(follower)
    assert (group.status, group.node.last_index, group.row.suspect, group.row.damaged) == (
        ReplicaStatus.RUNNING,
        0,
        True,
        old,
    )
    assert group.row.hard_state.term > term
    assert group.generation != old
    assert world.run(30_000, until=lambda: is_repaired(world, follower)), world.describe()
    assert stored_entry_count(world, follower, old) == 0


def stored_term(world: World, number: int) -> int:
    return world.group(number).row.hard_state.term


def test_rebuild_keeps_the_damaged_data_until_the_replica_has_caught_up() -> None:
    world, leader = filled()
    follower = next(n for n in world.nodes if n != leader)
    world.crash(follower)
    old = damage(world, follower)
    world.restart(follower)
    wait_for_rebuild_start(world, follower, old)
    world.cut_off(follower)
    world.run(10_000)
    assert stored_entry_count(world, follower, old) > COUNT
    assert stored(world, follower).damaged == old
    assert not world.group(follower).node.leader
    world.heal()
    assert world.run(30_000, until=lambda: world.group(follower).row.damaged is None), world.describe()
    assert not world.group(follower).node.suspect
    assert world.run(30_000, until=lambda: is_repaired(world, follower)), world.describe()
    assert stored_entry_count(world, follower, old) == 0


def test_rebuilt_replica_discards_an_uncommitted_membership_change() -> None:
    """No other replica may ever have had the change, and no log entry would correct it."""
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
    assert world.run(30_000, until=lambda: is_repaired(world, old)), world.describe()
    assert world.group(old).node.membership == before


def test_replica_rebuild_resumes_after_a_crash() -> None:
    world, leader = filled()
    follower = next(n for n in world.nodes if n != leader)
    world.crash(follower)
    old = damage(world, follower)
    world.restart(follower)
    wait_for_rebuild_start(world, follower, old)
    world.cut_off(follower)
    world.run(1_000)
    new = stored(world, follower).generation
    world.crash(follower)
    world.restart(follower)
    assert (world.group(follower).generation, stored(world, follower).damaged) == (new, old)
    world.heal()
    assert world.run(30_000, until=lambda: is_repaired(world, follower)), world.describe()


def test_raft_group_with_two_of_three_replicas_corrupt_elects_no_leader_and_deletes_no_data() -> None:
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
        assert stored_entry_count(world, number, old) > COUNT
        assert (stored(world, number).generation, stored(world, number).damaged) == (old, None)


def test_damaged_sole_replica_halts_and_keeps_its_data() -> None:
    world, _ = filled(nodes=1)
    world.crash(1)
    old = damage(world, 1)
    world.restart(1)
    assert "damaged" in world.group(1).halt_reason
    world.run(5_000)
    assert world.leaders() == []
    assert (stored(world, 1).generation, stored(world, 1).suspect) == (old, False)
    assert stored_entry_count(world, 1, old) > COUNT


# -- while it runs -----------------------------------------------------------------------------------------------------


def test_replica_damaged_again_after_a_rebuild_halts_instead_of_being_rebuilt_again() -> None:
    world, leader = filled()
    follower = next(n for n in world.nodes if n != leader)
    first = world.group(follower)
    world.nodes[NodeId(follower)].replicas.on_damage_found(first, "unreadable")
    assert world.run(1_000, until=lambda: world.group(follower) is not first)
    assert world.run(30_000, until=lambda: is_repaired(world, follower)), world.describe()
    second = world.group(follower)
    second.halt("unreadable again", is_damaged=True)
    world.nodes[NodeId(follower)].replicas.touch(second.id)
    world.run(5_000)
    assert world.group(follower) is second
    assert second.halt_reason == "unreadable again"


def test_replica_halted_by_an_entry_that_it_cannot_apply_is_not_rebuilt() -> None:
    """Every replica would halt on the same entry, so a rebuild would not help."""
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


def test_fetch_from_a_damaged_leader_fails_retriably_and_a_new_leader_serves_it(partition: Partition) -> None:
    lead = partition.lead
    for number in range(3):
        partition.produce(lead, b"%d" % number)
    partition.pass_time(1)
    group = partition.group(lead, GROUP)
    second = next(entry.index for entry in map(group.entry, range(1, 6)) if entry.next_offset == 2)
    group.trim_tail(0)
    assert group.tail.first_index > second
    partition.nodes[lead].store.damage(group.generation, second)
    with pytest.raises(RaftmqError, check=lambda error: error.retriable):
        partition.fetch(lead, 1)
    partition.until(lambda: partition.group(lead, GROUP).generation != group.generation)
    partition.until(lambda: partition.lead != lead, seconds=60)
    assert [b.base_offset for b in partition.fetch(partition.lead, 0).batches] == [0, 1, 2]
    partition.until(lambda: partition.group(lead, GROUP).row.damaged is None)
    assert partition.node_core(lead).events.elections.started_over == 1


def test_damaged_leader_is_rebuilt_only_after_a_lagging_follower_catches_up(partition):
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


def report_damage(partition, number):
    replica = partition.group(number, GROUP)
    partition.process(number).post(partition.node_core(number).replicas.on_damage_found, replica, "unreadable")
    return replica


def test_replica_rebuild_waits_until_the_other_replicas_form_a_quorum(partition):
    lead = partition.lead
    damaged, down = partition.others(lead)
    partition.stop(down)
    partition.produce(lead, b"while one is down")
    replica = report_damage(partition, damaged)
    partition.pass_time(5)
    partition.produce(lead, b"the group still has its quorum")
    assert partition.group(damaged, GROUP) is replica
    assert GROUP in partition.node_core(damaged).repairer.obstacles
    partition.nodes[down].boot()
    partition.until(lambda: partition.group(damaged, GROUP) is not replica)


def test_corrupt_replica_of_a_two_replica_partition_keeps_its_data_until_an_operator_moves_it():
    with formed(Partition()) as cluster:
        cluster.create_topic("orders", replicas=2)
        lead = cluster.lead
        damaged, free = sorted(cluster.others(lead), key=lambda n: GROUP not in cluster.node_core(n).replicas.groups)
        cluster.produce(lead, b"before")
        replica = report_damage(cluster, damaged)
        cluster.pass_time(5)
        cluster.produce(lead, b"meanwhile")
        assert cluster.group(damaged, GROUP) is replica
        assert cluster.node_core(damaged).repairer.obstacles == {GROUP: NEEDS_MOVE}

        controller = cluster.leader()
        cluster.do(controller, cluster.node_core(controller).operations.move_replica("orders", 0, damaged, free, 5_000))
        cluster.until(lambda: GROUP not in cluster.node_core(damaged).replicas.groups)
        cluster.until(lambda: not cluster.node_core(damaged).repairer.obstacles)
        cluster.until(lambda: cluster.group(free, GROUP).machine.next_offset == 2)


def test_two_damaged_replicas_are_rebuilt_one_at_a_time(partition):
    partition.produce(partition.lead, b"order")
    both = {number: report_damage(partition, number) for number in partition.others(partition.lead)}

    def are_rebuilt():
        now = [partition.group(number, GROUP) for number in both]
        assert sum(replica.row.suspect for replica in now) < 2
        return not any(replica.row.suspect or replica in both.values() for replica in now)

    partition.until(are_rebuilt)


def consent(world, leader, number, term=0):
    return world.nodes[leader].replicas.rebuilder.allow_rebuild(GROUP, world.group(number).me, term, world.time.tick())


def start_over(world, number, given, spare_bytes=1 << 40):
    world.nodes[number].replicas.rebuilder.start_over(world.group(number), "damaged", given, spare_bytes)


def test_leader_allows_only_one_of_three_replicas_at_a_time_to_discard_its_data_and_rebuild():
    world, leader = filled()
    first, second = (number for number in world.nodes if number != leader)
    assert consent(world, leader, first) == consent(world, leader, first)
    with pytest.raises(PreconditionFailed):
        consent(world, leader, second)


def test_leader_with_a_damaged_log_refuses_a_followers_request_to_rebuild():
    world, leader = filled()
    world.nodes[leader].replicas.on_damage_found(world.group(leader), "unreadable")
    with pytest.raises(PreconditionFailed):
        consent(world, leader, leader % 3 + 1)


def test_replica_does_not_rebuild_with_a_leaders_permission_from_an_earlier_term():
    world, leader = filled()
    follower = leader % 3 + 1
    given = consent(world, leader, follower)
    world.crash(leader)
    assert world.run(10_000, until=lambda: world.group(follower).node.term > given.term)
    with pytest.raises(PreconditionFailed):
        start_over(world, follower, given)


def test_replica_rebuild_request_with_a_higher_term_is_granted_only_after_a_new_election():
    world, leader = filled()
    follower = leader % 3 + 1
    term = world.group(leader).node.term + 5
    with pytest.raises(NotLeader):
        consent(world, leader, follower, term)
    assert world.run(10_000, until=lambda: any(world.group(number).can_serve() for number in world.nodes))
    world.run(1_000)
    leader = next(number for number in world.nodes if world.group(number).can_serve())
    assert consent(world, leader, leader % 3 + 1, term).term > term


def test_rebuild_is_refused_without_disk_space_for_a_second_copy():
    world, leader = filled()
    follower = leader % 3 + 1
    given = consent(world, leader, follower)
    replica = world.group(follower)
    with pytest.raises(PreconditionFailed):
        start_over(world, follower, given, given.stored_bytes - 1)
    assert world.group(follower) is replica
    start_over(world, follower, given, given.stored_bytes)
    assert world.group(follower).row.damaged == replica.generation
