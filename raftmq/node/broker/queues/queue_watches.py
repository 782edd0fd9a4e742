"""Watches the partitions of queue groups for messages, without leasing any. See ``partition_watches``."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from functools import partial
from weakref import WeakValueDictionary

from raftmq.common.ids import GroupId
from raftmq.core.metadata.image import PartitionRecord, TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.node.background_tasks import complete_future
from raftmq.node.broker.dispatch.routing import Forwarder
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.partition_watches import WATCH_MS, PartitionWatches
from raftmq.node.peer_rpc_registry import PeerMethod
from raftmq.v1 import queue_pb2

WATCH_QUEUE = PeerMethod("raftmq.queues/Watch", queue_pb2.ReceiveRequest, queue_pb2.ReceiveResponse)
"""The request names a partition and a group. The response's ``ready`` is 1 if a Receive may get messages, and 0 if the
group stayed idle."""
MARGIN_MS = 5_000


class QueueWatches(PartitionWatches):
    def __init__(self, view: MetadataView, forwarder: Forwarder) -> None:
        super().__init__(view.replicas, view.local_partitions.scheduler)
        self._view = view
        self._forwarder = forwarder
        self._lines: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()
        self.peer_methods = WATCH_QUEUE.handled_by(self._wait_until_not_idle)

    def line(self, key: Hashable) -> asyncio.Lock:
        """Return the line of the idle calls with this key. Its holder waits for the watches on their behalf."""
        return self._lines.setdefault(key, asyncio.Lock())

    def watch(self, topic: TopicRecord, partition: PartitionRecord, group: QueueGroupRecord) -> None:
        """Watch a partition under the key ``group.id``."""
        request = queue_pb2.ReceiveRequest(
            topic=topic.name, topic_id=topic.topic_id, group=group.name, partition=partition.partition
        )
        self.start(partition.group, group.id, partial(self._has_messages, partition.group, request))

    async def _has_messages(self, partition: GroupId, request: queue_pb2.ReceiveRequest) -> bool:
        leader = self._view.replicas.leader_of(partition)
        if leader is None:
            return True
        node = leader[0]
        if node == self._view.controller.node_id:
            response = await self._wait_until_not_idle(request, WATCH_MS)
        else:
            response = await WATCH_QUEUE.call(
                partial(self._forwarder.forward_own_call, node), request, WATCH_MS + MARGIN_MS
            )
        return response.ready > 0

    async def _wait_until_not_idle(
        self, request: queue_pb2.ReceiveRequest, timeout_ms: int
    ) -> queue_pb2.ReceiveResponse:
        """Wait, as the partition's leader, until the group is not idle."""
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        partition = self._view.partition(topic, request.partition)
        record = self._view.controller.queue_groups.find_group(request.topic, request.group)
        group = None if record is None else self._view.queues.idle(partition.group, record)
        if group is None:
            return queue_pb2.ReceiveResponse(ready=1)
        changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        watcher = partial(complete_future, changed, None)
        group.watch(watcher)
        try:
            await asyncio.wait([changed], timeout=min(timeout_ms, WATCH_MS) / 1000)
        finally:
            group.watchers.pop(watcher, None)
        return queue_pb2.ReceiveResponse(ready=int(changed.done()))
