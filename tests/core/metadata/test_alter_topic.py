"""Altering a topic's settings and partitions, and the field that each rejection names."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftmq.common.ids import BootCount, NodeId, ReplicaId, StoreId
from raftmq.core.metadata.events import Event, NodeFenced, NodeRegistered, PartitionsAdded, TopicAltered
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.topics import AlterTopic, CreateTopic, TopicPolicy, alter_topic, create_topic
from raftmq.errors import (
    InvalidArgument,
    NotEnoughReplicas,
    PreconditionFailed,
    RaftmqError,
    UnexpectedVersion,
    UnknownTopic,
)
from raftmq.settings import DepthLimit, Overflow, TopicSettings

POLICY = TopicPolicy()


def image_of_a_topic() -> MetadataImage:
    image = MetadataImage()
    for node in (1, 2, 3):
        replica = ReplicaId(NodeId(node), StoreId(node))
        image = image.replay(NodeRegistered(replica, BootCount(1), "host", 9401, "peer", 9501, 9601, "", 1))
    wish = CreateTopic("t", partitions=2, settings=TopicSettings(max_batch_bytes=4096, retention_ms=60_000))
    [created] = create_topic(image, wish, POLICY)
    return image.replay(created)


IMAGE = image_of_a_topic()
BEFORE = IMAGE.topics["t"]


def altered(**wish: Any) -> list[Event]:
    others = {name: wish.pop(name) for name in [*wish] if name not in TopicSettings.__dataclass_fields__}
    return alter_topic(IMAGE, AlterTopic("t", wish, **others), POLICY)


def refused(**wish: Any) -> RaftmqError:
    with pytest.raises(RaftmqError) as caught:
        altered(**wish)
    return caught.value


@pytest.mark.parametrize(
    ("name", "value", "then"),
    [
        ("min_in_sync_replicas", 3, 3),
        ("max_batch_bytes", 2048, 2048),
        ("max_batch_bytes", 0, POLICY.max_batch_bytes),
        ("retention_ms", 1, 1),
        ("retention_ms", 0, 0),
        ("retention_bytes", 2**40, 2**40),
        ("message_id_window_ms", 5_000, 5_000),
        ("message_id_window_count", 7, 7),
    ],
)
def test_altering_one_topic_setting_keeps_the_others(name: str, value: int, then: int) -> None:
    [event] = altered(**{name: value})
    topic = IMAGE.replay(event).topics["t"]
    changes: dict[str, Any] = {name: then}
    assert topic == replace(BEFORE, version=2, settings=replace(BEFORE.settings, **changes))


def test_altering_a_topic_to_its_current_settings_emits_no_event() -> None:
    assert altered() == []
    assert altered(retention_ms=60_000, max_batch_bytes=4096, min_in_sync_replicas=0, partitions=2) == []


@pytest.mark.parametrize(
    ("wish", "field"),
    [
        ({"partitions": 1}, "partitions"),
        ({"partitions": 0}, "partitions"),
        ({"partitions": 10_001}, "partitions"),
        ({"replication_factor": 2}, "replication_factor"),
        ({"min_in_sync_replicas": 4}, "min_in_sync_replicas"),
        ({"min_in_sync_replicas": 1}, "min_in_sync_replicas"),
        ({"max_batch_bytes": 1}, "max_batch_bytes"),
        ({"retention_bytes": 2**63}, "retention_bytes"),
        ({"message_id_window_ms": 999}, "message_id_window"),
        ({"message_id_window_count": 1_000_001}, "message_id_window_count"),
    ],
)
def test_invalid_topic_alteration_is_rejected_naming_the_field(wish: dict[str, int], field: str) -> None:
    error = refused(**wish, retention_ms=1)
    assert isinstance(error, InvalidArgument)
    assert error.field == field


@pytest.mark.parametrize(
    ("wish", "field"),
    [
        ({"min_compaction_lag_ms": 2, "max_compaction_lag_ms": 1}, "max_compaction_lag"),
        ({"min_dirty_percent": 101}, "min_dirty_percent"),
        ({"cleanup_policy": "compact", "overflow": "drop_oldest", "max_depth_records": 1}, "cleanup_policy"),
    ],
)
def test_invalid_compaction_settings_are_rejected(wish: dict[str, Any], field: str) -> None:
    error = refused(**wish)
    assert isinstance(error, InvalidArgument)
    assert error.field == field


def test_enabling_compaction_keeps_the_stored_retention_setting() -> None:
    [event] = altered(cleanup_policy="compact")
    assert isinstance(event, TopicAltered)
    assert event.settings == replace(BEFORE.settings, cleanup_policy="compact")
    assert (event.settings.compacts, event.settings.deletes) == (True, False)


def test_alter_topic_rejects_an_unexpected_version() -> None:
    error = refused(expected_version=2, retention_ms=1)
    assert isinstance(error, UnexpectedVersion)
    assert error.metadata == {"version": "1"}
    [event] = altered(expected_version=1, retention_ms=1)
    image = IMAGE.replay(event)
    with pytest.raises(UnexpectedVersion):
        alter_topic(image, AlterTopic("t", {"retention_ms": 2}, expected_version=1), POLICY)
    assert alter_topic(image, AlterTopic("t", {"retention_ms": 2}, expected_version=2), POLICY)


def test_altering_an_unknown_topic_is_rejected() -> None:
    with pytest.raises(UnknownTopic):
        alter_topic(IMAGE, AlterTopic("nope"), POLICY)


def test_altering_a_topic_without_a_deduplication_window_gives_it_the_default_window() -> None:
    settings = replace(BEFORE.settings, message_id_window_ms=0, message_id_window_count=0)
    old = replace(IMAGE, topics={"t": replace(BEFORE, settings=settings)})
    [event] = alter_topic(old, AlterTopic("t", {"retention_ms": 5}), POLICY)
    assert isinstance(event, TopicAltered)
    assert (event.settings.message_id_window_ms, event.settings.message_id_window_count) == (
        POLICY.message_id_window_ms,
        POLICY.message_id_window_count,
    )


def test_altering_a_depth_limit_changes_only_the_given_fields() -> None:
    [first] = altered(max_depth_records=10, overflow="sample")
    assert isinstance(first, TopicAltered)
    assert first.settings.depth == DepthLimit(max_records=10, overflow=Overflow.SAMPLE)
    image = IMAGE.replay(first)
    [second] = alter_topic(image, AlterTopic("t", {"max_depth_bytes": 7, "sample_one_in": 3}), POLICY)
    assert isinstance(second, TopicAltered)
    assert second.settings.depth == DepthLimit(10, 7, 0, Overflow.SAMPLE, 3)
    assert altered(max_depth_records=0, overflow="reject") == []


@pytest.mark.parametrize(
    ("field", "name", "value"),
    [
        ("depth.max_records", "max_depth_records", 2**64 - 1),
        ("depth.overflow", "overflow", "burst"),
        ("depth.sample_one_in", "sample_one_in", 1),
    ],
)
def test_invalid_depth_limit_is_rejected(field: str, name: str, value: object) -> None:
    error = refused(**{name: value})
    assert (error.field, name in error.message) == (field, True)


def test_internal_topic_cannot_be_altered() -> None:
    with pytest.raises(InvalidArgument) as caught:
        alter_topic(IMAGE, AlterTopic("__groups", {"retention_ms": 1000}), POLICY)
    assert caught.value.field == "name"


# -- more partitions ---------------------------------------------------------------------------------------------------


def test_added_partitions_are_balanced_and_existing_ones_do_not_move() -> None:
    [event] = altered(partitions=6)
    assert isinstance(event, PartitionsAdded)
    topic = IMAGE.replay(event).topics["t"]
    assert topic.partitions[:2] == BEFORE.partitions
    assert [partition.partition for partition in topic.partitions] == list(range(6))
    assert all(len({replica.node for replica in partition.replicas}) == 3 for partition in topic.partitions)
    leaders = [partition.replicas[0].node for partition in topic.partitions]
    assert sorted(map(leaders.count, (1, 2, 3))) == [2, 2, 2]


def test_settings_and_partition_count_can_be_altered_together() -> None:
    first, second = altered(partitions=3, retention_ms=5)
    image = IMAGE.replay(first).replay(second)
    topic = image.topics["t"]
    assert (len(topic.partitions), topic.settings.retention_ms, topic.version) == (3, 5, 3)
    assert alter_topic(image, AlterTopic("t", {"retention_ms": 5}, partitions=3), POLICY) == []


def test_adding_partitions_respects_the_cluster_partition_limit() -> None:
    few = replace(POLICY, partitions_total_max=4)
    assert alter_topic(IMAGE, AlterTopic("t", partitions=4), few)
    with pytest.raises(PreconditionFailed) as caught:
        alter_topic(IMAGE, AlterTopic("t", partitions=5), few)
    assert caught.value.field == "partitions"


def test_adding_partitions_needs_a_majority_of_their_replicas_up() -> None:
    one_down = IMAGE.replay(NodeFenced(NodeId(3)))
    (added,) = alter_topic(one_down, AlterTopic("t", partitions=3), POLICY)
    assert [sorted(replica.node for replica in partition.replicas) for partition in added.partitions] == [[1, 2, 3]]
    with pytest.raises(NotEnoughReplicas):
        alter_topic(one_down.replay(NodeFenced(NodeId(2))), AlterTopic("t", partitions=3), POLICY)
