"""The Monitoring service, which reports cluster health, activity and alerts, and searches and traces records."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import islice

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.auth.permissions import Sees
from raftmq.common.auth.principals import NODE
from raftmq.common.ids import CONTROLLER_GROUP, LogIndex, NodeId, Offset, QueueId
from raftmq.common.virtual_hosts import written_name
from raftmq.core.metadata.cross_protocol_queues import AMQP
from raftmq.core.metadata.image import PartitionRecord, TopicRecord
from raftmq.core.metadata.share_groups import share_group
from raftmq.core.metadata.streams import is_stream
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import InvalidArgument, RaftmqError, UnknownNode, UnknownPartition, UnknownTopic
from raftmq.health import protobuf_conversion
from raftmq.health.assessment import ClusterSnapshot, Level
from raftmq.node.broker.cluster_service import OtherNodes
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import LeaderTarget, MethodHandler, Responders, unary
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.protocol_queue_names import declared_name, queue_name
from raftmq.node.broker.queues.dead_letter_queues import DeadLetterQueues
from raftmq.node.broker.queues.groups import QueueGroupMethods
from raftmq.node.io_interfaces import Clock
from raftmq.node.monitoring import (
    alerts,
    diagnostics,
    group_diagnostics,
    metric_history,
    paging,
    record_trace,
    settings_schema,
)
from raftmq.node.monitoring.diagnostics import Explanation
from raftmq.node.monitoring.hanging_transactions import BlockedPosition, find_blocking_transaction
from raftmq.node.monitoring.overview import LEVELS, ClusterSnapshots, build_overview, node_overviews, notices
from raftmq.node.monitoring.queue_sampler import add_queue_counts
from raftmq.node.monitoring.rate_sampler import ActivitySampler
from raftmq.node.monitoring.scatter_gather import PART_MS, AllNodes
from raftmq.node.monitoring.stuck_queues import finalize_queue_state
from raftmq.node.replica.snapshots.backup_reader import BackupReader
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS
from raftmq.v1 import cluster_pb2, connections_pb2, groups_pb2, monitoring_pb2, queue_pb2, transactions_pb2

FAILURES_SAMPLED = 10
LIMIT_MS = 15_000
CONCERNS_MAX = 100
SOURCES_LISTED = 10
GROUPS_ASKED = 100
"""Maximum number of consumer groups that a trace checks for having read a record."""


class MonitoringService:
    """Implements ``raftmq.v1.Monitoring``, using `dispatcher` to call other methods and other nodes."""

    def __init__(
        self,
        view: MetadataView,
        activity: ActivitySampler,
        nodes: OtherNodes,
        dispatcher: CallDispatcher,
        copies: BackupReader,
        clock: Clock,
    ) -> None:
        self._view = view
        self._activity = activity
        self._nodes = nodes
        self._dispatcher = dispatcher
        self._log_copies = copies
        self._clock = clock
        self._all_nodes = AllNodes(view, nodes, dispatcher)
        self._dead_letter_queues: DeadLetterQueues | None = None
        self._snapshots = ClusterSnapshots(nodes, dispatcher)
        self._node_snapshots = ClusterSnapshots(nodes, dispatcher, without_topics=True)
        activity.queues.ask_cluster = self._find_queues_as_node

    def entries(self) -> list[MethodHandler]:
        named_node = self._nodes.target
        return [
            unary(rpc_methods.GET_OVERVIEW, self.get_overview),
            unary(rpc_methods.GET_HISTORY, self.get_history, target=named_node),
            unary(rpc_methods.LIST_TOPIC_ACTIVITY, self.list_topics, target=named_node),
            unary(rpc_methods.LIST_GROUP_ACTIVITY, self.list_groups, target=named_node),
            unary(rpc_methods.LIST_QUEUE_ACTIVITY, self.list_queues, target=named_node),
            unary(rpc_methods.EXPLAIN, self.explain),
            unary(rpc_methods.TRACE_RECORD, self.trace_record, target=self._record_target),
            unary(rpc_methods.LIST_CONCERNS, self.list_concerns, target=named_node),
            unary(rpc_methods.DESCRIBE_SETTINGS, self.describe_settings),
        ]

    # -- the cluster -------------------------------------------------------------------------------------------------

    async def get_overview(
        self, _request: monitoring_pb2.GetOverviewRequest, context: CallContext
    ) -> monitoring_pb2.GetOverviewResponse:
        furthest_behind = monitoring_pb2.ListGroupActivityRequest(order=monitoring_pb2.ACTIVITY_ORDER_BUSIEST, limit=1)
        snapshot, past, groups, queues = await asyncio.gather(
            self._snapshots.get(),
            self.get_history(monitoring_pb2.GetHistoryRequest(), context),
            self.list_groups(furthest_behind, context),
            # Called as the node: the result is a cluster-wide total that reveals no names.
            self._all_nodes.call(
                rpc_methods.LIST_QUEUE_ACTIVITY, monitoring_pb2.ListQueueActivityRequest(), context, NODE
            ),
        )
        response = build_overview(snapshot, past.usages)
        response.header.CopyFrom(self._view.controller_header())
        response.history.CopyFrom(past.history)
        if groups.groups and groups.groups[0].lag:
            response.furthest_behind.CopyFrom(groups.groups[0])
        response.dead_letters = sum(queue.parked for part in queues for queue in part.queues)
        response.refresh_after.FromMilliseconds(int(1000 * self._snapshots.refresh_after_s))
        return response

    async def get_history(
        self, request: monitoring_pb2.GetHistoryRequest, context: CallContext
    ) -> monitoring_pb2.GetHistoryResponse:
        if request.HasField("queue"):
            past = await self._queue_history(request, context)
            usages = []
        elif request.node_id:
            past = self._activity.history.to_proto()
            usages = [self._activity.usage()]
        else:
            parts = await self._all_nodes.call(rpc_methods.GET_HISTORY, request, context)
            past = metric_history.join(part.history for part in parts)
            usages = [usage for part in parts for usage in part.usages]
        return monitoring_pb2.GetHistoryResponse(header=self._view.controller_header(), history=past, usages=usages)

    async def _queue_history(
        self, request: monitoring_pb2.GetHistoryRequest, context: CallContext
    ) -> monitoring_pb2.History:
        self._view.topic(request.queue.topic, "queue.topic")
        group = QueueGroupMethods(self._view).group(request.queue.topic, request.queue.group)
        if request.node_id:
            return self._activity.queues.history.to_proto(group.id)
        parts = await self._all_nodes.call(rpc_methods.GET_HISTORY, request, context)
        return metric_history.join(part.history for part in parts)

    async def list_concerns(
        self, request: monitoring_pb2.ListConcernsRequest, context: CallContext
    ) -> monitoring_pb2.ListConcernsResponse:
        response = monitoring_pb2.ListConcernsResponse(header=self._view.controller_header())
        if request.node_id:
            response.short.CopyFrom(self._activity.under_replicated())
            return response
        (snapshot, leaderless), parts, groups, (queues, transient, _), transactions = await asyncio.gather(
            self._node_snapshot(),
            self._all_nodes.call(rpc_methods.LIST_CONCERNS, request, context),
            self._all_nodes.call(rpc_methods.LIST_GROUP_ACTIVITY, monitoring_pb2.ListGroupActivityRequest(), context),
            self._queues(monitoring_pb2.ListQueueActivityRequest(), context),
            self._open_transactions(context),
        )
        for topic in self._view.image.topics.values():
            if topic.kind is TopicKind.RECORDS:
                response.topics += 1
                response.partitions += len(topic.partitions)
            else:
                response.internal_partitions += len(topic.partitions)
        concerns = alerts.worst_first(
            [
                *alerts.node_alerts(snapshot),
                *alerts.partition_alerts(leaderless, [part.short for part in parts]),
                *alerts.consumer_group_alerts(group for part in groups for group in part.groups),
                *alerts.queue_alerts([*queues, *transient]),
                *alerts.transaction_alerts(transactions),
            ]
        )
        response.total = len(concerns)
        response.concerns.extend(map(alerts.with_runbook, concerns[:CONCERNS_MAX]))
        response.notices.extend(notices(snapshot))
        response.nodes.extend(node_overviews(snapshot))
        return response

    async def _node_snapshot(self) -> tuple[ClusterSnapshot, monitoring_pb2.PartitionCount]:
        """Return a cluster snapshot that covers only the nodes and how many partitions each leads, together with a
        count of the partitions that have no leader.
        """
        snapshot = await self._node_snapshots.get()
        leaderless = monitoring_pb2.PartitionCount()
        led = Counter[int]()
        down = snapshot.unreachable_nodes
        for group, place in self._view.image.groups.items():
            if (leader := self._view.replicas.leader_of(group)) is None or leader[0] in down:
                alerts.count_affected_partition(leaderless, *place)
            else:
                led[leader[0]] += 1
        nodes = tuple(replace(node, led_partitions=led[node.info.node_id]) for node in snapshot.cluster.nodes)
        return replace(snapshot, cluster=replace(snapshot.cluster, nodes=nodes)), leaderless

    async def _cluster_snapshot(self) -> ClusterSnapshot:
        """Return a cached snapshot of the cluster's state, including all partitions. It is refreshed early if a node
        has gone down or come back.
        """
        snapshot, nodes = await asyncio.gather(self._snapshots.get(), self._node_snapshots.get())
        if nodes.taken > snapshot.taken and nodes.silent.keys() != snapshot.silent.keys():
            self._snapshots.expire()
            return await self._snapshots.get()
        return snapshot

    async def _open_transactions(self, context: CallContext) -> Sequence[transactions_pb2.TransactionListing]:
        request = transactions_pb2.ListTransactionsRequest(states=[transactions_pb2.TRANSACTION_STATE_OPEN])
        part_context = CallContext.for_new_call(
            context.cap_to_remaining(PART_MS), self._all_nodes.caller(context), wait_for_leader=False
        )
        try:
            answer = await self._dispatcher.call(rpc_methods.LIST_TRANSACTIONS, request, part_context)
        except RaftmqError:
            return ()  # a coordinator has no leader, which raises its own alert
        return list(answer.transactions)

    async def describe_settings(
        self, request: monitoring_pb2.DescribeSettingsRequest, _context: CallContext
    ) -> monitoring_pb2.DescribeSettingsResponse:
        if request.of_queue_groups:
            group = QueueGroupMethods(self._view).group(request.topic, request.group) if request.group else None
            settings = settings_schema.describe_settings(QUEUE_GROUP_SETTINGS, group and group.settings)
        else:
            topic = self._view.topic(request.topic) if request.topic else None
            settings = settings_schema.describe_settings(TOPIC_SETTINGS, topic and topic.settings)
        return monitoring_pb2.DescribeSettingsResponse(header=self._view.controller_header(), settings=settings)

    # -- lists -------------------------------------------------------------------------------------------------------

    async def list_topics(
        self, request: monitoring_pb2.ListTopicActivityRequest, context: CallContext
    ) -> monitoring_pb2.ListTopicActivityResponse:
        response = monitoring_pb2.ListTopicActivityResponse(header=self._view.controller_header())
        sees = self._dispatcher.visibility_filter(context.caller)
        if request.node_id:
            response.topics.extend(self._activity.topics(request.topics, sees))
            return response
        paging.check(request, monitoring_pb2.TopicActivity)
        image = self._view.image
        wanted = request.name_contains.lower()
        only = set(request.topics)
        names = [
            name
            for name, topic in sorted(image.topics.items())
            if topic.kind is TopicKind.RECORDS
            and any(wanted in spelling.lower() for spelling in (name, written_name(name), declared_name(topic)))
            and (not only or name in only)
            and (not request.only_streams or is_stream(topic.settings))
            and sees(Resource.TOPIC, name)
        ]
        response.total = len(names)
        part = monitoring_pb2.ListTopicActivityRequest()
        is_by_name = request.sort_by == "topic" or not (request.sort_by or request.order)
        if is_by_name:
            names = paging.slice_page(request, names[::-1] if request.sort_by and request.descending else names)
        if is_by_name or len(names) <= paging.ROWS_MAX < len(image.topics):
            part.topics.extend(names)  # so that a page costs the same however many topics there are
        rows = {name: self._topic_row(image.topics[name]) for name in names}
        parts = await self._all_nodes.call(rpc_methods.LIST_TOPIC_ACTIVITY, part, context) if names else []
        response.silent_node_ids.extend(self._all_nodes.nodes_without_response(parts) if names else ())
        for answer in parts:
            for activity in answer.topics:
                if activity.topic in rows:
                    _add_topic_counts(rows[activity.topic], activity)
        topic_rows = list(rows.values())
        if not is_by_name:
            topic_rows = paging.sort_and_page(
                request, topic_rows, lambda row: row.topic, lambda row: -row.bytes_in_per_s - row.bytes_out_per_s
            )
        response.topics.extend(topic_rows)
        return response

    def _topic_row(self, topic: TopicRecord) -> monitoring_pb2.TopicActivity:
        return monitoring_pb2.TopicActivity(
            topic=topic.name,
            partitions=len(topic.partitions),
            replication_factor=topic.replicas,
            declared_name=declared_name(topic),
            is_stream=is_stream(topic.settings),
            leaderless=sum(self._view.replicas.leader_of(partition.group) is None for partition in topic.partitions),
        )

    async def list_groups(
        self, request: monitoring_pb2.ListGroupActivityRequest, context: CallContext
    ) -> monitoring_pb2.ListGroupActivityResponse:
        response = monitoring_pb2.ListGroupActivityResponse(header=self._view.controller_header())
        if request.node_id:
            response.groups.extend(self._activity.groups(self._dispatcher.visibility_filter(context.caller)))
            return response
        paging.check(request, monitoring_pb2.GroupActivity)
        parts = await self._all_nodes.call(rpc_methods.LIST_GROUP_ACTIVITY, request, context)
        response.silent_node_ids.extend(self._all_nodes.nodes_without_response(parts))
        wanted = request.name_contains.lower()
        rows = [group for part in parts for group in part.groups if wanted in group.group.lower()]
        rows = [group for group in rows if not request.topic or request.topic in group.topics]
        response.total = len(rows)
        response.groups.extend(
            paging.sort_and_page(request, rows, lambda row: row.group, lambda row: -row.lag_time.ToMilliseconds())
        )
        return response

    async def list_queues(
        self, request: monitoring_pb2.ListQueueActivityRequest, context: CallContext
    ) -> monitoring_pb2.ListQueueActivityResponse:
        response = monitoring_pb2.ListQueueActivityResponse(header=self._view.controller_header())
        if request.node_id:
            queues = self._activity.queues
            sees = self._dispatcher.visibility_filter(context.caller)
            response.queues.extend(queues.rows(request.topic))
            transient = (
                queues.transient.find_by_name(request.topic) if request.topic else queues.transient.stuck_queues()
            )
            response.transient_queues.extend(row for topic, row in transient if sees(Resource.TOPIC, topic))
            return response
        paging.check(request, monitoring_pb2.QueueActivity)
        rows, _, silent = await self._queues(request, context)
        response.total = len(rows)
        response.silent_node_ids.extend(silent)
        response.queues.extend(
            paging.sort_and_page(
                request, rows, lambda row: (row.topic, row.group), lambda row: (-row.parked, -row.ready - row.unseen)
            )
        )
        return response

    async def _queues(
        self, request: monitoring_pb2.ListQueueActivityRequest, context: CallContext
    ) -> tuple[list[monitoring_pb2.QueueActivity], list[monitoring_pb2.QueueActivity], list[NodeId]]:
        """Return the durable queues that match the request, the transient queues that are stuck or that it names, and
        the nodes that did not respond.
        """
        wanted = request.name_contains.lower()
        sees = self._dispatcher.visibility_filter(context.caller)
        image = self._view.image
        topics = {topic.topic_id: topic for name, topic in image.topics.items() if request.topic in ("", name)}
        rows: dict[tuple[str, str], monitoring_pb2.QueueActivity] = {}
        allowed_ms: dict[tuple[str, str], int] = {}
        for group in image.queue_groups.values():
            topic = topics.get(group.topic_id)
            if topic is not None and sees(Resource.TOPIC, topic.name) and sees(Resource.GROUP, group.name):
                declared = queue_name(topic, group.name)
                if wanted in f"{topic.name} {group.name} {declared} {written_name(topic.name)}".lower():
                    allowed_ms[topic.name, group.name] = group.settings.alert_after_ms
                    rows[topic.name, group.name] = monitoring_pb2.QueueActivity(
                        topic=topic.name,
                        group=group.name,
                        paused=group.settings.paused,
                        declared_name=declared,
                        is_share_group=group.settings.is_share or topic.name in share_group(image, group.name).topics,
                        dead_letter_sources=self._dead_letter_sources(topic.name, sees),
                    )
        if not rows and (wanted or request.topic in image.topics):
            return [], [], []
        parts = await self._all_nodes.call(rpc_methods.LIST_QUEUE_ACTIVITY, request, context)
        for part in parts:
            for queue in part.queues:
                if (queue.topic, queue.group) in rows:
                    add_queue_counts(rows[queue.topic, queue.group], queue)
        for place, row in rows.items():
            if row.unattended_for.ToMilliseconds() < allowed_ms[place]:
                row.ClearField("unattended_for")
            row.consumers += len(set(row.workers))
            del row.workers[:]
            finalize_queue_state(row)
        transient = [queue for part in parts for queue in part.transient_queues]
        return list(rows.values()), transient, self._all_nodes.nodes_without_response(parts)

    async def _find_queues_as_node(self, topic: str) -> list[monitoring_pb2.QueueActivity]:
        request = monitoring_pb2.ListQueueActivityRequest(topic=topic)
        return (await self._queues(request, CallContext.for_new_call(PART_MS, NODE)))[0]

    def _dead_letter_sources(self, topic: str, sees: Sees) -> list[monitoring_pb2.DeadLetterSource]:
        """Return the first few work queues (queue groups) that send their dead letters to `topic`, among those that the
        caller may see.
        """
        image = self._view.image
        if self._dead_letter_queues is None or self._dead_letter_queues.image is not image:
            self._dead_letter_queues = DeadLetterQueues(image)
        sources = (
            monitoring_pb2.DeadLetterSource(
                topic=source.topic.name,
                group=source.group.name,
                declared_name=queue_name(source.topic, source.group.name),
                removes=source.group.settings.dead_letter_remove,
            )
            for source in self._dead_letter_queues.sources(topic)
            if sees(Resource.TOPIC, source.topic.name) and sees(Resource.GROUP, source.group.name)
        )
        return list(islice(sources, SOURCES_LISTED))

    # -- explanations ------------------------------------------------------------------------------------------------

    async def explain(
        self, request: monitoring_pb2.ExplainRequest, context: CallContext
    ) -> monitoring_pb2.ExplainResponse:
        explanation = await self._build_explanation(request, context)
        diagnostics.link_runbook(explanation)
        is_cut_off = bool(self._dispatcher.connections.rejection) or self._dispatcher.has_lost_quorum(CONTROLLER_GROUP)
        if is_cut_off:
            diagnostics.warn_of_partial_view(explanation, self._view.controller.node_id)
        return monitoring_pb2.ExplainResponse(
            header=self._view.controller_header(),
            level=LEVELS[explanation.level],
            cause=explanation.cause,
            evidence=explanation.evidence,
            steps=[monitoring_pb2.NextStep(text=text, command=command) for text, command in explanation.steps],
            is_cut_off=is_cut_off,
            kind=explanation.kind or "",
        )

    async def _build_explanation(self, request: monitoring_pb2.ExplainRequest, context: CallContext) -> Explanation:
        dispatcher = self._dispatcher
        call_context = CallContext.for_new_call(context.cap_to_remaining(LIMIT_MS), self._all_nodes.caller(context))
        match request.WhichOneof("subject"):
            case "partition":
                wanted = request.partition
                self._view.partition(
                    self._view.user_or_internal_topic(wanted.topic, "partition.topic"), wanted.partition
                )
                snapshot = await self._cluster_snapshot()
                for topic in snapshot.cluster.topics:
                    if topic.name == wanted.topic and wanted.partition < len(topic.partitions):
                        sees = dispatcher.visibility_filter(context.caller)
                        state = diagnostics.explain_partition(snapshot, topic, topic.partitions[wanted.partition], sees)
                        at = BlockedPosition(wanted.topic, wanted.partition)
                        return (
                            await self._explain_blocking_transaction(state, [at], call_context)
                            if state.level is Level.HEALTHY
                            else state
                        )
                raise UnknownTopic(
                    f"topic {wanted.topic} was just created and cannot be diagnosed yet: try again",
                    field="partition.topic",
                )
            case "group":
                asked = groups_pb2.DescribeConsumerGroupRequest(group=request.group)
                group = await dispatcher.call(rpc_methods.DESCRIBE_CONSUMER_GROUP, asked, call_context)
                state = group_diagnostics.explain_group(group, self._clock.wall_ms())
                behind = group_diagnostics.most_lagging_positions(group) if group.members else ()
                return (
                    await self._explain_blocking_transaction(state, behind, call_context)
                    if state.level is Level.DEGRADED
                    else state
                )
            case "queue":
                asked_queue = queue_pb2.DescribeGroupRequest(topic=request.queue.topic, group=request.queue.group)
                listing = monitoring_pb2.ListQueueActivityRequest(topic=asked_queue.topic)
                rows, transient, _ = await self._queues(listing, context)
                if transient and asked_queue.topic and asked_queue.group == AMQP:
                    return group_diagnostics.explain_transient_queue(transient[0])
                queue = await dispatcher.call(rpc_methods.DESCRIBE_GROUP, asked_queue, call_context)
                sources = self._dead_letter_sources(request.queue.topic, dispatcher.visibility_filter(context.caller))
                is_leased = any(part.leased for part in queue.partitions)
                held_ms = await self._oldest_unacknowledged_ms(request.queue, context) if is_leased else 0
                activity = next((row for row in rows if row.group == asked_queue.group), None)
                state = group_diagnostics.explain_queue(
                    queue, sources, held_ms, activity, await self._max_delivery_failures(queue, context)
                )
                unseen = group_diagnostics.unread_positions(queue)
                return (
                    await self._explain_blocking_transaction(state, unseen, call_context)
                    if state.level is Level.DEGRADED
                    else state
                )
            case "node_id":
                explanation = diagnostics.explain_node((await self._node_snapshot())[0], request.node_id)
                if explanation is None:
                    raise UnknownNode(f"there is no node {request.node_id}", field="node_id")
                return explanation
            case "operation_id":
                operation = cluster_pb2.GetOperationRequest(operation_id=request.operation_id)
                answer = await dispatcher.call(rpc_methods.GET_OPERATION, operation, call_context)
                return diagnostics.explain_operation(
                    protobuf_conversion.operation(answer.operation), self._clock.wall_ms()
                )
            case _:
                return diagnostics.explain_cluster(await self._cluster_snapshot())

    async def _max_delivery_failures(self, queue: queue_pb2.DescribeGroupResponse, context: CallContext) -> int:
        """Return the most failures among a sample of a queue's delayed messages, read with the node's permissions."""
        worst = max(queue.partitions, key=lambda part: min(part.delayed, part.retried), default=None)
        if worst is None or not (worst.delayed and worst.retried):
            return 0
        request = queue_pb2.PeekRequest(
            topic=queue.group.topic,
            group=queue.group.group,
            partition=worst.partition,
            state=queue_pb2.MESSAGE_STATE_DELAYED,
            max_messages=min(worst.delayed, FAILURES_SAMPLED),
        )
        call_context = CallContext.for_new_call(context.cap_to_remaining(LIMIT_MS), NODE)
        response = await self._dispatcher.call(rpc_methods.PEEK, request, call_context)
        return max((message.failures for message in response.messages), default=0)

    async def _oldest_unacknowledged_ms(self, queue: monitoring_pb2.QueueSubject, context: CallContext) -> int:
        """Return the age of a queue's oldest unacknowledged message.

        The lookup uses the node's own permissions, and the result identifies no client.
        """
        request = connections_pb2.ListConnectionsRequest(topic=queue.topic, group=queue.group, limit=1)
        call_context = CallContext.for_new_call(context.cap_to_remaining(LIMIT_MS), NODE)
        response = await self._dispatcher.call(rpc_methods.LIST_CONNECTIONS, request, call_context)
        return max((row.oldest_unacknowledged.ToMilliseconds() for row in response.connections), default=0)

    async def _explain_blocking_transaction(
        self, state: Explanation, positions: Sequence[BlockedPosition], context: CallContext
    ) -> Explanation:
        """If a long-running transaction blocks consumers at `positions`, return a diagnosis that explains it. Otherwise
        return the existing diagnosis, `state`.
        """
        holding = await find_blocking_transaction(self._dispatcher, context, positions)
        return state if holding is None else holding.explain(state.evidence)

    # -- records -----------------------------------------------------------------------------------------------------

    def _partition(self, request: monitoring_pb2.TraceRecordRequest) -> tuple[TopicRecord, PartitionRecord]:
        topic = self._view.topic(request.topic)
        for field in ("partition", "offset"):
            if not request.HasField(field):
                raise InvalidArgument("is required", field=field)
        return topic, self._view.partition(topic, request.partition)

    def _record_target(self, request: monitoring_pb2.TraceRecordRequest) -> Responders:
        return LeaderTarget(self._partition(request)[1].group, LIMIT_MS)

    async def trace_record(
        self, request: monitoring_pb2.TraceRecordRequest, context: CallContext
    ) -> monitoring_pb2.TraceRecordResponse:
        """Trace a record on its partition's leader, which has the log and each queue's current state."""
        topic, partition = self._partition(request)
        local_partitions = self._view.local_partitions
        offset = Offset(request.offset)
        fetched = await local_partitions.fetch(partition.group, offset, 1, 0, 0, is_traffic=False)
        row = record_trace.batch_at_offset(fetched.batches, offset, fetched.bounds)
        replica = self._view.replicas.group(partition.group)
        if replica is None or not isinstance(replica.machine, PartitionMachine):
            raise UnknownPartition(
                f"partition {topic.name}/{partition.partition} has just moved off this node: try again",
                field="partition",
            )
        queues = {
            queue: group for queue, group in self._view.image.queue_groups.items() if group.topic_id == topic.topic_id
        }
        moving = {queue for queue, group in queues.items() if group.settings.dead_letter_remove}
        trace = record_trace.RecordTrace(
            offset, {queue: group.settings.lease_ms for queue, group in queues.items()}, moving
        )
        is_complete = True
        if queues:
            is_complete = await record_trace.scan_log_for_events(
                self._log_copies, partition.group, LogIndex(row.index + 1), replica.machine, trace
            )
        appended = f"in term {row.term}, and committed on a majority of its replicas"
        if row.span and not row.index:
            appended = "committed, and the latest record of its key when the partition was compacted"
        events = [record_trace.event(row.wall_ms, monitoring_pb2.RECORD_EVENT_KIND_APPENDED, detail=appended)]
        events += [
            record_trace.event(at, kind, queues[queue].name, worker, detail)
            for at, queue, kind, worker, detail in trace.events
        ]
        events += await self._consumer_group_events(request, row.wall_ms, context)
        events.sort(key=lambda event: event.time.ToMilliseconds())
        now = replica.stamp(self._clock.tick(), self._clock.wall_ms())
        for queue, group in sorted(queues.items()):
            if state := record_trace.describe_record_state(replica.machine, QueueId(queue), offset, now):
                kind = monitoring_pb2.RECORD_EVENT_KIND_STATE
                last = trace.last_detail(queue)
                state = last if state == "done" and last in (record_trace.DROPPED, record_trace.MOVED) else state
                events.append(record_trace.event(self._clock.wall_ms(), kind, group.name, detail=state))
        response = monitoring_pb2.TraceRecordResponse(header=self._view.header(partition.group), events=events)
        if not is_complete:
            response.incomplete_after.FromMilliseconds(trace.scanned_ms or row.wall_ms)
        return response

    async def _consumer_group_events(
        self, request: monitoring_pb2.TraceRecordRequest, appended_ms: int, context: CallContext
    ) -> Sequence[monitoring_pb2.RecordEvent]:
        """Return an event for each visible consumer group that has committed an offset past the record.

        The time of reading is unknown, because only the time of a group's latest commit is stored.
        """
        dispatcher = self._dispatcher
        call_context = CallContext.for_new_call(context.cap_to_remaining(PART_MS), context.caller)
        listing = groups_pb2.ListConsumerGroupsRequest()
        wanted = groups_pb2.TopicPartitions(topic=request.topic, partitions=[request.partition])

        async def fetch_committed(name: str) -> Iterable[groups_pb2.CommittedOffset]:
            asked = groups_pb2.FetchOffsetsRequest(group=name, topics=[wanted])
            try:
                answer = await dispatcher.call(rpc_methods.FETCH_OFFSETS, asked, call_context)
            except RaftmqError:
                return ()
            return answer.offsets

        try:
            listed = await dispatcher.call(rpc_methods.LIST_CONSUMER_GROUPS, listing, call_context)
        except RaftmqError:
            return ()  # the trace is still useful without the coordinators
        names = [group.group for group in listed.groups[:GROUPS_ASKED]]
        offsets_by_group = zip(names, await asyncio.gather(*map(fetch_committed, names)), strict=True)
        kind = monitoring_pb2.RECORD_EVENT_KIND_READ
        events = [
            record_trace.event(appended_ms, kind, name, detail=f"has since committed offset {part.offset}")
            for name, offsets in offsets_by_group
            for part in offsets
            if part.offset > request.offset
        ]
        for event in events:
            event.time_is_unknown = True
        return events


def _add_topic_counts(row: monitoring_pb2.TopicActivity, part: monitoring_pb2.TopicActivity) -> None:
    for column in (
        "records",
        "records_in_per_s",
        "bytes_in_per_s",
        "records_out_per_s",
        "bytes_out_per_s",
        "under_replicated",
        "stored_bytes",
        "remote_bytes",
        "counted_partitions",
    ):
        setattr(row, column, getattr(row, column) + getattr(part, column))
    if part.lag and part.lag_time.ToMilliseconds() >= row.lag_time.ToMilliseconds():
        row.slowest_group, row.lag = part.slowest_group, part.lag
        row.lag_time.CopyFrom(part.lag_time)
