"""Builds metadata images for tests of balancing."""

from __future__ import annotations

from collections.abc import Collection

from raftmq.common.ids import GroupId, NodeId, PartitionId
from raftmq.core.metadata.events import PartitionAssigned, TopicCreated
from raftmq.core.metadata.image import MetadataImage
from raftmq.settings import TopicSettings
from tests.support.metadata.decisions import registration, replayed, replica

InSync = dict[GroupId, Collection[NodeId]]


def topic(image: MetadataImage, name: str, *partitions: tuple[int, ...]) -> MetadataImage:
    """Add a topic whose partitions have their replicas on these nodes."""
    assigned = tuple(
        PartitionAssigned(GroupId(image.next_group_id + number), PartitionId(number), tuple(map(replica, nodes)))
        for number, nodes in enumerate(partitions)
    )
    created = TopicCreated(image.next_topic_id, name, len(partitions[0]), assigned, TopicSettings(1, 1024))
    return image.replay(created)


def cluster(*racks: str) -> MetadataImage:
    """Return an image with one node in each of these racks."""
    return replayed(MetadataImage(), [registration(number, rack=rack) for number, rack in enumerate(racks, 1)])


def healthy(image: MetadataImage) -> InSync:
    return {partition.group: [item.node for item in partition.replicas] for _, partition in image.partitions()}
