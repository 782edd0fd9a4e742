"""Creates, changes and deletes work queues (queue groups).

The controller leader commits changes, and each node reads its local metadata.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from google.protobuf.empty_pb2 import Empty

from raftmq.core.metadata import queue_groups
from raftmq.core.metadata.cross_protocol_queues import resume_redrive_policies
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.queue_groups import QueueGroupRecord, SetQueueGroup, find
from raftmq.errors import DeadlineExceeded, Outcome, UnknownQueueGroup
from raftmq.internal.v1 import storage_pb2
from raftmq.node.controller.metadata_access import MetadataAccess
from raftmq.node.peer_rpc_registry import PeerMethod
from raftmq.settings import QueueSettings

ENSURE_QUEUE_GROUP = PeerMethod("raftmq.controller/EnsureQueueGroup", storage_pb2.EnsureQueueGroup, Empty)


class QueueGroups:
    """Reads and changes the work queues (queue groups) in the cluster metadata. ``set`` and ``delete`` work only on the
    controller leader, and ``ensure`` works on any node.
    """

    def __init__(self, controller: MetadataAccess) -> None:
        self._controller = controller

    def for_topic(self, topic_id: int) -> Sequence[QueueGroupRecord]:
        """Return the queue groups of a topic, as this node knows them, ordered by number."""
        return self._controller.image.queue_groups_of(topic_id)

    def find_group(self, topic: str, name: str) -> QueueGroupRecord | None:
        image = self._controller.image
        if (record := image.topics.get(topic)) is not None:
            for group in image.queue_groups_of(record.topic_id):
                if group.name == name:
                    return group
        return None

    async def set(self, request: SetQueueGroup, timeout_ms: int, *, validate_only: bool = False) -> QueueGroupRecord:
        """Create or change a queue group, and return its new state.

        Invalid settings raise a validation error. If the change cannot be committed, the errors of
        ``Controller.decide`` are raised.
        """

        def decide(image: MetadataImage) -> Sequence[Event]:
            return resume_redrive_policies(image, queue_groups.set_group(image, request), request.topic)

        if validate_only:
            return _require_group(self._controller.preview(decide), request)
        await self._controller.decide(decide, timeout_ms)
        return _require_group(self._controller.image, request)

    async def delete(self, topic: str, name: str, timeout_ms: int) -> None:
        """Delete a queue group. Raises UnknownTopic or UnknownQueueGroup if it does not exist.

        If the change cannot be committed, the errors of ``Controller.decide`` are raised.
        """
        await self._controller.decide(lambda image: queue_groups.delete_group(image, topic, name), timeout_ms)

    async def ensure(self, topic: str, name: str, timeout_ms: int) -> QueueGroupRecord:
        """Return a queue group, created with default settings if it does not exist. Returns once this node knows the
        group.

        Raises InvalidArgument, UnknownTopic, NoLeader, DeadlineExceeded.
        """
        group = self.find_group(topic, name)
        if group is not None:
            return group
        queue_groups.check_group_name(name)
        deadline = asyncio.get_running_loop().time() + timeout_ms / 1000
        request = storage_pb2.EnsureQueueGroup(topic=topic, name=name)
        await self._controller.call_with_retries(ENSURE_QUEUE_GROUP, request, timeout_ms)
        try:
            async with asyncio.timeout_at(deadline):
                while (group := self.find_group(topic, name)) is None:
                    await self._controller.change()
        except TimeoutError:
            raise DeadlineExceeded(
                f"queue group {name} was created, but this node has not received it yet", outcome=Outcome.NOT_APPLIED
            ) from None
        return group

    async def handle(self, asked: storage_pb2.EnsureQueueGroup, timeout_ms: int) -> Empty:
        """Handle another node's request to create a queue group with default settings unless it exists. This runs on
        the controller leader, on behalf of ``ensure``.
        """
        new_group = SetQueueGroup(asked.topic, asked.name, QueueSettings(), only_new=True)
        await self._controller.decide(lambda image: queue_groups.set_group(image, new_group), timeout_ms)
        return Empty()


def _require_group(image: MetadataImage, request: SetQueueGroup) -> QueueGroupRecord:
    topic = image.topics.get(request.topic)
    group = None if topic is None else find(image, topic.topic_id, request.name)
    if group is None:
        raise UnknownQueueGroup(
            f"queue group {request.name} was saved, but another request deleted it immediately", outcome=Outcome.APPLIED
        )
    return group
