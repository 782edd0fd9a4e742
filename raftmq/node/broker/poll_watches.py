"""Watches the partitions of consumer group members for records. See ``partition_watches``."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId
from raftmq.node.broker.dispatch.deadlines import LEADER_WAIT_MS, CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.partition_watches import CHECK_S, WATCH_MS, PartitionWatches
from raftmq.v1 import broker_pb2


@frozen
class ReadPosition:
    """The position from which to read a partition."""

    topic: str
    topic_id: int
    partition: int
    offset: int
    has_more: bool = False
    missed: int = 0
    """Records that were removed before the group had read them."""

    def raft_group(self, view: MetadataView) -> GroupId | None:
        """Return the partition's Raft group, or None if this node does not know it."""
        topic = view.image.topics.get(self.topic)
        if topic is None or topic.topic_id != self.topic_id or self.partition >= len(topic.partitions):
            return None
        return topic.partitions[self.partition].group

    def fetch_request(self, max_bytes: int, wait_ms: int) -> broker_pb2.FetchRequest:
        request = broker_pb2.FetchRequest(
            topic=self.topic, topic_id=self.topic_id, partition=self.partition, offset=self.offset, max_bytes=max_bytes
        )
        request.kafka_batches = True
        request.max_wait.FromMilliseconds(wait_ms)
        return request


News = tuple[ReadPosition, broker_pb2.FetchResponse | None]
"""A position that is worth fetching from, and the first batch there if its watch has fetched that. The node has fetched
it as itself, and other polls may share it."""


class PollWatches:
    """A watch is a long Fetch of one batch, and its key is the offset."""

    def __init__(self, view: MetadataView, dispatcher: CallDispatcher) -> None:
        self._view = view
        self._dispatcher = dispatcher
        self._watches = PartitionWatches(view.replicas, dispatcher.scheduler)

    def is_at_end(self, position: ReadPosition) -> bool:
        """Return whether a watch knows that there are no records at `position`."""
        group = position.raft_group(self._view)
        return group is not None and self._watches.find(group, position.offset) is not None

    def watch(self, position: ReadPosition) -> asyncio.Task[Any] | None:
        """Return the watch of `position`, which is started if necessary, or None if the partition is unknown."""
        group = position.raft_group(self._view)
        return None if group is None else self._watches.start(group, position.offset, partial(self._fetch, position))

    async def wait(self, positions: Sequence[ReadPosition], waiting: CallContext) -> News | None:
        """Return the first news of any of `positions`, or None at the deadline of `waiting`."""
        watched: dict[asyncio.Task[Any], ReadPosition] = {}
        for position in positions:
            if (task := self.watch(position)) is None:
                return position, None
            watched[task] = position
        while waiting.remaining_ms:
            timeout_s = min(CHECK_S, waiting.remaining_ms / 1000)
            ended, _ = await asyncio.wait(watched, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            for task, position in watched.items():
                if task in ended:
                    return position, None if task.cancelled() or task.exception() else task.result()
                if not ended and not self.is_at_end(position):
                    return position, None
        return None

    async def _fetch(self, position: ReadPosition) -> broker_pb2.FetchResponse | None:
        context = CallContext.for_new_call(WATCH_MS + 2 * LEADER_WAIT_MS, NODE, wait_for_leader=False)
        response = await self._dispatcher.call(rpc_methods.FETCH, position.fetch_request(1, WATCH_MS), context)
        return None if response.next_offset == position.offset else response
