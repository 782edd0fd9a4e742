"""The methods of the Mirrors service that turn a writable topic back into a mirror.

A demotion takes the steps of a promotion in reverse. The metadata makes the topic read-only first, and then every
partition does so in its own log (``core.partition.mirror``), because a leader's metadata may be stale.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftmq.common import rpc_methods
from raftmq.common.ids import CONTROLLER_GROUP
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.mirror_demotion import demote_topic
from raftmq.core.partition.commands import DemoteCommand
from raftmq.errors import InvalidArgument, MirrorFenced, NotReady
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.fan_out import all_responses_or_raise
from raftmq.node.broker.dispatch.method_table import FanOut, LeaderTarget, MethodHandler, SubRequest, unary
from raftmq.node.broker.dispatch.request_validation import expect_fields_set
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.mirror.partitions import LIMIT_MS, MirroredPartitions, expect_mirror_epoch
from raftmq.v1 import mirrors_pb2


class FailbackMethods:
    def __init__(self, view: MetadataView, dispatcher: CallDispatcher, partitions: MirroredPartitions) -> None:
        self._view = view
        self._dispatcher = dispatcher
        self._partitions = partitions

    def entries(self) -> list[MethodHandler]:
        return [
            unary(rpc_methods.DESCRIBE_LINEAGE, self.describe, target=self._route_describe_lineage),
            unary(rpc_methods.DEMOTE_TOPIC, self.demote, target=self._route_topic_request),
            unary(rpc_methods.DEMOTE_PARTITION, self.demote_partition, target=self._route_to_partition),
            unary(rpc_methods.REPLACE_TOPIC, self.replace_topic, target=self._route_topic_request),
        ]

    def _topic(self, request: Any) -> TopicRecord:
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        if not request.epoch:
            raise InvalidArgument("epoch must be at least 1", field="epoch")
        return topic

    def _route_describe_lineage(self, request: mirrors_pb2.DescribeLineageRequest) -> LeaderTarget:
        self._view.topic(request.topic)
        return LeaderTarget(CONTROLLER_GROUP, LIMIT_MS)

    def _route_topic_request(self, request: Any) -> LeaderTarget:
        self._topic(request)
        return LeaderTarget(CONTROLLER_GROUP, LIMIT_MS)

    def _route_to_partition(self, request: mirrors_pb2.DemotePartitionRequest) -> LeaderTarget:
        topic = self._topic(request)
        expect_fields_set(request, "partition")
        return LeaderTarget(self._view.partition(topic, request.partition).group, LIMIT_MS)

    async def describe(
        self, request: mirrors_pb2.DescribeLineageRequest, context: CallContext
    ) -> mirrors_pb2.DescribeLineageResponse:
        await self._view.replicas.barrier(CONTROLLER_GROUP, context.cap_to_remaining(LIMIT_MS))
        topic = self._view.topic(request.topic)
        return mirrors_pb2.DescribeLineageResponse(
            header=self._view.controller_header(),
            topic_id=topic.topic_id,
            mirror_source=topic.mirror_source,
            epoch=topic.mirror_epoch,
            promoted_from=topic.promoted_from,
            promoted_at=topic.promoted_at,
            partitions=len(topic.partitions),
        )

    async def demote(
        self, request: mirrors_pb2.DemoteTopicRequest, context: CallContext
    ) -> mirrors_pb2.DemoteTopicResponse:
        topic_id = self._topic(request).topic_id
        await self._view.decide(
            lambda image: demote_topic(image, topic_id, request.mirror_source, request.epoch), context
        )
        # The topic is looked up again, because partitions may have been added until the decision.
        await self._demote_partitions(self._view.topic(request.topic, topic_id=topic_id), request.epoch, context)
        return mirrors_pb2.DemoteTopicResponse(header=self._view.controller_header())

    async def _demote_partitions(self, topic: TopicRecord, epoch: int, context: CallContext) -> None:
        requests = [
            SubRequest(
                mirrors_pb2.DemotePartitionRequest(
                    topic=topic.name, topic_id=topic.topic_id, partition=partition.partition, epoch=epoch
                )
            )
            for partition in topic.partitions
        ]
        # These are calls of their own, so each may be forwarded once even if this call already was.
        unforwarded_context = replace(context, forwarded=False)
        await self._dispatcher.fan_out(
            rpc_methods.DEMOTE_PARTITION, FanOut(requests, all_responses_or_raise, LIMIT_MS), unforwarded_context
        )

    async def demote_partition(
        self, request: mirrors_pb2.DemotePartitionRequest, context: CallContext
    ) -> mirrors_pb2.DemotePartitionResponse:
        """Commit a demotion, and succeed only if nothing but a mirror's batches can follow it.

        Every call commits a command of its own. A deposed leader therefore cannot succeed, and a repeated call moves
        the mirror's checkpoint past the markers of transactions that have ended meanwhile.
        """
        topic = self._topic(request)
        group = self._view.partition(topic, request.partition).group
        expect_mirror_epoch(topic, request.epoch)
        await self._partitions.wait_until_serving(group, context)
        leader = self._partitions.leader(group)
        applied = self._partitions.propose(group, DemoteCommand(request.epoch))
        leader.note_demotion_proposed(request.epoch)
        await applied
        if not leader.applied_state.is_demoted:
            raise MirrorFenced(f"the promotion of topic {topic.name} has begun, and must be finished first")
        if not leader.is_settled():
            raise NotReady(
                f"a transaction is open in {topic.name}/{request.partition}: try again after it has ended or timed out"
            )
        return mirrors_pb2.DemotePartitionResponse(header=self._view.header(group))

    async def replace_topic(
        self, request: mirrors_pb2.ReplaceTopicRequest, context: CallContext
    ) -> mirrors_pb2.ReplaceTopicResponse:
        await self._view.controller.replace_topic(
            self._topic(request).topic_id,
            request.mirror_source,
            request.epoch,
            request.partitions,
            context.cap_to_remaining(LIMIT_MS),
        )
        return mirrors_pb2.ReplaceTopicResponse(header=self._view.controller_header())
