"""The Admin service: topics, client quotas and record deletion.

The controller leader handles topics and quotas. Records are deleted by the leader of their partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from operator import attrgetter
from typing import Any

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.common.ids import CONTROLLER_GROUP, Offset
from raftmq.core.metadata.quota import ClientQuotaSet, delete_quota, set_quota
from raftmq.core.metadata.topics import AlterTopic, CreateTopic, is_sqs_fifo
from raftmq.errors import InvalidArgument, PreconditionFailed
from raftmq.node.broker.deduplication import former_partition_counts
from raftmq.node.broker.dispatch.deadlines import MARGIN_MS, CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import (
    DECISION_LIMIT_MS,
    LeaderTarget,
    MethodHandler,
    controller_handler,
    unary,
)
from raftmq.node.broker.dispatch.request_validation import (
    OFFSET_MAX,
    expect_at_most,
    expect_fields_set,
    read_duration_ms,
)
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.queues.groups import settings_from_proto
from raftmq.node.io_interfaces import Clock
from raftmq.node.net.interceptor import to_client_error
from raftmq.settings import TOPIC_SETTINGS, QueueSettings, TopicSettings
from raftmq.v1 import admin_pb2, queue_pb2

TIMEOUT_MAX_MS = 60_000
TOPICS_AT_ONCE = 1_000
SIDE_BY_SIDE = 64
"""Number of topics that one call creates concurrently. More would only use up their timeout waiting for elections."""


class AdminService:
    def __init__(self, view: MetadataView, dispatcher: CallDispatcher, clock: Clock) -> None:
        self._view = view
        self._dispatcher = dispatcher
        self._clock = clock

    def entries(self) -> list[MethodHandler]:
        create = controller_handler(rpc_methods.CREATE_TOPIC, self.create_topic, _timeout_ms, name="topic")
        alter = controller_handler(rpc_methods.ALTER_TOPIC, self.alter_topic, _alter_limit_ms, name="topic")
        keeps_unfinished = TOPIC_SETTINGS["keeps_unfinished"].since
        return [
            self._view.require_controller_version(create, keeps_unfinished, attrgetter("keeps_unfinished")),
            unary(rpc_methods.CREATE_TOPICS, self.create_topics),
            self._view.require_controller_version(alter, keeps_unfinished, attrgetter("keeps_unfinished")),
            controller_handler(rpc_methods.DELETE_TOPIC, self.delete_topic, name="topic"),
            unary(rpc_methods.LIST_TOPICS, self.list_topics),
            unary(rpc_methods.DESCRIBE_TOPIC, self.describe_topic, target=self._route_describe_topic),
            unary(rpc_methods.DELETE_RECORDS, self.delete_records, target=self._route_delete_records),
            unary(rpc_methods.SET_QUOTA, self.set_quota, target=_route_set_quota),
            controller_handler(rpc_methods.DELETE_QUOTA, self.delete_quota),
            unary(rpc_methods.LIST_QUOTAS, self.list_quotas),
        ]

    # -- topics ------------------------------------------------------------------------------------------------------

    async def create_topic(
        self, request: admin_pb2.CreateTopicRequest, context: CallContext
    ) -> admin_pb2.CreateTopicResponse:
        settings: dict[str, Any] = TOPIC_SETTINGS.explicit_values(request)
        groups = _parse_queue_groups(request)
        transient = self._view.routing.transient
        if transient is not None and await transient.exists(request.name, request.amqp_settings):
            raise InvalidArgument(f"the name {request.name} is in use by a transient AMQP queue", field="name")
        topic = await self._view.controller.create_topic(
            CreateTopic(
                request.name,
                request.partitions,
                request.replication_factor,
                TopicSettings(**settings),
                groups,
                request.leader_node_id,
                _replica_assignments(request),
                states_retention=request.HasField("retention"),
                mirror_source=request.mirror_source,
            ),
            context.cap_to_remaining(_timeout_ms(request)),
            validate_only=request.validate_only,
        )
        return admin_pb2.CreateTopicResponse(
            header=self._view.controller_header(),
            topic=self._view.topic_info(topic),
            metadata_version=self._view.image.version,
        )

    async def create_topics(
        self, request: admin_pb2.CreateTopicsRequest, context: CallContext
    ) -> admin_pb2.CreateTopicsResponse:
        """Run one CreateTopic per topic as the same caller, each with its own ACL check, audit log line and result.

        The calls run concurrently, so that the controller leader can put many topics into one log entry.
        """
        if not 1 <= len(request.topics) <= TOPICS_AT_ONCE:
            raise InvalidArgument(
                f"a request must have 1 to {TOPICS_AT_ONCE} topics, but has {len(request.topics)}", field="topics"
            )
        inner = context.with_time_limit(max(1, context.remaining_ms - MARGIN_MS))
        results: dict[int, admin_pb2.CreateTopicResult] = {}

        async def create_each(positions: Iterator[int]) -> None:
            for position in positions:
                results[position] = await self._create_one_topic(request.topics[position], inner)

        for turn in _creation_batches(request.topics):
            shared = iter(turn)
            await asyncio.gather(*(create_each(shared) for _ in turn[:SIDE_BY_SIDE]))
        return admin_pb2.CreateTopicsResponse(
            header=self._view.controller_header(),
            results=[result for _, result in sorted(results.items())],
        )

    async def _create_one_topic(
        self, request: admin_pb2.CreateTopicRequest, context: CallContext
    ) -> admin_pb2.CreateTopicResult:
        """Create one topic of a batch. Errors are returned in the result instead of being raised."""
        call = self._dispatcher.call(rpc_methods.CREATE_TOPIC, request, context)
        if self._dispatcher.authorizer is not None:
            call = self._dispatcher.authorizer.audit_call(rpc_methods.CREATE_TOPIC, request, context.caller, call)
        try:
            return admin_pb2.CreateTopicResult(topic=(await call).topic)
        except Exception as error:  # noqa: BLE001  of one topic; the others have results of their own
            return admin_pb2.CreateTopicResult(error=to_client_error(rpc_methods.CREATE_TOPIC.path, error))

    async def alter_topic(
        self, request: admin_pb2.AlterTopicRequest, context: CallContext
    ) -> admin_pb2.AlterTopicResponse:
        alteration = AlterTopic(
            request.name,
            TOPIC_SETTINGS.explicit_values(request),
            request.partitions if request.HasField("partitions") else None,
            request.replication_factor if request.HasField("replication_factor") else None,
            request.expected_version,
            _replica_assignments(request),
        )
        await self._expect_no_ordered_backlog(request, context)
        topic = await self._view.controller.alter_topic(
            alteration, context.cap_to_remaining(_alter_limit_ms(request)), validate_only=request.validate_only
        )
        return admin_pb2.AlterTopicResponse(header=self._view.controller_header(), topic=self._view.topic_info(topic))

    async def _expect_no_ordered_backlog(self, request: admin_pb2.AlterTopicRequest, context: CallContext) -> None:
        """Refuse to add partitions while an ordered queue has messages to deliver: keys move to other partitions, where
        newer messages would overtake them. A mirror must follow its source, and delivers nothing.
        """
        image = self._view.image
        topic = image.topics.get(request.name)
        if topic is None or request.partitions <= len(topic.partitions) or topic.mirror_source:
            return
        if is_sqs_fifo(image, topic):
            return  # the controller refuses that even without a backlog, and says why
        for group in image.queue_groups_of(topic.topic_id):
            if not group.settings.ordered_by_key:
                continue
            asked = queue_pb2.DescribeGroupRequest(topic=topic.name, group=group.name)
            answer = await self._dispatcher.call(rpc_methods.DESCRIBE_GROUP, asked, CallContext(context.deadline, NODE))
            if count := sum(at.unseen + at.ready + at.waiting + at.leased + at.delayed for at in answer.partitions):
                raise PreconditionFailed(
                    f"queue group {group.name} is ordered by key and has {count} unfinished messages, which newer ones "
                    "could overtake in added partitions: stop the producers, and let the workers finish first",
                    field="partitions",
                )

    async def delete_topic(
        self, request: admin_pb2.DeleteTopicRequest, context: CallContext
    ) -> admin_pb2.DeleteTopicResponse:
        if request.topic_id:
            self._view.topic(request.name, topic_id=request.topic_id)
        await self._view.controller.delete_topic(
            request.name, context.cap_to_remaining(DECISION_LIMIT_MS), request.protocol
        )
        version = self._view.image.version
        return admin_pb2.DeleteTopicResponse(header=self._view.controller_header(), metadata_version=version)

    async def list_topics(
        self, request: admin_pb2.ListTopicsRequest, context: CallContext
    ) -> admin_pb2.ListTopicsResponse:
        await self._view.catch_up(context)
        topics = self._view.topics(request.include_internal)
        return admin_pb2.ListTopicsResponse(header=self._view.controller_header(), topics=topics)

    def _route_describe_topic(self, request: admin_pb2.DescribeTopicRequest) -> LeaderTarget | None:
        """Route a DescribeTopic request to the controller leader if it must reset the idle timer of a topic that is
        deleted when unused. Return None if this node can answer it.
        """
        topic = self._view.image.topics.get(request.name) if request.touch else None
        if topic is None or not topic.unused_ms or self._view.controller.controller() is None:
            return None
        return LeaderTarget(CONTROLLER_GROUP, DECISION_LIMIT_MS)

    async def _reset_idle_timer(self, name: str, context: CallContext) -> None:
        """Reset the idle timer of a topic that is deleted automatically when it is unused.

        The controller leader serializes this with its decisions, so a deletion either comes first and is visible, or
        sees the touch. A quorum then confirms the leader, because a new leader restarts all idle timers.
        """
        readers = self._dispatcher.readers
        readers.note_use(name)
        if name in readers.last_ms and self._view.replicas.leads(CONTROLLER_GROUP):
            await self._view.decide(lambda _: (), context)
            await self._view.replicas.barrier(CONTROLLER_GROUP, context.cap_to_remaining(DECISION_LIMIT_MS))

    async def describe_topic(
        self, request: admin_pb2.DescribeTopicRequest, context: CallContext
    ) -> admin_pb2.DescribeTopicResponse:
        if request.touch:
            await self._reset_idle_timer(request.name, context)
        topic = self._view.topic(request.name, "name")
        return admin_pb2.DescribeTopicResponse(
            header=self._view.controller_header(),
            topic=self._view.topic_info(topic),
            former_partition_counts=former_partition_counts(topic, self._clock.wall_ms()),
        )

    def _route_delete_records(self, request: admin_pb2.DeleteRecordsRequest) -> LeaderTarget:
        topic = self._view.topic(request.topic)
        expect_fields_set(request, "partition", "before_offset")
        expect_at_most(OFFSET_MAX, request.before_offset, "before_offset")
        return LeaderTarget(self._view.partition(topic, request.partition).group, _timeout_ms(request))

    async def delete_records(
        self, request: admin_pb2.DeleteRecordsRequest, context: CallContext
    ) -> admin_pb2.DeleteRecordsResponse:
        """Delete records from a partition that this node leads."""
        group = self._view.partition(self._view.topic(request.topic), request.partition).group
        timeout_ms = context.cap_to_remaining(_timeout_ms(request))
        bounds = await self._view.local_partitions.delete_records(group, Offset(request.before_offset), timeout_ms)
        header = self._view.header(group, bounds.term)
        return admin_pb2.DeleteRecordsResponse(header=header, log_start_offset=bounds.log_start_offset)

    # -- quotas ------------------------------------------------------------------------------------------------------

    async def set_quota(self, request: admin_pb2.SetQuotaRequest, context: CallContext) -> admin_pb2.SetQuotaResponse:
        asked = request.quota
        quota = ClientQuotaSet(
            asked.client_id, asked.produce_bytes_per_s, asked.fetch_bytes_per_s, asked.requests_per_s
        )
        await self._view.decide(lambda image: set_quota(image, quota), context)
        return admin_pb2.SetQuotaResponse(header=self._view.controller_header())

    async def delete_quota(
        self, request: admin_pb2.DeleteQuotaRequest, context: CallContext
    ) -> admin_pb2.DeleteQuotaResponse:
        await self._view.decide(lambda image: delete_quota(image, request.client_id), context)
        return admin_pb2.DeleteQuotaResponse(header=self._view.controller_header())

    async def list_quotas(
        self, _request: admin_pb2.ListQuotasRequest, context: CallContext
    ) -> admin_pb2.ListQuotasResponse:
        await self._view.catch_up(context)
        quotas = [admin_pb2.Quota(**asdict(quota)) for _, quota in sorted(self._view.image.quotas.items())]
        return admin_pb2.ListQuotasResponse(header=self._view.controller_header(), quotas=quotas)


def _replica_assignments(
    request: admin_pb2.CreateTopicRequest | admin_pb2.AlterTopicRequest,
) -> Sequence[Sequence[int]]:
    return tuple(tuple(assignment.node_ids) for assignment in request.assignments)


def _parse_queue_groups(request: admin_pb2.CreateTopicRequest) -> tuple[tuple[str, QueueSettings], ...]:
    """Validate and convert the work queues (queue groups) of a CreateTopic request."""
    groups = []
    for position, group in enumerate(request.queue_groups):
        try:
            groups.append((group.name, settings_from_proto(group.settings)))
        except InvalidArgument as error:
            error.field = f"queue_groups[{position}].{error.field}"
            raise
    return tuple(groups)


def _creation_batches(topics: Sequence[admin_pb2.CreateTopicRequest]) -> Iterator[list[int]]:
    """Yield the indexes of `topics` in batches that can be created concurrently.

    A topic comes after its dead-letter topics. Topics that depend on each other come last and are rejected.
    """
    needs = {
        position: {group.settings.dead_letter_topic for group in topic.queue_groups} - {""}
        for position, topic in enumerate(topics)
    }
    while needs:
        awaited = {topics[position].name for position in needs}
        turn = [position for position, names in needs.items() if names.isdisjoint(awaited)] or list(needs)
        for position in turn:
            del needs[position]
        yield turn


def _route_set_quota(request: admin_pb2.SetQuotaRequest) -> LeaderTarget:
    expect_fields_set(request, "quota")
    return LeaderTarget(CONTROLLER_GROUP, DECISION_LIMIT_MS)


def _alter_limit_ms(request: admin_pb2.AlterTopicRequest) -> int:
    """Return the time limit of an AlterTopic call.

    When it adds partitions, only the client's deadline limits the wait for their leaders.
    """
    return TIMEOUT_MAX_MS if request.HasField("partitions") else DECISION_LIMIT_MS


def _timeout_ms(request: admin_pb2.CreateTopicRequest | admin_pb2.DeleteRecordsRequest) -> int:
    return read_duration_ms(request, "timeout", DECISION_LIMIT_MS, low=1, high=TIMEOUT_MAX_MS)
