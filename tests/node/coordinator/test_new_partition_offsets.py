"""A group that has read a topic reads added partitions from their first record, regardless of its start setting."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.core.consumer_groups.commands import Commit, Leave, SetClassicMembers, classic_members_from_proto
from raftmq.core.consumer_groups.types import Position, TopicPartition
from raftmq.core.metadata.image import MetadataImage
from raftmq.internal.v1 import groups_pb2
from raftmq.node.coordinator.new_partition_offsets import LATE_MS
from tests.node.broker.fakes import image_of, topic_record
from tests.support.coordinator.coordinator import AT, ORDERS, Setting, setting

__all__ = ["setting"]


def grown(added_ms: int, partitions: int = 3) -> MetadataImage:
    """`ORDERS` with more partitions."""
    topic = topic_record("orders", list(range(1, partitions + 1)))
    added = [replace(partition, added_ms=added_ms) for partition in topic.partitions[2:]]
    return image_of(replace(topic, partitions=(*topic.partitions[:2], *added)))


def offsets(setting: Setting) -> dict[int, int]:
    group = setting.coordinator.group(AT, "g")
    return {key.partition: committed.position.offset for key, committed in sorted(group.offsets.items())}


async def commit(setting: Setting, *partitions: int, member: str = "", epoch: int = 0) -> None:
    positions = tuple((TopicPartition(ORDERS.topic_id, number), Position(5)) for number in partitions)
    await setting.coordinator.change(AT, "g", Commit(member, epoch, positions), 5_000)


async def test_added_partition_is_assigned_with_a_committed_offset_of_zero(setting: Setting) -> None:
    await setting.beat(AT, "a")
    setting.image = grown(setting.clock.wall_ms())
    await setting.look()
    assert await setting.beat(AT, "a", 1, 0, 1) == (2, [0, 1, 2])
    assert offsets(setting) == {2: 0}
    setting.image = image_of(ORDERS)  # of a coordinator that has yet to hear of it
    await setting.look()
    assert await setting.beat(AT, "a", 2, 0, 1, 2) == (2, [0, 1, 2])


async def test_join_right_after_partitions_are_added_commits_offset_zero_for_them(setting: Setting) -> None:
    await setting.beat(AT, "a")
    setting.image = grown(setting.clock.wall_ms())
    await setting.beat(AT, "b")
    assert offsets(setting) == {2: 0}


async def test_empty_group_starts_added_partitions_at_offset_zero(setting: Setting) -> None:
    await setting.beat(AT, "a")
    await commit(setting, 0, 1, member="a", epoch=1)
    await setting.coordinator.change(AT, "g", Leave("a"), 5_000)
    setting.image = grown(setting.clock.wall_ms())
    await setting.beat(AT, "b")
    assert offsets(setting) == {0: 5, 1: 5, 2: 0}


@pytest.mark.parametrize("has_members", [False, True])
async def test_kafka_classic_group_starts_added_partitions_at_offset_zero(setting: Setting, has_members: bool) -> None:
    if has_members:
        members = [groups_pb2.ClassicMember(member_id="k")]
        classic = classic_members_from_proto(groups_pb2.ClassicGroup(generation=3, members=members))
        await setting.coordinator.change(AT, "g", SetClassicMembers(classic), 5_000)
    await commit(setting, 0, 1, member="k" if has_members else "", epoch=3 * has_members)
    setting.image = grown(setting.clock.wall_ms(), partitions=4)
    await setting.look()
    assert offsets(setting) == {0: 5, 1: 5, 2: 0, 3: 0}
    entries = setting.coordinator.proposals.entries
    await setting.look()
    assert setting.coordinator.proposals.entries == entries


async def test_added_partitions_get_offset_zero_only_in_existing_groups_that_read_the_whole_topic(
    setting: Setting,
) -> None:
    setting.image = grown(max(1, setting.clock.wall_ms() - LATE_MS))
    await commit(setting, 0, 1)
    await setting.look()
    assert offsets(setting) == {0: 5, 1: 5}
    setting.image = grown(setting.clock.wall_ms() + 1, partitions=4)
    await setting.look()
    assert offsets(setting) == {0: 5, 1: 5, 2: 0, 3: 0}
    await setting.coordinator.change(
        AT, "h", Commit("", 0, ((TopicPartition(ORDERS.topic_id, 0), Position(1)),)), 5_000
    )
    setting.image = grown(setting.clock.wall_ms() + 1, partitions=5)
    await setting.look()
    assert len(setting.coordinator.group(AT, "h").offsets) == 1
