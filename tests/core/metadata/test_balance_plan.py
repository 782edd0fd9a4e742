"""A balance plan evens out the nodes with few moves, keeps replicas in different racks, and needs no second plan."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.common.ids import GroupId, NodeId
from raftmq.core.metadata.balance import BalancePlan, Measurements, PlannedMove, plan_balance
from raftmq.core.metadata.events import AssignmentChanged, NodeFenced
from raftmq.core.metadata.image import MetadataImage, PartitionRecord
from tests.support.metadata.balance_plan import InSync, cluster, healthy, topic
from tests.support.metadata.decisions import registration, replayed

pytestmark = pytest.mark.extended

GIB = 1 << 30
NOTHING = Measurements({}, {}, {})
BALANCED = BalancePlan((), {}, 0)


def plan(image: MetadataImage, measured: Measurements = NOTHING, in_sync: InSync | None = None) -> BalancePlan:
    return plan_balance(image, measured, healthy(image) if in_sync is None else in_sync)


def step(image: MetadataImage, move: PlannedMove) -> MetadataImage:
    """The image after a move. It fails unless the move can be made."""
    found = image.partition(move.group)
    assert found is not None
    replicas = found[1].replicas
    assert move.source in replicas
    assert move.target.node not in {item.node for item in replicas}
    after = tuple(move.target if item == move.source else item for item in replicas)
    return image.replay(AssignmentChanged(move.group, after))


def apply_plan(image: MetadataImage, planned: BalancePlan) -> MetadataImage:
    for move in planned.moves:
        image = step(image, move)
    for group, preferred in planned.preferences.items():
        found = image.partition(group)
        assert found is not None
        assert sorted(found[1].replicas) == sorted(preferred)
        image = image.replay(AssignmentChanged(group, preferred))
    return image


def counts(image: MetadataImage) -> Counter[int]:
    return Counter(int(item.node) for _, partition in image.partitions() for item in partition.replicas)


def leaders(image: MetadataImage) -> Counter[int]:
    return Counter(int(partition.replicas[0].node) for _, partition in image.partitions())


def test_replica_rebalance_after_adding_a_node_moves_replicas_only_to_that_node() -> None:
    image = topic(cluster("", "", "", ""), "orders", *[(1, 2, 3), (2, 3, 1), (3, 1, 2), (1, 2, 3)] * 2)
    planned = plan(image)
    assert {move.target.node for move in planned.moves} == {4}
    after = apply_plan(image, planned)
    assert counts(after) == {1: 6, 2: 6, 3: 6, 4: 6}
    assert leaders(after) == {1: 2, 2: 2, 3: 2, 4: 2}
    assert plan(after) == BALANCED


@pytest.mark.parametrize("busy_size", [0, 1 << 20])
@pytest.mark.parametrize("others", [{"offsets": 16}, {f"queue-{number}": 1 for number in range(30)}])
@pytest.mark.parametrize("others_size", [0, 1 << 10])
def test_replica_rebalance_gives_a_new_node_a_share_of_every_topic(busy_size, others, others_size) -> None:
    image = topic(cluster("", ""), "orders", *[(1,)] * 6)
    busy = {partition.group for _, partition in image.partitions()}
    for name, partitions in others.items():
        image = topic(image, name, *[(1,)] * partitions)
    measured = Measurements({group: busy_size if group in busy else others_size for group in image.groups}, {}, {})
    planned = plan(image, measured)
    assert sum(move.group in busy for move in planned.moves) == 3
    assert len(planned.moves) == (6 + sum(others.values())) // 2
    assert plan(apply_plan(image, planned), measured) == BALANCED


def test_replica_rebalance_plan_moves_nothing_to_an_offline_or_decommissioning_node() -> None:
    image = topic(cluster("", "", "", ""), "orders", *[(1, 2)] * 6, (1, 3))
    assert {int(move.target.node) for move in plan(image).moves} == {3, 4}
    without = image.replay(NodeFenced(NodeId(4)))
    drained = replace(image, nodes={**image.nodes, NodeId(4): replace(image.nodes[NodeId(4)], leaving=True)})
    for changed in (without, drained):
        assert {int(move.target.node) for move in plan(changed).moves} == {3}
    assert not plan(image.replay(NodeFenced(NodeId(1)))).moves, "each of the partitions has a replica there"


def test_replica_rebalance_moves_a_replica_only_if_the_partitions_other_replicas_are_in_sync() -> None:
    image = topic(cluster("", "", "", ""), "orders", *[(1, 2, 3)] * 4)
    late_on_3 = {group: [NodeId(1), NodeId(2)] for group in image.groups}
    assert {int(move.source.node) for move in plan(image, in_sync=late_on_3).moves} == {3}
    assert not plan(image, in_sync=dict.fromkeys(image.groups, (NodeId(1),))).moves
    assert not plan(image, in_sync={}).moves


def test_replica_rebalance_evens_out_both_disk_usage_and_replica_counts() -> None:
    image = topic(cluster("", "", ""), "orders", *[(1,)] * 4, *[(2,)] * 4, *[(3,)] * 4)
    sizes = {group: 100 * GIB if group <= 4 else 0 for group in map(GroupId, range(1, 13))}
    free = {NodeId(1): 100 * GIB, NodeId(2): 500 * GIB, NodeId(3): 500 * GIB}
    planned = plan(image, Measurements(sizes, {}, free))
    large = [move for move in planned.moves if sizes[move.group]]
    assert sorted((int(move.source.node), int(move.target.node)) for move in large) == [(1, 2), (1, 3)]
    assert counts(apply_plan(image, planned)) == {1: 4, 2: 4, 3: 4}


def test_replica_rebalance_moves_replicas_off_a_full_disk_and_none_onto_it() -> None:
    image = topic(cluster("", "", "", ""), "orders", *[(1, 2, 3)] * 8)
    late_on_3 = {group: [NodeId(1), NodeId(2)] for group in image.groups}
    planned = plan(image, Measurements({}, {}, {}, short=[NodeId(3)]), late_on_3)
    assert planned.moves
    assert {(int(move.source.node), int(move.target.node)) for move in planned.moves} == {(3, 4)}
    assert not plan(image, Measurements({}, {}, {}, short=[NodeId(4)])).moves


def test_replica_rebalance_spreads_leaders_of_busy_partitions_across_nodes() -> None:
    image = topic(cluster("", "", ""), "busy", *[(1, 2, 3)] * 3)
    image = topic(image, "quiet", *[(2, 3, 1)] * 3, *[(3, 1, 2)] * 3)
    assert plan(image) == BALANCED, "by number they are even"
    busy = {GroupId(number): 100 << 20 for number in (1, 2, 3)}
    planned = plan(image, Measurements({}, busy, {}))
    assert not planned.moves
    after = apply_plan(image, planned)
    assert {int(partition.replicas[0].node) for partition in after.topics["busy"].partitions} == {1, 2, 3}


@st.composite
def clusters(draw: st.DrawFn) -> tuple[MetadataImage, Measurements]:
    """Up to seven nodes in up to three racks, some of them new, with partitions anywhere."""
    racks = draw(st.lists(st.sampled_from(["", "a", "b", "c"]), min_size=2, max_size=7))
    image = cluster(*racks)
    old = draw(st.integers(1, len(racks)))
    for name in ("orders", "payments"):
        replicas = draw(st.integers(1, min(3, old)))
        nodes = st.permutations(range(1, old + 1)).map(lambda order, count=replicas: tuple(order[:count]))
        image = topic(image, name, *draw(st.lists(nodes, min_size=1, max_size=15)))
    size = st.sampled_from([0, 1, GIB, 7 * GIB, 50 * GIB])
    sizes = {group: draw(size) for group in sorted(image.groups)}
    busy = {group: draw(st.sampled_from([0, 0, 5 << 20, 80 << 20])) for group in sorted(image.groups)}
    free = {NodeId(node): draw(st.sampled_from([0, 100 * GIB, 800 * GIB])) for node in range(1, len(racks) + 1)}
    return image, Measurements(sizes, busy, free)


def after_moves(measured: Measurements, moves: Collection[PlannedMove]) -> Measurements:
    """Disks that were measured have less room after a replica came, and more after one has left."""
    free = dict(measured.free)
    for move in moves:
        for node, change in ((move.source.node, 1), (move.target.node, -1)):
            if free[node]:
                free[node] = max(1, free[node] + change * measured.size[move.group])
    return replace_free(measured, free)


def replace_free(measured: Measurements, free: Mapping[NodeId, int]) -> Measurements:
    return Measurements(measured.size, measured.traffic, free, measured.short)


def crowding(image: MetadataImage, partition: PartitionRecord) -> int:
    racks = Counter(image.nodes[item.node].rack or item.node for item in partition.replicas)
    return sum(count * count for count in racks.values())


@settings(max_examples=300, deadline=None)
@given(clusters())
def test_replica_rebalance_plan_for_a_random_cluster_leaves_nothing_for_a_second_plan(
    given_cluster: tuple[MetadataImage, Measurements],
) -> None:
    image, measured = given_cluster
    planned = plan(image, measured)
    assert len({(move.group, move.source) for move in planned.moves}) == len(planned.moves), "a replica moves once"
    now = image
    for move in planned.moves:
        before = now
        now = step(now, move)
        found = now.partition(move.group)
        was = before.partition(move.group)
        assert found is not None
        assert was is not None
        assert crowding(now, found[1]) <= crowding(before, was[1]), "no rack gets more of a partition than another"
    after = apply_plan(image, planned)
    assert plan(after, after_moves(measured, planned.moves)) == BALANCED


@settings(max_examples=100, deadline=None)
@given(clusters())
def test_replica_rebalance_equalizes_replica_counts_if_partition_sizes_and_racks_are_unknown(
    given_cluster: tuple[MetadataImage, Measurements],
) -> None:
    image, _ = given_cluster
    image = replayed(image, [registration(int(number)) for number in image.nodes])
    after = apply_plan(image, plan(image))
    held = counts(after)
    totals = [held[int(number)] for number in image.nodes]
    assert max(totals) - min(totals) <= 1
