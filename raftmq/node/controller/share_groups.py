"""Changes the records of Kafka's share groups from any node. Callers authorize their clients first."""

from __future__ import annotations

from collections.abc import Mapping

from google.protobuf.empty_pb2 import Empty

from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.core.metadata.queue_groups import SetQueueGroup
from raftmq.core.metadata.share_groups import ShareGroupSet, set_share_group
from raftmq.errors import NotReady, UnexpectedVersion
from raftmq.internal.v1 import storage_pb2
from raftmq.node.controller.metadata_access import MetadataAccess
from raftmq.node.peer_rpc_registry import PeerMethod
from raftmq.settings import QUEUE_GROUP_SETTINGS, QueueSettings

SET_SHARE_GROUP = PeerMethod("raftmq.controller/SetShareGroup", storage_pb2.SetShareGroup, Empty)


async def compare_and_set_group(
    controller: MetadataAccess,
    expected: ShareGroupSet,
    group: ShareGroupSet,
    new_queue_groups: Mapping[str, QueueSettings],
    timeout_ms: int,
) -> bool:
    """Replace the record `expected` with `group`, and create new queue groups, which are keyed by topic.

    Return False if the request was based on stale metadata. In either case, this node's metadata is then up to date.
    Raises the errors of ``set_share_group``, and those of an unavailable controller.
    """
    request = storage_pb2.SetShareGroup(expected=to_fields(expected), group=to_fields(group))
    for topic, settings in new_queue_groups.items():
        QUEUE_GROUP_SETTINGS.to_log(settings, request.new_queue_groups.add(topic=topic).settings)
    is_set = True
    try:
        await controller.ask_leader(SET_SHARE_GROUP, request, timeout_ms)
    except UnexpectedVersion:
        is_set = False
    if not await controller.catch_up(timeout_ms):
        raise NotReady(f"this node has not yet received the current state of share group {group.name}")
    return is_set


async def handle_set_share_group(
    controller: MetadataAccess, request: storage_pb2.SetShareGroup, timeout_ms: int
) -> Empty:
    expected = from_message(ShareGroupSet, request.expected)
    group = from_message(ShareGroupSet, request.group)
    new = [
        SetQueueGroup(queue_group.topic, group.name, QUEUE_GROUP_SETTINGS.from_log(queue_group.settings))
        for queue_group in request.new_queue_groups
    ]
    await controller.decide(lambda image: set_share_group(image, expected, group, new), timeout_ms)
    return Empty()
