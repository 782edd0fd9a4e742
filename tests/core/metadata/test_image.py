"""The metadata image: the effect of each event, immutability, and inconsistent events."""

from __future__ import annotations

import dataclasses

import pytest

from raftmq.common.ids import BootCount, GroupId, LogIndex, NodeId, PartitionId, ProducerId
from raftmq.core.metadata.events import (
    AssignmentChanged,
    ClusterVersionRaised,
    Event,
    NodeFenced,
    NodeUnfenced,
    PartitionAssigned,
    PartitionsAdded,
    ProducerIdsAllocated,
    TopicAltered,
    TopicCreated,
    TopicDeleted,
)
from raftmq.core.metadata.image import MetadataImage, NodeRecord, PartitionRecord
from raftmq.core.metadata.queue_groups import QueueGroupSet
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.settings import QueueSettings, TopicSettings
from tests.support.metadata.image import added, created, image_of, registered, replica


def test_initial_cluster_metadata_has_no_nodes_or_topics_and_its_id_counters_start_at_1() -> None:
    image = MetadataImage()
    assert (image.version, image.nodes, image.topics, image.groups) == (0, {}, {}, {})
    assert (image.next_group_id, image.next_topic_id, image.next_producer_id, image.cluster_version) == (1, 1, 1, 1)


def test_node_registration_event_adds_the_nodes_addresses_and_rack_to_the_cluster_metadata() -> None:
    image = image_of(registered(4, rack="r1"))
    assert image.nodes == {
        4: NodeRecord(replica(4), BootCount(1), "host", 9401, "peer", 9501, 9601, "r1", 1, False),
    }


def test_fenced_node_stays_fenced_in_the_cluster_metadata_when_it_registers_again() -> None:
    image = image_of(registered(4), NodeFenced(NodeId(4)), registered(4, boot=2, host="elsewhere"))
    node = image.nodes[NodeId(4)]
    assert (node.fenced, node.boot_count, node.host) == (True, 2, "elsewhere")
    assert not image.replay(NodeUnfenced(NodeId(4))).nodes[NodeId(4)].fenced


def test_topic_is_found_by_name_and_by_raft_group() -> None:
    image = image_of(created(1, "a", 1), created(2, "b", 3, partitions=3))
    assert sorted(image.topics) == ["a", "b"]
    assert (image.next_group_id, image.next_topic_id) == (6, 3)
    found = image.partition(GroupId(4))
    assert found is not None
    topic, partition = found
    assert topic is image.topics["b"]
    assert partition == PartitionRecord(GroupId(4), PartitionId(1), (replica(1), replica(2)))
    assert image.partition(GroupId(6)) is None


def test_deleted_topics_ids_are_not_reused() -> None:
    image = image_of(created(1, "a", 1), created(2, "b", 3), TopicDeleted(1))
    assert sorted(image.topics) == ["b"]
    assert sorted(image.groups) == [3, 4]
    assert image.partition(GroupId(1)) is None
    again = image.replay(created(3, "a", 5))
    assert again.topics["a"].topic_id == 3
    assert sorted(again.groups) == [3, 4, 5, 6]


def test_assignment_change_replaces_one_partitions_replicas() -> None:
    image = image_of(created(1, "a", 1), AssignmentChanged(GroupId(2), (replica(3),)))
    assert [partition.replicas for partition in image.topics["a"].partitions] == [
        (replica(1), replica(2)),
        (replica(3),),
    ]


def test_metadata_events_advance_the_next_producer_id_and_the_cluster_version() -> None:
    image = image_of(ProducerIdsAllocated(NodeId(1), ProducerId(1), 1000), ClusterVersionRaised(3))
    assert (image.next_producer_id, image.cluster_version) == (1001, 3)


def test_adding_partitions_keeps_the_existing_ones() -> None:
    before = image_of(registered(1), created(1, "a", 1), created(2, "b", 3))
    image = before.replay(added(1, 5, 2))
    topic = image.topics["a"]
    assert topic.partitions[:2] == before.topics["a"].partitions
    assert (topic.partitions[2].group, topic.partitions[2].added_ms, topic.version) == (5, 7, 2)
    assert image.partition(GroupId(5)) == (topic, topic.partitions[2])
    assert image.next_group_id == 6
    queue = image.replay(QueueGroupSet(1, 1, "workers", QueueSettings())).queue_groups[1]
    assert queue.added_from == 6, "the next one that is added"
    assert image.replay(TopicDeleted(1)).groups == before.replay(TopicDeleted(1)).groups


def test_cluster_metadata_is_immutable_and_replaying_an_event_returns_a_changed_copy() -> None:
    before = image_of(registered(1), created(1, "a", 1))
    copy = (dict(before.nodes), dict(before.topics), dict(before.groups), before.digest())
    for event in (registered(2), NodeFenced(NodeId(1)), created(2, "b", 3), TopicDeleted(1)):
        assert before.replay(event) != before
    assert (dict(before.nodes), dict(before.topics), dict(before.groups), before.digest()) == copy
    with pytest.raises(TypeError):
        before.nodes[NodeId(9)] = before.nodes[NodeId(1)]  # type: ignore[index]
    with pytest.raises(dataclasses.FrozenInstanceError):
        before.version = LogIndex(1)  # type: ignore[misc]


@pytest.mark.parametrize(
    "event",
    [
        NodeFenced(NodeId(9)),
        NodeUnfenced(NodeId(9)),
        created(2, "a", 3),  # the name is taken
        created(1, "b", 3),  # the topic id is used up
        created(3, "b", 3),
        created(2, "b", 2),  # the groups are used up
        created(2, "b", 4),
        dataclasses.replace(created(2, "b", 3), partitions=created(2, "b", 3).partitions[::-1]),
        TopicCreated(2, "b", 1, (PartitionAssigned(GroupId(3), PartitionId(0), ()),), TopicSettings()),
        TopicDeleted(2),
        TopicAltered(2, TopicSettings()),
        added(2, 3, 2),  # there is no such topic
        added(1, 4, 2),  # a group's number is left out
        added(1, 3, 1),  # the partition is there
        added(1, 3, 3),
        PartitionsAdded(1, (PartitionAssigned(GroupId(3), PartitionId(2), ()),), 7),
        ProducerIdsAllocated(NodeId(1), ProducerId(2), 1000),
        ProducerIdsAllocated(NodeId(1), ProducerId(1), 0),
        ClusterVersionRaised(1),
        AssignmentChanged(GroupId(3), (replica(1),)),
        AssignmentChanged(GroupId(1), ()),
    ],
)
def test_replaying_a_node_or_topic_event_that_contradicts_the_metadata_raises_a_fatal_error(event: Event) -> None:
    image = image_of(registered(1), created(1, "a", 1))
    with pytest.raises(PoisonEntry):
        image.replay(event)


def test_metadata_digest_depends_on_content_not_on_event_order() -> None:
    one = image_of(registered(1), registered(2), created(1, "a", 1))
    other = image_of(registered(2), created(1, "a", 1), registered(1))
    assert one.digest() == other.digest()
    different = [one.with_version(LogIndex(5)), one.replay(NodeFenced(NodeId(1))), one.replay(ClusterVersionRaised(2))]
    assert len({image.digest() for image in (one, *different)}) == 4
