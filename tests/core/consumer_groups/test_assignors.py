"""The guarantees of all assignors, and the differences between them."""

from __future__ import annotations

import itertools
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.core.consumer_groups.assignors import Assignment, assign
from raftmq.core.consumer_groups.types import Assignor, Member, TopicMetadata, TopicPartition

pytestmark = pytest.mark.extended

NAMES = ("apples", "bananas", "cherries")
RACKS = ("", "a", "b")


def member(name: str, *topics: str, rack: str = "") -> Member:
    return Member(name, topics or ("apples",), 30_000, 60_000, rack=rack)


def topic(name: str, partitions: int, *racks: str) -> TopicMetadata:
    """`racks`: of all partitions."""
    return TopicMetadata(name, NAMES.index(name) + 1, partitions, (frozenset(racks),) * partitions if racks else ())


def moved(before: Assignment, after: Assignment) -> int:
    return sum(after.get(key) != owner for key, owner in before.items())


def loads(assignment: Assignment) -> Counter[str]:
    return Counter(assignment.values())


groups = st.lists(
    st.tuples(
        st.sets(st.sampled_from(NAMES), min_size=1).map(lambda names: tuple(sorted(names))), st.sampled_from(RACKS)
    ),
    max_size=6,
).map(lambda wishes: [member(f"m{n}", *names, rack=rack) for n, (names, rack) in enumerate(wishes)])
facts = st.tuples(*(st.integers(0, 7) for _ in NAMES)).flatmap(
    lambda counts: st.tuples(
        *(
            st.lists(st.frozensets(st.sampled_from(RACKS[1:])), min_size=count, max_size=count).map(tuple)
            for count in counts
        )
    )
)


def topics_of(racks: tuple[tuple[frozenset[str], ...], ...]) -> list[TopicMetadata]:
    return [TopicMetadata(name, number + 1, len(racks[number]), racks[number]) for number, name in enumerate(NAMES)]


@settings(max_examples=200, deadline=None)
@given(st.sampled_from(Assignor), groups, groups, facts)
def test_every_assignor_gives_all_partitions_to_subscribers_evenly(
    assignor: Assignor, first: list[Member], then: list[Member], racks: tuple[tuple[frozenset[str], ...], ...]
) -> None:
    topics = topics_of(racks)
    before = assign(assignor, first, topics, {})
    after = assign(assignor, then, topics, before)
    by_name = {topic.name: topic for topic in topics}
    names = {topic.topic_id: topic.name for topic in topics}
    read = {name for one in then for name in one.topics}
    assert after.keys() == {key for name in read for key in by_name[name].all_partitions()}
    readers = {one.member_id: one for one in then}
    for key, owner in after.items():
        is_by_topic = assignor is Assignor.RANGE
        load = loads({one: after[one] for one in after if not is_by_topic or one.topic_id == key.topic_id})
        assert names[key.topic_id] in readers[owner].topics
        for other in then:
            if names[key.topic_id] in other.topics:
                assert load[owner] <= load[other.member_id] + 1, f"{key} could go to {other.member_id}: {after}"


@settings(max_examples=100, deadline=None)
@given(st.integers(0, 40), st.integers(1, 8))
def test_sticky_assignor_moves_only_a_new_members_share(partitions: int, members: int) -> None:
    topics = [topic("apples", partitions)]
    before = assign(Assignor.STICKY, [member(f"m{n}") for n in range(members)], topics, {})
    after = assign(Assignor.STICKY, [member(f"m{n}") for n in range(members + 1)], topics, before)
    assert moved(before, after) == partitions // (members + 1)


@settings(max_examples=100, deadline=None)
@given(st.integers(0, 40), st.integers(2, 8), st.data())
def test_sticky_assignor_moves_only_a_leaving_members_partitions(
    partitions: int, members: int, data: st.DataObject
) -> None:
    topics = [topic("apples", partitions)]
    crowd = [member(f"m{n}") for n in range(members)]
    before = assign(Assignor.STICKY, crowd, topics, {})
    gone = data.draw(st.sampled_from(crowd))
    after = assign(Assignor.STICKY, [one for one in crowd if one is not gone], topics, before)
    assert moved(before, after) == loads(before)[gone.member_id]


@pytest.mark.parametrize("assignor", list(Assignor))
def test_assignment_is_stable_when_the_group_is_unchanged(assignor: Assignor) -> None:
    topics = [topic("apples", 7, "a"), topic("bananas", 4, "b")]
    crowd = [member("x", "apples"), member("y", "apples", "bananas", rack="a"), member("z", "bananas", rack="b")]
    before = assign(assignor, crowd, topics, {})
    assert assign(assignor, crowd, topics, before) == before


def test_range_assignor_gives_consecutive_ranges_to_static_members_first() -> None:
    static = [replace(member(name, *NAMES), instance_id=instance) for name, instance in (("y", "2"), ("z", "1"))]
    topics = [topic("apples", 5), topic("bananas", 5), topic("cherries", 3)]
    assigned = assign(Assignor.RANGE, [member("a", "apples", "bananas"), *static], topics, {})
    assert ["".join(assigned[key] for key in one.all_partitions()) for one in topics] == ["zzyya", "zzyya", "zzy"]


def test_uniform_assignor_ignores_the_previous_assignment() -> None:
    topics = [topic("apples", 6)]
    crowd = [member("x"), member("y"), member("z")]
    once = assign(Assignor.UNIFORM, crowd, topics, {})
    assert assign(Assignor.UNIFORM, crowd, topics, assign(Assignor.STICKY, crowd[:1], topics, {})) == once


def test_sticky_assignor_gives_unowned_partitions_to_same_rack_members() -> None:
    racks = (frozenset("a"), frozenset("b")) * 3
    topics = [TopicMetadata("apples", 1, 6, racks)]
    dealt = assign(Assignor.STICKY, [member("x", rack="a"), member("y", rack="b")], topics, {})
    assert dealt == {TopicPartition(1, n): "xy"[n % 2] for n in range(6)}


def test_only_the_rack_aware_assignor_moves_partitions_for_rack_locality() -> None:
    racks = (frozenset("a"), frozenset("b")) * 3
    topics = [TopicMetadata("apples", 1, 6, racks)]
    crowd = [member("x", rack="a"), member("y", rack="b")]
    far = {TopicPartition(1, n): "yx"[n % 2] for n in range(6)}
    assert assign(Assignor.STICKY, crowd, topics, far) == far
    assert assign(Assignor.RACK_AWARE, crowd, topics, far) == {TopicPartition(1, n): "xy"[n % 2] for n in range(6)}


@pytest.mark.parametrize("assignor", [Assignor.STICKY, Assignor.RACK_AWARE])
def test_assignor_gives_a_single_partition_to_the_member_in_the_same_rack_as_its_replica(assignor: Assignor) -> None:
    topics = [TopicMetadata("apples", 1, 1, (frozenset("b"),))]
    assert assign(assignor, [member("x", rack="a"), member("y", rack="b")], topics, {}) == {TopicPartition(1, 0): "y"}


def test_rack_aware_assignor_swaps_partitions_to_keep_all_rack_local() -> None:
    """The first partition is in both members' racks, and would otherwise go to the first member."""
    topics = [TopicMetadata("apples", 1, 2, (frozenset("ab"), frozenset("a")))]
    dealt = assign(Assignor.RACK_AWARE, [member("x", rack="a"), member("y", rack="b")], topics, {})
    assert dealt == {TopicPartition(1, 0): "y", TopicPartition(1, 1): "x"}


@settings(max_examples=60, deadline=None)
@given(
    st.lists(st.sampled_from("abc"), min_size=1, max_size=3),
    st.lists(st.frozensets(st.sampled_from("abc")), max_size=6),
)
def test_rack_aware_assignor_maximizes_locality_within_equal_shares(
    racks: list[str], partitions: list[frozenset[str]]
) -> None:
    """The result is compared with every possible assignment."""
    crowd = [member(f"m{number}", rack=rack) for number, rack in enumerate(racks)]
    dealt = assign(Assignor.RACK_AWARE, crowd, [TopicMetadata("apples", 1, len(partitions), tuple(partitions))], {})
    near = sum(racks[int(owner[1:])] in partitions[key.partition] for key, owner in dealt.items())
    share = -(-len(partitions) // len(racks))
    most = 0
    for owners in itertools.product(range(len(racks)), repeat=len(partitions)):
        had = [owners.count(number) for number in range(len(racks))]
        if max(had) <= share and min(had) >= max(had) - 1:
            most = max(most, sum(racks[owner] in near_to for owner, near_to in zip(owners, partitions, strict=True)))
    assert near == most
