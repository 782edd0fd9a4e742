"""Replica placement: its properties, and a few examples."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.common.ids import NodeId, ReplicaId, StoreId
from raftmq.core.metadata.image import NodeLoad
from raftmq.core.metadata.placement import Assignment, Candidate, place_replicas, with_preferred_leader
from raftmq.errors import NotEnoughReplicas

pytestmark = pytest.mark.extended


def node(number: int, rack: str = "", *, fenced: bool = False) -> Candidate:
    return Candidate(ReplicaId(NodeId(number), StoreId(100 + number)), rack, fenced)


def numbers(assignments: list[Assignment]) -> list[list[int]]:
    return [[replica.node for replica in replicas] for replicas in assignments]


def spread(counts: Counter[ReplicaId], nodes: list[Candidate]) -> int:
    values = [counts[candidate.id] for candidate in nodes]
    return max(values) - min(values)


def replica_counts(assignments: list[Assignment]) -> Counter[ReplicaId]:
    return Counter(replica for replicas in assignments for replica in replicas)


def leader_counts(assignments: list[Assignment]) -> Counter[ReplicaId]:
    return Counter(replicas[0] for replicas in assignments)


def test_placing_three_partitions_on_three_nodes_gives_each_node_one_leader() -> None:
    assert numbers(place_replicas([node(1), node(2), node(3)], 3, 3, {})) == [[1, 2, 3], [2, 1, 3], [3, 1, 2]]


def test_every_partition_spans_both_racks_of_unequal_size() -> None:
    assignments = place_replicas([node(1, "a"), node(2, "a"), node(3, "b")], 4, 2, {})
    assert all(3 in number for number in numbers(assignments))
    assert replica_counts(assignments) == {node(1).id: 2, node(2).id: 2, node(3).id: 4}
    assert spread(leader_counts(assignments), [node(1), node(2), node(3)]) == 1


def test_large_rack_gets_more_replicas_than_a_small_one() -> None:
    nodes = [node(1, "a"), node(2, "a"), node(3, "a"), node(4, "b"), node(5, "c")]
    assert set(replica_counts(place_replicas(nodes, 10, 1, {})).values()) == {2}


def test_placement_accounts_for_existing_replicas() -> None:
    already = {NodeId(1): NodeLoad(replicas=4, leaders=2), NodeId(2): NodeLoad(replicas=4, leaders=2)}
    assert numbers(place_replicas([node(1), node(2), node(3)], 2, 1, already)) == [[3], [3]]


def test_placement_accounts_for_existing_leaders() -> None:
    already = {NodeId(1): NodeLoad(3, 3), NodeId(2): NodeLoad(3, 0), NodeId(3): NodeLoad(3, 0)}
    leaders = [replicas[0] for replicas in numbers(place_replicas([node(1), node(2), node(3)], 4, 3, already))]
    assert sorted(leaders) == [2, 2, 3, 3]


def test_placement_skips_fenced_nodes() -> None:
    nodes = [node(1), node(2, fenced=True), node(3), node(4)]
    assert 2 not in {replica for replicas in numbers(place_replicas(nodes, 8, 3, {})) for replica in replicas}


def test_placement_with_too_few_live_nodes_fails_naming_the_fenced_ones() -> None:
    with pytest.raises(
        NotEnoughReplicas,
        match=r"replication factor of 3 needs that many live nodes, but there are only 2 \(nodes \[2, 3\] are down\)",
    ):
        place_replicas([node(1), node(3, fenced=True), node(2, fenced=True), node(4)], 1, 3, {})
    with pytest.raises(NotEnoughReplicas, match=r"there are only 0$"):
        place_replicas([], 1, 1, {})


clusters = st.lists(st.sampled_from(["", "a", "b", "c"]), min_size=1, max_size=9).map(
    lambda racks: [node(number, rack) for number, rack in enumerate(racks, start=1)]
)
loads = st.dictionaries(st.integers(1, 9).map(NodeId), st.builds(NodeLoad, st.integers(0, 20), st.integers(0, 20)))


def rack_of(candidate: Candidate) -> str:
    return candidate.rack or f"node {candidate.id.node}"


@given(clusters, st.integers(1, 20), st.integers(1, 5), loads)
def test_replicas_are_placed_on_distinct_nodes_in_as_many_racks_as_possible(
    nodes: list[Candidate], partitions: int, factor: int, already: dict[NodeId, NodeLoad]
) -> None:
    factor = min(factor, len(nodes))
    racks = {candidate.id: rack_of(candidate) for candidate in nodes}
    assignments = place_replicas(nodes, partitions, factor, already)
    assert len(assignments) == partitions
    for replicas in assignments:
        assert len(set(replicas)) == len(replicas) == factor
        assert len({racks[replica] for replica in replicas}) == min(factor, len(set(racks.values())))


@given(st.integers(1, 4), st.integers(1, 3), st.integers(1, 30), st.integers(1, 6))
def test_placement_is_even_across_equal_racks(racks: int, size: int, partitions: int, factor: int) -> None:
    nodes = [node(rack * size + number + 1, f"rack {rack}") for rack in range(racks) for number in range(size)]
    assignments = place_replicas(nodes, partitions, min(factor, len(nodes)), {})
    assert spread(replica_counts(assignments), nodes) <= 1
    assert spread(leader_counts(assignments), nodes) <= 1


@given(st.integers(1, 9), st.integers(1, 30), st.integers(1, 5))
def test_placement_is_even_across_nodes_without_racks(count: int, partitions: int, factor: int) -> None:
    nodes = [node(number) for number in range(1, count + 1)]
    assignments = place_replicas(nodes, partitions, min(factor, count), {})
    assert spread(replica_counts(assignments), nodes) <= 1
    assert spread(leader_counts(assignments), nodes) <= 1


@settings(max_examples=60)
@given(clusters, st.integers(1, 5), st.integers(1, 3), loads)
def test_leader_placement_is_as_even_as_the_replicas_allow(
    nodes: list[Candidate], partitions: int, factor: int, already: dict[NodeId, NodeLoad]
) -> None:
    """The result is compared with every possible choice of leaders for the same replicas, in clusters of any shape."""

    def unevenness(leaders: tuple[ReplicaId, ...]) -> int:
        counts = Counter(leaders)
        return sum((already.get(one.node, NodeLoad()).leaders + counts[one]) ** 2 for one in involved)

    assignments = place_replicas(nodes, partitions, min(factor, len(nodes)), already)
    involved = sorted({replica for replicas in assignments for replica in replicas})
    best = min(unevenness(leaders) for leaders in product(*assignments))
    assert unevenness(tuple(replicas[0] for replicas in assignments)) == best


@given(clusters, st.integers(1, 12), st.integers(1, 3), loads, st.randoms(use_true_random=False))
def test_placement_does_not_depend_on_node_order(
    nodes: list[Candidate], partitions: int, factor: int, already: dict[NodeId, NodeLoad], random: object
) -> None:
    factor = min(factor, len(nodes))
    shuffled = list(nodes)
    random.shuffle(shuffled)  # type: ignore[attr-defined]
    assert place_replicas(shuffled, partitions, factor, already) == place_replicas(nodes, partitions, factor, already)


def test_placement_does_not_depend_on_the_hash_seed() -> None:
    script = (
        "from raftmq.common.ids import ReplicaId\n"
        "from raftmq.core.metadata.placement import Candidate, place_replicas\n"
        "print(place_replicas([Candidate(ReplicaId(n, n), 'rack %d' % (n % 4)) for n in range(1, 10)], 20, 3, {}))"
    )
    answers = {
        subprocess.run(
            [sys.executable, "-c", script], env={**os.environ, "PYTHONHASHSEED": seed}, check=True, capture_output=True
        ).stdout
        for seed in ("1", "2", "3")
    }
    assert len(answers) == 1


@pytest.mark.parametrize(
    ("wanted", "expected"), [(2, [2, 1, 3]), (4, [4, 2, 3]), (5, [5, 1, 2]), (6, [1, 2, 3]), (0, [1, 2, 3])]
)
def test_placement_makes_a_requested_live_node_the_leader_and_keeps_replicas_across_racks(
    wanted: int, expected: list[int]
) -> None:
    nodes = [node(1, "a"), node(2, "b"), node(3, "c"), node(4, "a"), node(5, "d"), node(6, "a", fenced=True)]
    assert numbers(with_preferred_leader(wanted, nodes, [tuple(one.id for one in nodes[:3])])) == [expected]
