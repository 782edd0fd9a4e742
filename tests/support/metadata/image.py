"""Builds metadata events, and images from them."""

from __future__ import annotations

import dataclasses

from raftmq.common.ids import BootCount, GroupId, NodeId, PartitionId, ReplicaId, StoreId
from raftmq.core.metadata.events import (
    Event,
    NodeRegistered,
    PartitionAssigned,
    PartitionsAdded,
    TopicCreated,
)
from raftmq.core.metadata.image import MetadataImage
from raftmq.settings import TopicSettings


def replica(node: int, store: int = 7) -> ReplicaId:
    return ReplicaId(NodeId(node), StoreId(store))


def registered(node: int, boot: int = 1, **changes: str) -> NodeRegistered:
    event = NodeRegistered(replica(node), BootCount(boot), "host", 9401, "peer", 9501, 9601, "", 1)
    return dataclasses.replace(event, **changes)  # type: ignore[arg-type]


def created(topic_id: int, name: str, first_group: int, partitions: int = 2) -> TopicCreated:
    assigned = (
        PartitionAssigned(GroupId(first_group + number), PartitionId(number), (replica(1), replica(2)))
        for number in range(partitions)
    )
    return TopicCreated(topic_id, name, 2, tuple(assigned), TopicSettings(2, 1 << 20))


def image_of(*happened: Event) -> MetadataImage:
    image = MetadataImage()
    for event in happened:
        image = image.replay(event)
    return image


def added(topic_id: int, group: int, partition: int) -> PartitionsAdded:
    return PartitionsAdded(topic_id, (PartitionAssigned(GroupId(group), PartitionId(partition), (replica(1),)),), 7)
