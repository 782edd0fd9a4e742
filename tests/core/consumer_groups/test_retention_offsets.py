"""The offset of the slowest consumer group in each partition, which retention uses."""

from __future__ import annotations

from raftmq.common.ids import Offset
from raftmq.core.consumer_groups.commands import Commit, DeleteGroup
from raftmq.core.consumer_groups.retention_offsets import (
    LEFT,
    NOBODY,
    ConsumerProgress,
    merge_progress,
    progress_by_partition,
)
from raftmq.core.consumer_groups.types import Position, TopicMetadata, TopicPartition
from tests.core.consumer_groups.build import ORDERS, Log, joining, key

OTHER = 8


def committed(*positions: tuple[TopicPartition, int]) -> Commit:
    return Commit("", 0, tuple((at, Position(offset)) for at, offset in positions))


def test_retention_tracks_each_partitions_slowest_consumer_group_and_flags_groups_without_a_commit() -> None:
    log = Log()
    log.do(committed((key(0), 5), (key(1), 9), (key(0, OTHER), 1)), group="fast")
    log.do(committed((key(0), 3)), group="slow")
    groups = log.machine.groups.values()
    assert progress_by_partition(groups, {ORDERS.topic_id}) == {
        key(0): ConsumerProgress(3, False, "slow"),
        key(1): ConsumerProgress(9, False, "fast"),
    }
    log.do(joining("m"), group="slow")
    assert progress_by_partition(groups, {ORDERS.topic_id}) == {
        key(0): ConsumerProgress(3, False, "slow", needed_by_members=3),
        key(1): ConsumerProgress(9, True, "fast", needed_by_members=0),
        key(2): ConsumerProgress(None, True, needed_by_members=0),
        key(3): ConsumerProgress(None, True, needed_by_members=0),
    }
    assert progress_by_partition(groups, {OTHER}) == {key(0, OTHER): ConsumerProgress(1, False, "fast")}
    assert progress_by_partition(groups, set()) == {}


def test_group_that_unsubscribed_from_a_topic_holds_back_retention_but_is_not_listed_as_slowest() -> None:
    log = Log()
    log.do(committed((key(0, OTHER), 3), (key(1, OTHER), 3)), group="left")
    log.do(committed((key(1, OTHER), 7)), group="slow")
    ids, topics = {ORDERS.topic_id, OTHER}, [ORDERS, TopicMetadata("other", OTHER, 2)]
    before = progress_by_partition(log.machine.groups.values(), ids, topics)
    assert before[key(0, OTHER)] == ConsumerProgress(3, False, "left"), "it may come back: it has no members"
    log.do(joining("m"), group="left")
    found = progress_by_partition(log.machine.groups.values(), ids, topics)
    assert found[key(0, OTHER)] == ConsumerProgress(3, slowest=LEFT)
    assert found[key(1, OTHER)] == ConsumerProgress(3, False, "slow", Offset(7))


def test_deleted_group_does_not_hold_back_retention() -> None:
    log = Log()
    log.do(committed((key(0), 5)), group="fast")
    log.do(committed((key(0), 3)), group="slow")
    log.do(DeleteGroup(), group="slow")
    assert progress_by_partition(log.machine.groups.values(), {ORDERS.topic_id}) == {
        key(0): ConsumerProgress(5, False, "fast")
    }


def test_retention_merges_group_offsets_from_two_coordinators_by_keeping_the_lower_one() -> None:
    assert merge_progress(NOBODY, NOBODY) == NOBODY
    assert merge_progress(ConsumerProgress(4, False, "a"), ConsumerProgress(None, True)) == ConsumerProgress(
        4, True, "a"
    )
    assert merge_progress(ConsumerProgress(4, True, "a"), ConsumerProgress(2, False, "b")) == ConsumerProgress(
        2, True, "b"
    )
    assert merge_progress(ConsumerProgress(4, False, "b"), ConsumerProgress(4, False, "a")) == ConsumerProgress(
        4, False, "b"
    )
