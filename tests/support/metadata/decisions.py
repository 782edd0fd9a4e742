"""Builds node registrations and metadata images for tests of the controller's decisions."""

from __future__ import annotations

import dataclasses
from typing import Any

from raftmq.common.ids import BootCount, NodeId, ReplicaId, StoreId
from raftmq.core.metadata.events import (
    Event,
    NodeRegistered,
)
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.topics import TopicPolicy

POLICY = TopicPolicy()


def replica(node: int) -> ReplicaId:
    return ReplicaId(NodeId(node), StoreId(0xABC0 + node))


def registration(node: int, **changes: Any) -> NodeRegistered:
    event = NodeRegistered(replica(node), BootCount(1), "host", 9401, "peer", 9501, 9601, "", 1)
    return dataclasses.replace(event, **changes)


def replayed(image: MetadataImage, happened: list[Event]) -> MetadataImage:
    for event in happened:
        image = image.replay(event)
    return image


def cluster(nodes: int) -> MetadataImage:
    return replayed(MetadataImage(), [registration(node) for node in range(1, nodes + 1)])
