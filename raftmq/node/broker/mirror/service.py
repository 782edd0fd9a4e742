"""The Mirrors service, through which ``raftmq mirror`` fills mirrored topics and promotes them.

Partition leaders handle everything except PromoteTopic, which the controller leader handles. ``core.partition.mirror``
has the rules that make copying and promotion safe.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, Offset, QueueId
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.mirror_promotion import promote_topic
from raftmq.core.partition import commands
from raftmq.core.partition.queues.commands import Seek
from raftmq.core.records.mirrored_batch import check_mirrored
from raftmq.errors import MirrorFenced, NoLeader, PreconditionFailed, RaftmqError
from raftmq.node.broker.batch_checker import BatchChecker
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.fan_out import Answers, all_responses_or_raise
from raftmq.node.broker.dispatch.method_table import FanOut, LeaderTarget, MethodHandler, Responders, SubRequest, unary
from raftmq.node.broker.dispatch.request_validation import OFFSET_MAX, expect_at_most, expect_fields_set
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.mirror.failback import FailbackMethods
from raftmq.node.broker.mirror.findings import check_comparison, redact_hidden_names
from raftmq.node.broker.mirror.partitions import LIMIT_MS, MirroredPartitions, expect_mirror_epoch
from raftmq.node.broker.mirror.queues import MirroredQueueMethods
from raftmq.node.broker.mirror.seals import SealMethods
from raftmq.node.broker.queues.groups import QueueGroupMethods
from raftmq.node.io_interfaces import Clock
from raftmq.node.partition.leader.append import Acks, AppendRequest, TopicLimits
from raftmq.node.partition.local_partitions import Propose
from raftmq.settings import TOPIC_SETTINGS
from raftmq.v1 import mirrors_pb2

BATCH_BYTES_MAX = TOPIC_SETTINGS["max_batch_bytes"].high
"""The topic's own limit does not apply, because the source may have lowered it after accepting a record."""


class MirrorService:
    def __init__(
        self, view: MetadataView, dispatcher: CallDispatcher, queue_groups: QueueGroupMethods, clock: Clock
    ) -> None:
        self._view = view
        self._dispatcher = dispatcher
        self._queue_groups = queue_groups
        self._clock = clock
        self._partitions = MirroredPartitions(view, clock)
        self._batch_checker = BatchChecker()

    def entries(self) -> list[MethodHandler]:
        return [
            unary(rpc_methods.APPEND_MIRRORED, self.append, target=self._route_to_mirrored_partition),
            unary(rpc_methods.REPORT_SOURCE, self.report, target=self._route_to_mirrored_partition),
            unary(rpc_methods.DESCRIBE_MIRROR, self.describe, target=self._route_describe_mirror),
            unary(rpc_methods.FENCE_MIRROR, self.fence, target=self._route_to_mirrored_partition),
            unary(rpc_methods.PROMOTE_TOPIC, self.promote, target=self._route_promote_topic),
            *FailbackMethods(self._view, self._dispatcher, self._partitions).entries(),
            *MirroredQueueMethods(
                self._view, self._queue_groups, self._route_to_mirrored_partition, self._partitions
            ).entries(),
            *SealMethods(self._view).entries(),
        ]

    def _route_to_mirrored_partition(self, request: Any) -> LeaderTarget:
        return LeaderTarget(self._requested_topic_and_group(request)[1], LIMIT_MS)

    def _requested_topic_and_group(self, request: Any) -> tuple[TopicRecord, GroupId]:
        """Return the mirrored topic and the Raft group of the partition that `request` names."""
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        expect_fields_set(request, "partition")
        group = self._view.partition(topic, request.partition).group
        if not topic.mirror_source:
            raise MirrorFenced(
                f"topic {topic.name} is not mirrored: it may have been promoted to a writable topic", field="topic"
            )
        return topic, group

    # -- copying -----------------------------------------------------------------------------------------------------

    async def append(
        self, request: mirrors_pb2.AppendMirroredRequest, context: CallContext
    ) -> mirrors_pb2.AppendMirroredResponse:
        topic, group = self._requested_topic_and_group(request)
        if request.mirror_source not in ("", topic.mirror_source):
            raise MirrorFenced(f"topic {topic.name} mirrors another source by now", field="mirror_source")
        for field in ("end_offset", "source_end_offset"):
            expect_at_most(OFFSET_MAX, getattr(request, field), field)
        batch = check_mirrored(
            request.batch if request.HasField("batch") else None,
            request.end_offset - request.base_offset,
            request.source_end_offset,
            BATCH_BYTES_MAX,
        )
        await self._batch_checker.check(group, batch)

        async def if_admitted(propose: Propose) -> None:
            leader = self._partitions.leader(group)  # no await from here on, so that nothing is proposed in between
            leader.admit()
            propose()
            leader.note_batch_proposed()

        limits = TopicLimits(topic.settings.min_in_sync_replicas, BATCH_BYTES_MAX)
        append = AppendRequest(batch, Acks.ALL, limits, Offset(request.base_offset))
        ack = await self._view.local_partitions.append(group, append, context.cap_to_remaining(LIMIT_MS), if_admitted)
        return mirrors_pb2.AppendMirroredResponse(header=self._view.header(group, ack.term))

    async def report(
        self, request: mirrors_pb2.ReportSourceRequest, context: CallContext
    ) -> mirrors_pb2.ReportSourceResponse:
        """Apply a mirror's progress report: move the partition's work queues (queue groups) to the offsets that they
        have reached in the source cluster, and record the source partition's end offset.

        A seek is submitted in the same step that checks the fence. It therefore precedes everything that workers do
        after a promotion.

        A group does not move forward to a position that has left the log. It may hold that message outside the log, for
        example because it is scheduled, and a seek would discard it.
        """
        topic, group = self._requested_topic_and_group(request)
        expect_at_most(OFFSET_MAX, request.source_end_offset, "source_end_offset")
        check_comparison(request.comparison)
        await self._partitions.wait_until_serving(group, context)
        for position in request.queue_positions:
            record = self._queue_groups.group(topic.name, position.group)
            queue = await self._view.queues.group(group, record)
            self._partitions.leader(group).admit()
            machine = queue.driver.machine
            state = queue.state
            first = machine.uncompacted_from if state is None else machine.queues.earliest_start_offset(state.settings)
            offset = Offset(max(first, min(position.offset, machine.next_offset)))
            is_in_log = position.offset >= first
            if state is None or state.start > offset or (state.start < offset and is_in_log):
                await queue.execute(Seek(QueueId(record.id), offset), context.cap_to_remaining(LIMIT_MS))
        comparison = request.comparison if request.HasField("comparison") else None
        await self._store_comparison(group, request.comparison)
        leader = self._partitions.leader(group)
        leader.admit()
        leader.note_progress_report(
            Offset(request.source_end_offset), self._clock.tick(), request.failed_groups, comparison
        )
        return mirrors_pb2.ReportSourceResponse(header=self._view.header(group))

    async def _store_comparison(self, group: GroupId, comparison: mirrors_pb2.Comparison) -> None:
        """Replicate a comparison that has changed, because nobody can repeat it once the source is lost."""
        leader = self._partitions.leader(group)
        encoded = comparison.SerializeToString(deterministic=True)
        if encoded != leader.stored_comparison:
            leader.admit()
            await self._partitions.propose(group, commands.MirrorDivergenceCommand(encoded))

    # -- describing --------------------------------------------------------------------------------------------------

    def _route_describe_mirror(self, request: mirrors_pb2.DescribeMirrorRequest) -> Responders:
        topic = self._view.topic(request.topic)
        partitions = self._view.partitions(topic, request.partitions)
        if not topic.mirror_source:
            raise PreconditionFailed(
                f"topic {topic.name} is not mirrored: it may have been promoted to a writable topic", field="topic"
            )
        if len(request.partitions) == 1:
            return LeaderTarget(partitions[0].group, LIMIT_MS)

        def merge(answers: Answers[SubRequest, mirrors_pb2.DescribeMirrorResponse]) -> Any:
            merged = self._new_describe_response(topic)
            for part, answer in answers:
                if isinstance(answer, RaftmqError):
                    merged.partitions.add(partition=part.about, error=grpc_status.to_message(answer))
                else:
                    merged.partitions.extend(answer.partitions)
            return merged

        parts = [
            SubRequest(
                mirrors_pb2.DescribeMirrorRequest(topic=topic.name, partitions=[partition.partition]),
                partition.partition,
                LeaderTarget(partition.group, LIMIT_MS),
            )
            for partition in partitions
        ]
        return FanOut(parts, merge, LIMIT_MS)

    def _new_describe_response(self, topic: TopicRecord) -> mirrors_pb2.DescribeMirrorResponse:
        return mirrors_pb2.DescribeMirrorResponse(
            header=self._view.header(), mirror_source=topic.mirror_source, topic_id=topic.topic_id
        )

    async def describe(
        self, request: mirrors_pb2.DescribeMirrorRequest, context: CallContext
    ) -> mirrors_pb2.DescribeMirrorResponse:
        """Report the mirroring progress of one partition. The read is linearizable."""
        topic = self._view.topic(request.topic)
        partition = self._view.partition(topic, request.partitions[0])
        await self._view.replicas.barrier(partition.group, context.cap_to_remaining(LIMIT_MS))
        leader = self._partitions.leader(partition.group)
        response = self._new_describe_response(topic)
        lag = leader.lag(self._clock.tick(), self._clock.wall_ms())
        described = response.partitions.add(
            partition=partition.partition,
            end_offset=lag.end_offset,
            source_end_offset=lag.source_end_offset,
            fenced=leader.applied_state.is_fenced,
            failed_groups=leader.failed_groups,
            comparison=leader.comparison,
            inherited_comparison=leader.inherited_comparison,
        )
        for comparison in (described.comparison, described.inherited_comparison):
            redact_hidden_names(comparison, self._dispatcher.visibility_filter(context.caller))
        if lag.report_age_ms is not None:
            described.report_age.FromMilliseconds(lag.report_age_ms)
        return response

    # -- promoting ---------------------------------------------------------------------------------------------------

    async def fence(
        self, request: mirrors_pb2.FenceMirrorRequest, context: CallContext
    ) -> mirrors_pb2.FenceMirrorResponse:
        topic, group = self._requested_topic_and_group(request)
        expect_mirror_epoch(topic, request.epoch)
        await self._partitions.wait_until_serving(group, context)
        leader = self._partitions.leader(group)
        if leader.applied_state.as_fenced(request.epoch) != leader.applied_state:
            applied = self._partitions.propose(group, commands.FenceMirrorCommand(request.epoch))
            leader.note_fence_proposed(request.epoch)
            await applied
        return mirrors_pb2.FenceMirrorResponse(
            header=self._view.header(group), end_offset=leader.applied_state.end_offset
        )

    def _route_promote_topic(self, request: mirrors_pb2.PromoteTopicRequest) -> LeaderTarget:
        self._view.topic(request.topic, topic_id=request.topic_id)
        return LeaderTarget(CONTROLLER_GROUP, LIMIT_MS)

    async def promote(
        self, request: mirrors_pb2.PromoteTopicRequest, context: CallContext
    ) -> mirrors_pb2.PromoteTopicResponse:
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        if topic.mirror_source:
            epoch = topic.mirror_epoch
            fences = [
                SubRequest(
                    mirrors_pb2.FenceMirrorRequest(
                        topic=topic.name, topic_id=topic.topic_id, partition=partition.partition, epoch=epoch
                    )
                )
                for partition in topic.partitions
            ]
            # The fences are calls of their own, so each may be forwarded once even if this call already was.
            unforwarded_context = replace(context, forwarded=False)
            try:
                fenced = await self._dispatcher.fan_out(
                    rpc_methods.FENCE_MIRROR, FanOut(fences, all_responses_or_raise, LIMIT_MS), unforwarded_context
                )
            except MirrorFenced:
                raise NoLeader(
                    f"another call has just promoted topic {topic.name} from a mirror to a writable topic: try again"
                ) from None
            ends = [response.end_offset for response in fenced]
            await self._view.decide(lambda image: promote_topic(image, topic.topic_id, epoch, ends), context)
        return mirrors_pb2.PromoteTopicResponse(header=self._view.controller_header())
