"""Operator methods of the Queue service: describe, purge, seek and resume queues, peek at, redrive and cancel messages,
and look up idempotency keys.

Each partition's leader answers for its own partition; a request for several is split, and the answers are merged.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import partial
from typing import Any

from google.protobuf.message import Message

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.ids import Offset, QueueId
from raftmq.core.metadata.feature_gates import WHOLE_LOGS
from raftmq.core.metadata.image import PartitionRecord, TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import (
    PROCESSED_KEY_BYTES_MAX,
    Rejected,
    RejectReason,
    Resume,
    Seek,
    SeekResult,
)
from raftmq.core.partition.queues.delivery_state import QueueCounter, RecordState
from raftmq.core.partition.queues.state_machine import KEPT_BY_SEEK_MAX
from raftmq.errors import InvalidArgument, OffsetOutOfRange, Outcome, PreconditionFailed, RaftmqError, UnknownQueueGroup
from raftmq.node.broker.dispatch.deadlines import CALL_MAX_MS, CallContext
from raftmq.node.broker.dispatch.fan_out import (
    Answers,
    MergeAnswers,
    all_responses_or_raise,
    is_error,
    never_stop,
    successful_responses,
)
from raftmq.node.broker.dispatch.fan_out import partial_results as partial_answers
from raftmq.node.broker.dispatch.method_table import FanOut, LeaderTarget, MethodHandler, Responders, SubRequest, unary
from raftmq.node.broker.dispatch.request_validation import (
    OFFSET_MAX,
    duration_from_ms,
    expect_at_most,
    expect_fields_set,
    expect_non_empty,
    read_duration_ms,
    timestamp_ms,
)
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.queues.groups import QueueGroupMethods
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.peek import (
    ParkedFilter,
    PeekedRecord,
    PeekRequest,
    RedriveRequest,
    drop_parked,
    peek,
    redrive,
)
from raftmq.node.queues.request_types import GroupDepth
from raftmq.v1 import queue_pb2

LIMIT_MS = 10_000
PEEK_DEFAULT = 100
PEEK_MAX = 1_000
REDRIVE_DEFAULT = 1_000
REDRIVE_MAX = 100_000
REDRIVE_LIMIT_MS = 30_000
OFFSETS_MAX = 10_000

KEYS_MAX = 1_000
KEYS_BYTES_MAX = 16 * 1024 * 1024
"""Maximum total size of the per-partition requests, each of which carries all the keys."""

STATES = {
    queue_pb2.MessageState.Value(f"MESSAGE_STATE_{state.name}"): state
    for state in (RecordState.READY, RecordState.LEASED, RecordState.DELAYED, RecordState.PARKED)
}


class QueueAdminMethods:
    """The methods that operators call, rather than workers."""

    def __init__(self, view: MetadataView, groups: QueueGroupMethods) -> None:
        self._view = view
        self._groups = groups

    def entries(self) -> list[MethodHandler]:
        return [
            unary(rpc_methods.DESCRIBE_GROUP, self.describe, target=self._route_describe),
            unary(rpc_methods.FIND_PROCESSED_KEYS, self.find_processed, target=self._route_find_processed),
            unary(rpc_methods.PEEK, self.peek, target=self._route_peek),
            unary(rpc_methods.REDRIVE, self.redrive, target=self._route_redrive),
            unary(rpc_methods.DROP_PARKED, self.drop_parked, target=self._route_drop_parked),
            unary(rpc_methods.PURGE, self.purge, target=self._route_purge),
            unary(rpc_methods.SEEK_GROUP, self.seek, target=self._route_seek),
            unary(rpc_methods.RESUME_GROUP, self.resume, target=self._route_resume),
            unary(rpc_methods.CANCEL_SCHEDULED, self.cancel, target=self._route_cancel),
        ]

    # -- describe ----------------------------------------------------------------------------------------------------

    def _route_describe(self, request: queue_pb2.DescribeGroupRequest) -> Responders:
        topic = self._view.topic(request.topic)
        self._requested_queue_group(request)
        wanted = self._view.partitions(topic, request.partitions)
        return _split_by_partition(request, wanted, LIMIT_MS, self._merge_describe_responses, until=is_error)

    async def describe(
        self, request: queue_pb2.DescribeGroupRequest, context: CallContext
    ) -> queue_pb2.DescribeGroupResponse:
        """Count the messages of one partition by state."""
        partition, record, group = await self._resolve_group_on_leader(request)
        depth = await group.up_to_date_depth(context.cap_to_remaining(LIMIT_MS))
        response = queue_pb2.DescribeGroupResponse(
            header=self._view.header(partition.group), group=self._groups.info(request.topic, record)
        )
        counts = _queue_counts_to_proto(partition.partition, depth)
        if depth.counts is not None and record.settings.has_dead_letters:
            counts.unrouted = depth.counts.parked - depth.counts.routed
        response.partitions.append(counts)
        return response

    def _merge_describe_responses(self, answers: Answers[SubRequest, queue_pb2.DescribeGroupResponse]) -> Message:
        responses = all_responses_or_raise(answers)
        merged = queue_pb2.DescribeGroupResponse(header=self._view.header(), group=responses[0].group)
        merged.partitions.extend(counts for response in responses for counts in response.partitions)
        return merged

    # -- processed keys ----------------------------------------------------------------------------------------------

    def _route_find_processed(self, request: queue_pb2.FindProcessedKeysRequest) -> Responders:
        topic = self._view.topic(request.topic)
        expect_non_empty(request, group="group")
        _check_idempotency_keys(request.keys)
        wanted = self._view.partitions(topic, request.partitions)
        self._requested_queue_group(request)
        size = len(wanted) * request.ByteSize()
        if len(wanted) > 1 and size > KEYS_BYTES_MAX:
            raise InvalidArgument(
                f"{len(request.keys)} keys for each of {len(wanted)} partitions add up to {size} bytes, but at most "
                f"{KEYS_BYTES_MAX} are allowed: request fewer at a time",
                field="keys",
            )
        return _split_by_partition(request, wanted, LIMIT_MS, self._merge_processed_keys, until=is_error)

    async def find_processed(
        self, request: queue_pb2.FindProcessedKeysRequest, context: CallContext
    ) -> queue_pb2.FindProcessedKeysResponse:
        """Return which of the given idempotency keys a partition has recorded as processed.

        Several partitions may have a key.
        """
        partition, _, group = await self._resolve_group_on_leader(request)
        processed_keys = await group.look_up_processed(request.keys, context.cap_to_remaining(LIMIT_MS))
        response = queue_pb2.FindProcessedKeysResponse(header=self._view.header(partition.group))
        for position, key in processed_keys:
            entry = response.found.add(position=position, partition=partition.partition, offset=key.offset)
            entry.processed_at.FromMilliseconds(key.wall_ms)
        return response

    def _merge_processed_keys(self, answers: Answers[SubRequest, queue_pb2.FindProcessedKeysResponse]) -> Message:
        processed_keys = [key for response in all_responses_or_raise(answers) for key in response.found]
        processed_keys.sort(key=lambda key: (key.position, key.partition))
        return queue_pb2.FindProcessedKeysResponse(header=self._view.header(), found=processed_keys)

    # -- peek --------------------------------------------------------------------------------------------------------

    def _route_peek(self, request: queue_pb2.PeekRequest) -> LeaderTarget:
        partition = self._requested_partition(request)
        if request.state not in STATES:
            raise InvalidArgument(f"cannot peek at messages in state {request.state}", field="state")
        expect_at_most(PEEK_MAX, request.max_messages, "max_messages")
        expect_at_most(OFFSET_MAX, request.offset, "offset")
        self._requested_queue_group(request)
        return LeaderTarget(partition.group, LIMIT_MS, request.no_forward)

    async def peek(self, request: queue_pb2.PeekRequest, _context: CallContext) -> queue_pb2.PeekResponse:
        partition, record, group = await self._resolve_group_on_leader(request)
        asked = PeekRequest(STATES[request.state], request.offset, request.max_messages or PEEK_DEFAULT)
        peeked, next_offset = await peek(group, asked)
        return queue_pb2.PeekResponse(
            header=self._view.header(partition.group),
            messages=[peeked_to_proto(message) for message in peeked],
            next_offset=next_offset,
            topic_id=record.topic_id,
        )

    # -- redrive -----------------------------------------------------------------------------------------------------

    def _route_redrive(self, request: queue_pb2.RedriveRequest) -> Responders:
        return self._route_dead_letter_request(request, _redrive_limit_ms(request), queue_pb2.RedriveResponse)

    def _route_dead_letter_request(
        self,
        request: queue_pb2.RedriveRequest | queue_pb2.DropParkedRequest,
        limit_ms: int,
        response_class: type[Message],
    ) -> Responders:
        """Validate and route a request that selects dead letters by a filter."""
        topic = self._topic(request)
        expect_at_most(REDRIVE_MAX, request.max_messages, "max_messages")
        if request.filter.offsets and not request.HasField("partition"):
            raise InvalidArgument("a partition is required when the filter has offsets", field="partition")
        _parse_dead_letter_filter(request.filter)
        wanted = list(topic.partitions)
        if request.HasField("partition"):
            wanted = [self._view.partition(topic, request.partition)]
        self._requested_queue_group(request)
        return _split_by_partition(request, wanted, limit_ms, partial(self._merge_responses, response_class))

    async def redrive(self, request: queue_pb2.RedriveRequest, context: CallContext) -> queue_pb2.RedriveResponse:
        partition, _, group = await self._resolve_group_on_leader(request)
        messages = request.max_messages or REDRIVE_DEFAULT
        timeout_ms = context.cap_to_remaining(_redrive_limit_ms(request))
        count = await redrive(
            group,
            RedriveRequest(
                _parse_dead_letter_filter(request.filter), messages, timeout_ms, request.rate_per_s, request.dry_run
            ),
        )
        response = queue_pb2.RedriveResponse(header=self._view.header(partition.group))
        response.partitions.add(
            partition=partition.partition,
            matched=count.matched,
            redriven=count.redriven,
            looping=count.looping,
            remaining=count.matched - count.redriven - count.looping,
        )
        return response

    # -- drop --------------------------------------------------------------------------------------------------------

    def _route_drop_parked(self, request: queue_pb2.DropParkedRequest) -> Responders:
        return self._route_dead_letter_request(request, REDRIVE_LIMIT_MS, queue_pb2.DropParkedResponse)

    async def drop_parked(
        self, request: queue_pb2.DropParkedRequest, context: CallContext
    ) -> queue_pb2.DropParkedResponse:
        partition, _, group = await self._resolve_group_on_leader(request)
        matched, dropped = await drop_parked(
            group,
            _parse_dead_letter_filter(request.filter),
            0 if request.dry_run else request.max_messages or REDRIVE_DEFAULT,
            context.cap_to_remaining(REDRIVE_LIMIT_MS),
        )
        response = queue_pb2.DropParkedResponse(header=self._view.header(partition.group))
        response.partitions.add(partition=partition.partition, matched=matched, dropped=dropped)
        return response

    # -- purge -------------------------------------------------------------------------------------------------------

    def _route_purge(self, request: queue_pb2.PurgeRequest) -> Responders:
        wanted = self._view.partitions(self._topic(request), request.partitions)
        self._requested_queue_group(request)
        return _split_by_partition(request, wanted, REDRIVE_LIMIT_MS, self._merge_purge_responses)

    async def purge(self, request: queue_pb2.PurgeRequest, context: CallContext) -> queue_pb2.PurgeResponse:
        partition, _, group = await self._resolve_group_on_leader(request)
        purged = await group.purge(context.cap_to_remaining(REDRIVE_LIMIT_MS))
        return queue_pb2.PurgeResponse(header=self._view.header(partition.group), purged=purged)

    def _merge_purge_responses(self, answers: Answers[SubRequest, queue_pb2.PurgeResponse]) -> Message:
        try:
            purged = sum(response.purged for response in all_responses_or_raise(answers))
        except RaftmqError as error:
            if successful_responses(answers):
                error.outcome = Outcome.UNKNOWN  # other partitions are purged
            raise
        return queue_pb2.PurgeResponse(header=self._view.header(), purged=purged)

    # -- seek --------------------------------------------------------------------------------------------------------

    def _route_seek(self, request: queue_pb2.SeekGroupRequest) -> Responders:
        wanted = self._view.partitions(self._topic(request), request.partitions)
        match request.WhichOneof("position"):
            case None:
                raise InvalidArgument("a position to seek to is required", field="offset")
            case "offset":
                expect_at_most(OFFSET_MAX, request.offset, "offset")
            case "appended_at":
                timestamp_ms(request, "appended_at")
            case "earliest" | "latest" as which if not getattr(request, which):
                raise InvalidArgument(
                    "must be true to select this seek position: omit the field instead of setting it to false",
                    field=which,
                )
        self._requested_queue_group(request)
        return _split_by_partition(
            request, wanted, LIMIT_MS, partial(self._merge_responses, queue_pb2.SeekGroupResponse)
        )

    async def seek(self, request: queue_pb2.SeekGroupRequest, context: CallContext) -> queue_pb2.SeekGroupResponse:
        partition, record, group = await self._resolve_group_on_leader(request)
        offset = await self._resolve_seek_offset(request, partition, context)
        if request.HasField("appended_at") and offset <= group.driver.machine.log_start_offset:
            offset = await group.driver.held.first_offset_since(0, offset, timestamp_ms(request, "appended_at") or 0)
        keeps_records = self._view.image.cluster_version >= WHOLE_LOGS
        op = Seek(QueueId(record.id), offset, request.forget_record_ids, keeps_records)
        answer = await group.execute(op, context.cap_to_remaining(LIMIT_MS))
        if answer == Rejected(RejectReason.TOO_MANY_TO_KEEP):
            raise PreconditionFailed(
                f"partition {partition.partition} has more than the {KEPT_BY_SEEK_MAX} dead letters and unfinished "
                "messages from before its log that a seek can keep: redrive, drop or purge them first",
                field="group",
            )
        if not isinstance(answer, SeekResult):
            raise _group_deleted_error(record)
        response = queue_pb2.SeekGroupResponse(header=self._view.header(partition.group))
        response.partitions.add(partition=partition.partition, offset=answer.offset)
        return response

    async def _resolve_seek_offset(
        self, request: queue_pb2.SeekGroupRequest, partition: PartitionRecord, context: CallContext
    ) -> Offset:
        local_partitions = self._view.local_partitions
        match request.WhichOneof("position"):
            case "offset":
                return Offset(request.offset)
            case "earliest":
                return Offset(0)
        bounds = await local_partitions.bounds(partition.group, context.cap_to_remaining(LIMIT_MS))
        if request.WhichOneof("position") == "latest":
            return bounds.high_watermark
        return await local_partitions.offset_at_source_time(partition.group, timestamp_ms(request, "appended_at") or 0)

    # -- resume ------------------------------------------------------------------------------------------------------

    def _route_resume(self, request: queue_pb2.ResumeGroupRequest) -> Responders:
        wanted = self._view.partitions(self._view.topic(request.topic), request.partitions)
        self._requested_queue_group(request)
        return _split_by_partition(request, wanted, LIMIT_MS, self._merge_resume_responses)

    async def resume(
        self, request: queue_pb2.ResumeGroupRequest, context: CallContext
    ) -> queue_pb2.ResumeGroupResponse:
        partition, record, group = await self._resolve_group_on_leader(request)
        answer = await group.execute(Resume(QueueId(record.id)), context.cap_to_remaining(LIMIT_MS))
        if isinstance(answer, Rejected):
            raise _group_deleted_error(record)
        return queue_pb2.ResumeGroupResponse(header=self._view.header(partition.group))

    def _merge_resume_responses(self, answers: Answers[SubRequest, Any]) -> Message:
        merged = queue_pb2.ResumeGroupResponse(header=self._view.header())
        for part, answer in partial_answers(answers):
            if isinstance(answer, RaftmqError):
                merged.failures.add(partition=part.about, error=grpc_status.to_message(answer))
        return merged

    # -- cancel ------------------------------------------------------------------------------------------------------

    def _route_cancel(self, request: queue_pb2.CancelScheduledRequest) -> LeaderTarget:
        partition = self._requested_partition(request)
        expect_fields_set(request, "offset")
        expect_at_most(OFFSET_MAX, request.offset, "offset")
        if request.group:
            self._requested_queue_group(request)
        return LeaderTarget(partition.group, LIMIT_MS, request.no_forward)

    async def cancel(
        self, request: queue_pb2.CancelScheduledRequest, context: CallContext
    ) -> queue_pb2.CancelScheduledResponse:
        partition = self._requested_partition(request)
        topic = self._topic(request)
        records = [
            record
            for _, record in sorted(self._view.image.queue_groups.items())
            if record.topic_id == topic.topic_id and request.group in ("", record.name)
        ]
        response = queue_pb2.CancelScheduledResponse(header=self._view.header(partition.group))
        for record in records:
            try:
                group = await self._view.queues.group(partition.group, record)
                was_cancelled = await group.cancel(Offset(request.offset), context.cap_to_remaining(LIMIT_MS))
            except OffsetOutOfRange:
                if not response.cancelled:
                    raise
                was_cancelled = False  # only the groups before this one still needed the record, so it is gone
            except RaftmqError as error:
                if response.cancelled and error.outcome is Outcome.NOT_APPLIED:
                    error.outcome = Outcome.UNKNOWN  # some groups have cancelled it: another call may be too late
                raise
            (response.cancelled if was_cancelled else response.too_late).append(record.name)
        return response

    # -- requests ----------------------------------------------------------------------------------------------------

    def _topic(self, request: Any) -> TopicRecord:
        """Return the request's topic. Raise UnknownTopic if it has a `topic_id` and the topic was recreated since."""
        return self._view.topic(request.topic, topic_id=getattr(request, "topic_id", 0))

    def _requested_partition(self, request: Any) -> PartitionRecord:
        topic = self._topic(request)
        expect_fields_set(request, "partition")
        return self._view.partition(topic, request.partition)

    def _requested_queue_group(self, request: Any) -> QueueGroupRecord:
        return self._groups.group(request.topic, request.group)

    async def _resolve_group_on_leader(self, request: Any) -> tuple[PartitionRecord, QueueGroupRecord, GroupCalls]:
        """Return the partition and the queue group that a request names, and the object through which the partition
        leader serves that queue group.
        """
        topic = self._topic(request)
        number = request.partitions[0] if _has_partitions_field(request) else request.partition
        partition = self._view.partition(topic, number)
        record = self._requested_queue_group(request)
        return partition, record, await self._view.queues.group(partition.group, record)

    def _merge_responses(self, response_class: type[Any], answers: Answers[SubRequest, Any]) -> Any:
        """Merge the per-partition responses, reporting each error on its partition."""
        merged = response_class(header=self._view.header())
        for part, answer in partial_answers(answers):
            if isinstance(answer, RaftmqError):
                merged.partitions.add(partition=part.about, error=grpc_status.to_message(answer))
            else:
                merged.partitions.extend(answer.partitions)
        return merged


def _has_partitions_field(request: Message) -> bool:
    """Return whether the request type has a `partitions` field instead of `partition`."""
    return "partitions" in request.DESCRIPTOR.fields_by_name


def _group_deleted_error(record: QueueGroupRecord) -> UnknownQueueGroup:
    return UnknownQueueGroup(f"group {record.name} was deleted meanwhile", field="group")


def _split_by_partition(
    request: Any,
    partitions: Sequence[PartitionRecord],
    limit_ms: int,
    merge: MergeAnswers,
    until: Callable[[Any], bool] = never_stop,
) -> Responders:
    """Route a queue request to the leaders of `partitions`, with one copy of the request for each partition."""
    has_list = _has_partitions_field(request)
    if has_list:
        del request.partitions[:]

    def of_partition(part: Any, number: int) -> None:
        if has_list:
            part.partitions.append(number)
        else:
            part.partition = number

    if len(partitions) == 1:
        of_partition(request, partitions[0].partition)
        return LeaderTarget(partitions[0].group, limit_ms, amended=True)
    parts = []
    for partition in partitions:
        part = deepcopy(request)
        of_partition(part, partition.partition)
        parts.append(SubRequest(part, partition.partition, LeaderTarget(partition.group, limit_ms)))
    return FanOut(parts, merge, limit_ms, until)


def _redrive_limit_ms(request: queue_pb2.RedriveRequest) -> int:
    return read_duration_ms(request, "timeout", REDRIVE_LIMIT_MS, low=1, high=CALL_MAX_MS)


def _parse_dead_letter_filter(wanted: queue_pb2.ParkedFilter) -> ParkedFilter:
    if len(wanted.offsets) > OFFSETS_MAX:
        raise InvalidArgument(
            f"a filter may have at most {OFFSETS_MAX} offsets, but has {len(wanted.offsets)}", field="filter.offsets"
        )
    return ParkedFilter(
        frozenset(wanted.offsets),
        wanted.reason,
        wanted.error_contains,
        timestamp_ms(wanted, "parked_after", "filter."),
        timestamp_ms(wanted, "parked_before", "filter."),
    )


def _check_idempotency_keys(keys: Sequence[bytes]) -> None:
    if not 1 <= len(keys) <= KEYS_MAX:
        raise InvalidArgument(f"a request must have 1 to {KEYS_MAX} keys, but has {len(keys)}", field="keys")
    for position, key in enumerate(keys):
        if not 1 <= len(key) <= PROCESSED_KEY_BYTES_MAX:
            raise InvalidArgument(
                f"a deduplication key must have 1 to {PROCESSED_KEY_BYTES_MAX} bytes, but has {len(key)}",
                field=f"keys[{position}]",
            )


# -- responses ---------------------------------------------------------------------------------------------------------


def _queue_counts_to_proto(partition: int, depth: GroupDepth) -> queue_pb2.QueueCounts:
    group_counts = depth.counts
    unseen = depth.unseen
    if group_counts is None:
        return queue_pb2.QueueCounts(partition=partition, unseen=unseen)
    counters = group_counts.counters
    unfinished = (
        group_counts.ready + group_counts.waiting + group_counts.leased + group_counts.delayed + group_counts.parked
    )
    counts = queue_pb2.QueueCounts(
        partition=partition,
        ready=group_counts.ready,
        leased=group_counts.leased,
        delayed=group_counts.delayed,
        parked=group_counts.parked,
        done=group_counts.finished_count,
        unseen=unseen,
        lowest_unfinished=group_counts.floor,
        waiting=group_counts.waiting,
        leases=group_counts.leases,
        start=group_counts.start,
        acked=counters[QueueCounter.ACKED],
        retried=counters[QueueCounter.RETRIED],
        expired_leases=counters[QueueCounter.LEASE_EXPIRED],
        dropped=counters[QueueCounter.DROPPED],
        expired=counters[QueueCounter.EXPIRED],
        skipped=counters[QueueCounter.SKIPPED],
        breaker_opened=counters[QueueCounter.BREAKER_OPENED],
        breaker_trying=depth.is_trying,
        overflowed=counters[QueueCounter.OVERFLOWED],
        purged=counters[QueueCounter.PURGED],
        done_after_unfinished=max(0, depth.enqueued_from_floor - unfinished),
        lost_first=depth.lost.start,
        lost_end=depth.lost.stop,
    )
    if depth.breaker_until_ms is not None and not depth.is_trying:
        counts.breaker_open_until.FromMilliseconds(depth.breaker_until_ms)
    return counts


def peeked_to_proto(peeked: PeekedRecord) -> queue_pb2.PeekedMessage:
    message = queue_pb2.PeekedMessage(
        offset=peeked.offset,
        record=peeked.record,
        attempts=peeked.attempts,
        failures=peeked.failures,
        append_time_ms=peeked.append_time_ms,
        worker=peeked.worker,
        remaining=None if peeked.remaining_ms is None else duration_from_ms(peeked.remaining_ms),
        reason=peeked.reason,
        error=peeked.error,
        redrives=peeked.redrives,
        routed=peeked.is_routed,
        waiting=peeked.is_waiting,
    )
    if peeked.parked_ms:
        message.parked_at.FromMilliseconds(peeked.parked_ms)
    return message
