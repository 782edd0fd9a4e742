"""Tests that no decision of the controller puts two replicas, or two voters, on one host."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest

from raftmq.common.ids import GroupId, NodeId, ReplicaId, StoreId
from raftmq.common.process_layout import process_ids
from raftmq.core.metadata import cluster_operations, nodes, topics
from raftmq.core.metadata.balance import Measurements, plan_balance
from raftmq.core.metadata.events import AssignmentChanged, NodeFenced, NodeRegistered
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.placement import plan_voters
from raftmq.core.metadata.topics import AlterTopic, CreateTopic
from raftmq.core.raft.types import Membership
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import InvalidArgument, NotEnoughReplicas, NotReady, PreconditionFailed
from tests.support.metadata.balance_plan import healthy, topic
from tests.support.metadata.decisions import POLICY, registration, replayed, replica

pytestmark = pytest.mark.extended


def process(node: int, rack: str = "") -> NodeRegistered:
    return registration(node, parent=node % 1000 if node > 1000 else 0, rack=rack, max_cluster_version=13)


def cluster(*processes: int, racks: str = "") -> MetadataImage:
    """Register a host for each of `processes`, with that many processes. `racks` has a letter for each host."""
    ids = [node for host, count in enumerate(processes, 1) for node in process_ids(host, count)]
    return replayed(MetadataImage(), [process(node, racks and racks[node % 1000 - 1]) for node in ids])


def create(image: MetadataImage, request: CreateTopic) -> MetadataImage:
    return replayed(image, topics.create_topic(image, request, POLICY))


def fence(image: MetadataImage, down: Iterable[int]) -> MetadataImage:
    return replayed(image, [NodeFenced(NodeId(node)) for node in down])


def is_apart(replicas: Iterable[ReplicaId]) -> bool:
    return max(Counter(one.node % 1000 for one in replicas).values()) == 1


def expect_apart(image: MetadataImage) -> None:
    for _, partition in image.partitions():
        assert is_apart(partition.replicas), partition
        assert is_apart(partition.replicas_after), partition


def drained(image: MetadataImage, node: int) -> MetadataImage:
    number = image.next_operation_id
    image = replayed(image, cluster_operations.drain_node(image, NodeId(node), healthy(image), 0))
    while moves := cluster_operations.next_moves(image, image.operations[number]):
        image = replayed(image, moves)
        expect_apart(image)
        for partition in image.moving_partitions(number):
            image = replayed(image, cluster_operations.complete_move(image, partition.group))
    assert not cluster_operations.partitions_left_to_move(image, image.operations[number])
    return replayed(image, cluster_operations.end_operation(image, number, 0))


def balanced(image: MetadataImage, rng: Random, size: int = 0) -> MetadataImage:
    """Apply a balance plan with its moves in random order, and check the hosts after each."""
    sizes = {group: rng.randint(0, size) for group in image.groups}
    plan = plan_balance(image, Measurements(sizes, {}, dict.fromkeys(image.nodes, 10 * size)), healthy(image))
    for move in rng.sample(plan.moves, len(plan.moves)):
        found = image.partition(move.group)
        assert found is not None
        after = tuple(move.target if one == move.source else one for one in found[1].replicas)
        assert is_apart(after), move
        image = image.replay(AssignmentChanged(move.group, after))
    return replayed(image, [AssignmentChanged(group, order) for group, order in plan.preferences.items()])


def loads(image: MetadataImage) -> set[tuple[int, int]]:
    assert image.loads.keys() == image.nodes.keys()
    return {(load.replicas, load.leaders) for load in image.loads.values()}


@pytest.mark.parametrize("seed", range(60))
def test_random_cluster_operations_keep_replicas_on_different_hosts(seed: int) -> None:
    rng = Random(seed)
    hosts = rng.randint(3, 6)
    racks = rng.choice(("", "a" * hosts, "".join(rng.choices("abc", k=hosts))))
    image = cluster(*(rng.randint(1, 4) for _ in range(hosts)), racks=racks)
    image = replayed(image, topics.create_internal_topic(image, TopicKind.CONSUMER_GROUPS, 7))
    image = create(image, CreateTopic("first", 6))
    for step in range(12):
        node = rng.choice(list(image.nodes))
        with suppress(PreconditionFailed, NotEnoughReplicas):
            match rng.randrange(7):
                case 0 | 1:
                    leader = rng.choice((0, node))
                    image = create(image, CreateTopic(f"t{step}", rng.randint(1, 9), rng.randint(1, 3), leader=leader))
                case 2:
                    grown = AlterTopic("first", partitions=len(image.topics["first"].partitions) + 2)
                    image = replayed(image, topics.alter_topic(image, grown, POLICY, 0, [node]))
                case 3:
                    image = fence(image, image.nodes.keys() & process_ids(node, rng.choice((1, 4))))
                case 4 if not image.nodes[node].leaving:
                    image = drained(image, node)
                case 5:
                    host = image.nodes[node].host_id
                    image = image.replay(process(host + 1000 * (step + 4), image.nodes[host].rack))
                case _:
                    image = balanced(image, rng, rng.choice((0, 1 << 30)))
        expect_apart(image)


@pytest.mark.parametrize("racks", ["", "aaa", "abc"])
def test_replicas_and_leaders_spread_evenly_over_the_broker_processes_of_multi_process_hosts(racks: str) -> None:
    assert loads(create(cluster(4, 4, 4, racks=racks), CreateTopic("t", 24))) == {(6, 2)}


@pytest.mark.parametrize("racks", ["", "abc"])
def test_replica_rebalance_gives_broker_processes_added_to_each_host_an_equal_share(racks: str) -> None:
    image = create(cluster(1, 1, 1, racks=racks), CreateTopic("t", 24))
    image = replayed(image, [process(node, one.rack) for node, one in cluster(4, 4, 4, racks=racks).nodes.items()])
    assert loads(balanced(image, Random(0))) == {(6, 2)}


def test_topic_creation_on_three_hosts_succeeds_with_one_host_offline_and_fails_with_two() -> None:
    image = create(fence(cluster(2, 2, 2), [3, 1003]), CreateTopic("t", 4))
    assert {replicas for replicas, _ in loads(image)} == {2}
    with pytest.raises(NotEnoughReplicas):
        create(fence(image, [2, 1002]), CreateTopic("u", 1))


def test_replication_factor_3_is_rejected_on_two_hosts_with_several_broker_processes_each() -> None:
    with pytest.raises(PreconditionFailed, match="only 2 are registered and not drained"):
        create(cluster(4, 4), CreateTopic("t", 1, 3))


def test_topics_that_request_the_same_leader_host_spread_their_leaders_over_its_broker_processes() -> None:
    image = cluster(3, 3, 3)
    for name in "abc":
        image = create(image, CreateTopic(name, 1, leader=2))
    assert {partition.replicas[0].node for _, partition in image.partitions()} == {2, 1002, 2002}


def test_manual_replica_assignment_or_move_that_puts_two_replicas_on_one_host_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="include two processes of one host"):
        create(cluster(2, 2, 2), CreateTopic("t", 1, assignments=[[1, 1001, 2]]))
    image = create(cluster(2, 2, 2), CreateTopic("t", 1, assignments=[[1, 1002, 3]]))
    with pytest.raises(PreconditionFailed, match="node 2 shares its host with node 1002,"):
        cluster_operations.move_replica(image, "t", 0, NodeId(1), NodeId(2), healthy(image), 0)
    assert cluster_operations.move_replica(image, "t", 0, NodeId(1), NodeId(1001), healthy(image), 0)


def test_decommissioning_readding_or_removing_a_host_applies_to_all_its_broker_processes() -> None:
    image = drained(create(cluster(2, 2, 2, 2), CreateTopic("t", 8)), 4).replay(process(2004))
    assert {node for node, known in image.nodes.items() if known.leaving} == {4, 1004, 2004}
    assert not image.loads.keys() & {4, 1004}
    with pytest.raises(PreconditionFailed, match="is drained and must be added first"):
        cluster_operations.add_node(image, NodeId(1004), replica(1004), "peer", 1, 0)
    returned = replayed(image, cluster_operations.add_node(image, NodeId(4), replica(4), "peer", 1, 0))
    assert not any(known.leaving for known in returned.nodes.values())
    removed = replayed(image, cluster_operations.remove_node(image, NodeId(4), 0))
    assert removed.removed == {replica(4), replica(1004), replica(2004)}
    with pytest.raises(PreconditionFailed, match="node 4 must be the main node of a host"):
        nodes.register_node(replayed(removed, cluster_operations.end_operation(removed, 2, 0)), process(3004))


def test_three_host_cluster_can_decommission_a_single_broker_process_but_not_a_whole_host() -> None:
    image = create(cluster(2, 2, 2), CreateTopic("t", 4))
    with pytest.raises(PreconditionFailed, match="only 2 nodes would remain, but the controller quorum"):
        drained(image, 1)
    assert drained(image, 1001).loads[NodeId(1)].replicas == 4


def test_partition_recreated_after_data_loss_uses_distinct_hosts() -> None:
    image = topic(cluster(2, 2, 2), "t", (1, 2, 3))
    events = cluster_operations.remove_lost_disks(
        image, [replica(1), replica(2), replica(3)], {GroupId(1): [replica(1002)]}, 0
    )
    expect_apart(replayed(image, events))


def test_extra_broker_process_keeps_its_parent_node_id_after_its_disk_is_declared_lost() -> None:
    image = cluster(2, 2, 2)
    assert (
        replayed(image, cluster_operations.remove_lost_disks(image, [replica(1001)], {}, 0)).nodes[NodeId(1001)].parent
        == 1
    )


def test_host_repair_rebuilds_only_the_broker_processes_whose_disk_was_replaced() -> None:
    image = create(cluster(3, 1, 1), CreateTopic("t", 3))
    answered = {NodeId(1): replica(1)} | {NodeId(n): ReplicaId(NodeId(n), StoreId(7)) for n in (1001, 2001)}
    image = replayed(image, cluster_operations.repair_host(image, NodeId(1), answered, healthy(image), 0))
    assert [operation.node for operation in image.running_operations()] == [1001, 2001]


@pytest.mark.parametrize(("before", "after"), [({1, 2, 3}, {1, 2, 3}), ({1002}, {1, 1002, 3})])
def test_controller_quorum_plan_picks_at_most_one_voter_per_multi_process_host(
    before: set[int], after: set[int]
) -> None:
    image = cluster(4, 4, 4)
    everyone = frozenset(known.id for known in image.nodes.values())
    voters = frozenset(map(replica, before))
    membership = Membership(voters, learners=everyone - voters)
    planned = plan_voters(image, membership, everyone, {}).target or membership
    assert {voter.node for voter in planned.voters} == after


def test_extra_broker_process_cannot_register_before_its_parent_node_or_change_its_parent() -> None:
    with pytest.raises(NotReady, match="node 2 must register before node"):
        nodes.register_node(cluster(1), process(1002))
    with pytest.raises(PreconditionFailed, match="must stay a process of node 1"):
        nodes.register_node(cluster(2), replace(process(1001), parent=NodeId(0)))
