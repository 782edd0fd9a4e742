"""A controller decision that allocates producer ids."""

from __future__ import annotations

from collections.abc import Sequence

from raftmq.common.ids import NodeId
from raftmq.core.metadata import nodes
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.image import MetadataImage


def allocating(image: MetadataImage) -> Sequence[Event]:
    return nodes.allocate_producer_ids(image, NodeId(1))
