"""Requests with a message id that come again after their topic has got more partitions.

Each partition tells repeated records by their message id. To which partitions records belong depends on how many there
are: sent again after the topic has grown, they would reach others, and be appended twice. So for as long as partitions
remember ids of the time before, the records are first offered to the partitions to which they belonged then, at an
offset that no partition has. That appends nothing: a partition that knows them answers with their receipt, any other
refuses the offset. Where one knows them, the whole request goes the way that it went before.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from copy import deepcopy

from raftmq.core.metadata.image import TopicRecord
from raftmq.core.partition.message_ids import DEFAULT_WINDOW
from raftmq.errors import InvalidArgument, UnexpectedOffset
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.fields import OFFSET_MAX
from raftmq.node.broker.dispatch.methods import FanOut, Responders, SubRequest
from raftmq.node.broker.produce import PRODUCE, TIMEOUT_MAX_MS, ProduceMethod
from raftmq.node.broker.view import MetadataView
from raftmq.node.interfaces import Clock
from raftmq.v1 import broker_pb2


class ProduceOnce:
    def __init__(self, producing: ProduceMethod, view: MetadataView, dispatcher: CallDispatcher, clock: Clock) -> None:
        self._producing = producing
        self._view = view
        self._dispatcher = dispatcher
        self._clock = clock

    def target(self, request: broker_pb2.ProduceRequest) -> Responders:
        """As ``ProduceMethod.target``; None, this node, where the records may have to go to other partitions."""
        is_open = request.message_id and not request.HasField("partition") and not request.no_forward
        if is_open and former_counts(self._view.topic(request.topic), self._clock.wall_ms()):
            return None
        return self._producing.target(request)

    async def produce(self, request: broker_pb2.ProduceRequest, context: CallContext) -> broker_pb2.ProduceResponse:
        """Append as the leader; or find out who appends, where ``target`` has left that open."""
        if request.HasField("partition"):
            return await self._producing.produce(request, context)
        topic, dispatcher = self._view.topic(request.topic), self._dispatcher
        parts = await self._parts(request, topic, context)
        if len(parts) == 1:
            answer: broker_pb2.ProduceResponse = await dispatcher.call(PRODUCE, parts[0].request, context)
            return answer
        plan = FanOut(parts, self._producing.merge, TIMEOUT_MAX_MS)
        merged: broker_pb2.ProduceResponse = await dispatcher.fan_out(PRODUCE, plan, context)
        return merged

    async def _parts(
        self, request: broker_pb2.ProduceRequest, topic: TopicRecord, context: CallContext
    ) -> list[SubRequest]:
        """`request`, divided as it was before, or among all partitions if it is new.

        It was divided in the way of which partitions know the most records. Another way has parts in common with that
        one at the best. If it has all known parts in common, the other records are nowhere, and may go either way.
        """
        present = self._producing.parts(request, topic, len(topic.partitions))
        ways = [self._producing.parts(request, topic, count) for count in former_counts(topic, self._clock.wall_ms())]
        ways = [way for way in ways if _places(way) != _places(present)]
        known = [await self._known(way, context) for way in ways]
        if not any(known) or max(known) <= await self._known(present, context):
            return present
        return ways[known.index(max(known))]

    async def _known(self, parts: Sequence[SubRequest], context: CallContext) -> int:
        """How many records are known to the partitions that they would be given to."""

        async def ask(part: SubRequest) -> int:
            offered = deepcopy(part.request)
            offered.expected_offset = OFFSET_MAX
            try:
                await self._dispatcher.call(PRODUCE, offered, context)
            except (UnexpectedOffset, InvalidArgument):  # the latter: it has others under this id
                return 0
            return len(part.about)

        return sum(await asyncio.gather(*map(ask, parts)))


def _places(parts: Sequence[SubRequest]) -> list[tuple[int, Sequence[int]]]:
    return [(part.request.partition, part.about) for part in parts]


def former_counts(topic: TopicRecord, now_ms: int) -> list[int]:
    """How many partitions `topic` had before, the latest number first, as far as partitions may remember message ids of
    that time."""
    if not topic.partitions[-1].added_ms:
        return []
    since = now_ms - (topic.settings.message_id_window_ms or DEFAULT_WINDOW.age_ms)
    return [
        partition.partition
        for before, partition in reversed(list(zip(topic.partitions, topic.partitions[1:], strict=False)))
        if partition.added_ms > max(before.added_ms, since)
    ]
