"""Deduplication by message id across an increase in a topic's partition count.

Each partition detects duplicates by message id, but the choice of partition depends on the partition count. A retry
after the topic has grown would reach other partitions and be appended twice. While partitions still remember ids from
before the change, the records are therefore first offered to their former partitions with an impossible expected
offset. This probe appends nothing: a partition that knows the records returns their receipt, and any other rejects the
offset. If a partition knows them, the whole request is partitioned as it was before.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from copy import deepcopy

from raftmq.common import rpc_methods
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.partition.message_deduplication import DEFAULT_WINDOW
from raftmq.errors import InvalidArgument, UnexpectedOffset
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import FanOut, Responders, SubRequest
from raftmq.node.broker.dispatch.request_validation import OFFSET_MAX
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.produce import TIMEOUT_MAX_MS, ProduceMethod
from raftmq.node.io_interfaces import Clock
from raftmq.v1 import broker_pb2


class DeduplicatingProduce:
    def __init__(self, producing: ProduceMethod, view: MetadataView, dispatcher: CallDispatcher, clock: Clock) -> None:
        self._produce_method = producing
        self._view = view
        self._dispatcher = dispatcher
        self._clock = clock

    def target(self, request: broker_pb2.ProduceRequest) -> Responders:
        """Return where to route a produce request, or None if this node must first look for its message id in other
        partitions.

        That lookup is needed when the topic recently had fewer partitions; otherwise ``ProduceMethod.target`` decides.
        """
        is_open = request.message_id and not request.HasField("partition") and not request.no_forward
        if is_open and former_partition_counts(self._view.topic(request.topic), self._clock.wall_ms()):
            return None
        return self._produce_method.target(request)

    async def produce(self, request: broker_pb2.ProduceRequest, context: CallContext) -> broker_pb2.ProduceResponse:
        """Handle a produce request. If it names a partition, append the records there as the leader. Otherwise forward
        them to partitions chosen so that a retry is recognized as a duplicate even after partitions were added.
        """
        if request.HasField("partition"):
            return await self._produce_method.produce(request, context)
        topic = self._view.topic(request.topic)
        dispatcher = self._dispatcher
        parts = await self._split_by_partition(request, topic, context)
        if len(parts) == 1:
            return await dispatcher.call(rpc_methods.PRODUCE, parts[0].request, context)
        plan = FanOut(parts, self._produce_method.merge_responses, TIMEOUT_MAX_MS)
        merged: broker_pb2.ProduceResponse = await dispatcher.fan_out(rpc_methods.PRODUCE, plan, context)
        return merged

    async def _split_by_partition(
        self, request: broker_pb2.ProduceRequest, topic: TopicRecord, context: CallContext
    ) -> list[SubRequest]:
        """Split `request` by partition.

        A retry is split by the partition count of its first attempt, so it is deduplicated.

        The original split is the one for which partitions know the most records, since any other can at best share some
        parts with it. If another shares all known parts, the remaining records are stored nowhere, and either split is
        safe.
        """
        present = self._produce_method.parts(request, topic, len(topic.partitions))
        ways = [
            self._produce_method.parts(request, topic, count)
            for count in former_partition_counts(topic, self._clock.wall_ms())
        ]
        ways = [way for way in ways if _record_placement(way) != _record_placement(present)]
        counts = [await self._count_duplicates(way, context) for way in ways]
        if not any(counts) or max(counts) <= await self._count_duplicates(present, context):
            return present
        return ways[counts.index(max(counts))]

    async def _count_duplicates(self, parts: Sequence[SubRequest], context: CallContext) -> int:
        """Ask the target partitions of `parts` whether they already have the request's message id, without appending
        anything. Return the number of records in the parts for which they do.
        """

        async def ask(part: SubRequest) -> int:
            offered = deepcopy(part.request)
            offered.expected_offset = OFFSET_MAX
            try:
                await self._dispatcher.call(rpc_methods.PRODUCE, offered, context)
            except UnexpectedOffset, InvalidArgument:  # InvalidArgument: other records have this id
                return 0
            return len(part.about)

        return sum(await asyncio.gather(*map(ask, parts)))


def _record_placement(parts: Sequence[SubRequest]) -> list[tuple[int, Sequence[int]]]:
    return [(part.request.partition, part.about) for part in parts]


def former_partition_counts(topic: TopicRecord, now_ms: int) -> list[int]:
    """Return the partition counts that the topic had earlier in its deduplication window, latest first."""
    if not topic.partitions[-1].added_ms:
        return []
    since = now_ms - (topic.settings.message_id_window_ms or DEFAULT_WINDOW.age_ms)
    return [
        partition.partition
        for before, partition in reversed(list(zip(topic.partitions, topic.partitions[1:], strict=False)))
        if partition.added_ms > max(before.added_ms, since)
    ]
