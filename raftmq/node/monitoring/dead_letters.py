"""CountDeadLetters and ListMessages, which count and list the messages of a work queue (queue group) across all its
partitions.

Each leader counts from its group's state, without reading a record. Lists read the records of one page, and no others.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import aclosing
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import islice

from raftmq.common import rpc_methods
from raftmq.core.metadata.image import PartitionRecord
from raftmq.core.partition.queues.dead_letters import ParkedRecord
from raftmq.core.partition.queues.delivery_state import QueueGroup, RecordState
from raftmq.errors import DeadlineExceeded, InvalidArgument, Unavailable
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.fan_out import Answers, partial_results, successful_responses
from raftmq.node.broker.dispatch.method_table import FanOut, LeaderTarget, MethodHandler, Responders, SubRequest, unary
from raftmq.node.broker.dispatch.request_validation import OFFSET_MAX, expect_at_most, timestamp_ms
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.queues.admin import OFFSETS_MAX, STATES, peeked_to_proto
from raftmq.node.broker.queues.groups import QueueGroupMethods
from raftmq.node.monitoring.partition_scan import LIMIT, LIMIT_MAX, record_preview
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.peek import PEEK_BYTES, SCAN_STEP, PeekedRecord, PeekRequest, peek
from raftmq.node.scheduling.scheduler import pause
from raftmq.v1 import monitoring_pb2

LIMIT_MS = 10_000
PARTITION_MS = 3_000
CAUSES_MAX = 100
CAUSES_COUNTED = 1_000
"""Maximum number of distinct causes per partition. Error texts that contain an id yield one cause per message."""
CHOSEN_MAX = 100_000

Count = monitoring_pb2.CountDeadLettersRequest
Counted = monitoring_pb2.CountDeadLettersResponse
Listing = monitoring_pb2.ListMessagesRequest


class DeadLetterMethods:
    def __init__(self, view: MetadataView, dispatcher: CallDispatcher, groups: QueueGroupMethods) -> None:
        self._view = view
        self._dispatcher = dispatcher
        self._groups = groups

    def entries(self) -> list[MethodHandler]:
        return [
            unary(rpc_methods.COUNT_DEAD_LETTERS, self.count, target=self._route_count_request),
            unary(rpc_methods.LIST_MESSAGES, self.list_messages, target=self._route_list_request),
        ]

    def _partitions(self, request: Count | Listing) -> list[PartitionRecord]:
        """Validate the fields that CountDeadLetters and ListMessages requests share, and return the selected
        partitions.
        """
        topic = self._view.topic(request.topic)
        expect_at_most(OFFSETS_MAX, len(request.filter.offsets), "filter.offsets")
        timestamp_ms(request.filter, "parked_after", "filter.")
        timestamp_ms(request.filter, "parked_before", "filter.")
        if request.filter.offsets and not request.HasField("partition"):
            raise InvalidArgument("a partition is required when the filter has offsets", field="partition")
        self._groups.group(request.topic, request.group)
        if request.HasField("partition"):
            return [self._view.partition(topic, request.partition)]
        return list(topic.partitions)

    async def _queue_group_leader(self, request: Count | Listing) -> GroupCalls:
        partition = self._view.partition(self._view.topic(request.topic), request.partition)
        return await self._view.queues.group(partition.group, self._groups.group(request.topic, request.group))

    # -- counting ----------------------------------------------------------------------------------------------------

    def _route_count_request(self, request: Count) -> Responders:
        expect_at_most(CHOSEN_MAX, request.max_chosen, "max_chosen")
        partitions = self._partitions(request)
        if request.HasField("partition"):
            return LeaderTarget(partitions[0].group, LIMIT_MS)
        parts = []
        for partition in partitions:
            part = deepcopy(request)
            part.partition = partition.partition
            parts.append(SubRequest(part, partition.partition, LeaderTarget(partition.group, LIMIT_MS)))
        return FanOut(parts, self._merge_answers, LIMIT_MS)

    async def count(self, request: Count, _context: CallContext) -> Counted:
        """Count the dead letters of one partition that this node leads."""
        response = Counted(header=self._view.header())
        causes: dict[tuple[str, str], _Cause] = {}
        chosen: list[int] = []
        last_ms = 0
        async for state, letters in _scan_dead_letters(await self._queue_group_leader(request), request.filter, 0):
            response.total += len(letters)
            for offset, letter in letters:
                is_looping = 0 < state.settings.redrives_max <= state.records.redrives[offset]
                response.looping += is_looping
                if len(chosen) < request.max_chosen and not (is_looping and request.redrivable):
                    chosen.append(offset)
                    last_ms = max(last_ms, letter.wall_ms)
                if (letter.reason, letter.error) in causes or len(causes) < CAUSES_COUNTED:
                    cause = causes.setdefault((letter.reason, letter.error), _Cause(letter.wall_ms))
                    cause.add(1, letter.wall_ms, letter.wall_ms, state.records.deliveries[offset])
        if chosen:
            response.chosen.add(partition=request.partition, offsets=chosen).last_parked.FromMilliseconds(last_ms)
        _add_top_causes(response, causes)
        return response

    def _merge_answers(self, answers: Answers[SubRequest, Counted]) -> Counted:
        response = merge_counts(successful_responses(partial_results(answers)))
        response.header.CopyFrom(self._view.header())
        response.silent_partitions.extend(part.about for part, answer in answers if not isinstance(answer, Counted))
        return response

    # -- listing -----------------------------------------------------------------------------------------------------

    def _route_list_request(self, request: Listing) -> Responders:
        if request.state not in STATES:
            raise InvalidArgument(f"messages in state {request.state} cannot be listed", field="state")
        expect_at_most(LIMIT_MAX, request.limit, "limit")
        expect_at_most(OFFSET_MAX, request.start.offset, "start.offset")
        partitions = self._partitions(request)
        return LeaderTarget(partitions[0].group, LIMIT_MS) if request.HasField("partition") else None

    async def list_messages(self, request: Listing, context: CallContext) -> monitoring_pb2.ListMessagesResponse:
        if request.HasField("partition"):
            return await self._list_partition(request)
        response = monitoring_pb2.ListMessagesResponse(header=self._view.header())
        limit = request.limit or LIMIT
        unforwarded_context = replace(context.with_time_limit(LIMIT_MS), forwarded=False)
        for partition in self._partitions(request)[request.start.partition :]:
            if (
                len(response.messages) >= limit
                or response.ByteSize() > PEEK_BYTES
                or unforwarded_context.remaining_ms < PARTITION_MS
            ):
                response.next.partition = partition.partition
                break
            part = deepcopy(request)
            part.partition, part.limit = partition.partition, limit - len(response.messages)
            try:
                answer = await self._dispatcher.call(
                    rpc_methods.LIST_MESSAGES, part, unforwarded_context.with_time_limit(PARTITION_MS)
                )
            except Unavailable, DeadlineExceeded:
                response.silent_partitions.append(partition.partition)
                continue
            response.messages.extend(answer.messages)
            if answer.HasField("next"):
                response.next.CopyFrom(answer.next)
                break
        return response

    async def _list_partition(self, request: Listing) -> monitoring_pb2.ListMessagesResponse:
        leader = await self._queue_group_leader(request)
        limit = request.limit or LIMIT
        first = request.start.offset if request.start.partition == request.partition else 0
        response = monitoring_pb2.ListMessagesResponse(header=self._view.header())
        size = 0
        async with aclosing(_messages_in_state(leader, request, first)) as messages:
            async for peeked in messages:
                if len(response.messages) >= limit or size > PEEK_BYTES:
                    response.next.partition, response.next.offset = request.partition, peeked.offset
                    break
                listed = response.messages.add(partition=request.partition)
                if peeked.record is not None:
                    listed.value_bytes = len(peeked.record.value)
                    peeked.record = record_preview(peeked.record, request.preview_bytes)
                listed.message.CopyFrom(peeked_to_proto(peeked))
                size += listed.ByteSize()
        return response


async def _messages_in_state(leader: GroupCalls, request: Listing, first: int) -> AsyncGenerator[PeekedRecord]:
    """Yield the messages in the requested state, in offset order."""
    state = STATES[request.state]
    if state is RecordState.PARKED:
        async for _, letters in _scan_dead_letters(leader, request.filter, first):
            for offset, _ in letters:
                messages, _ = await peek(leader, PeekRequest(state, offset, 1))
                if messages and messages[0].offset == offset:  # else it was redriven meanwhile
                    yield messages[0]
        return
    following: int | None = first
    while following is not None:
        messages, following = await peek(leader, PeekRequest(state, following, (request.limit or LIMIT) + 1))
        for peeked in messages:
            yield peeked
        if not messages:
            return  # a listing does not scan records that the group has not reached


async def _scan_dead_letters(
    leader: GroupCalls, wanted: monitoring_pb2.LetterFilter, first: int
) -> AsyncIterator[tuple[QueueGroup, list[tuple[int, ParkedRecord]]]]:
    """Scan a queue's dead letters from the offset `first`, in chunks. For each chunk, yield the queue's current state
    and the dead letters that match the filter `wanted`.
    """
    reason = wanted.reason if wanted.HasField("reason") else None
    error = wanted.error if wanted.HasField("error") else None
    part = wanted.error_contains
    after_ms = timestamp_ms(wanted, "parked_after") or 0
    before_ms = timestamp_ms(wanted, "parked_before")
    named = sorted(set(wanted.offsets))
    while (state := leader.state) is not None:
        offsets = (
            (offset for offset in named if offset >= first)
            if named
            else state.offsets_in_state(RecordState.PARKED, first)
        )
        scanned = list(islice(offsets, SCAN_STEP))
        yield (
            state,
            [
                (offset, letter)
                for offset in scanned
                if (letter := state.parked.get(offset)) is not None
                and reason in (None, letter.reason)
                and error in (None, letter.error)
                and part in letter.error
                and after_ms <= letter.wall_ms
                and (before_ms is None or letter.wall_ms < before_ms)
            ],
        )
        if len(scanned) < SCAN_STEP:
            return
        first = scanned[-1] + 1
        await pause()


@dataclass(slots=True)
class _Cause:
    first_ms: int
    last_ms: int = 0
    count: int = 0
    attempts: int = 0

    def add(self, count: int, first_ms: int, last_ms: int, attempts: int) -> None:
        self.count += count
        self.first_ms, self.last_ms = min(self.first_ms, first_ms), max(self.last_ms, last_ms)
        self.attempts = max(self.attempts, attempts)


def _add_top_causes(response: Counted, causes: dict[tuple[str, str], _Cause]) -> None:
    """Add the most frequent dead-letter causes to the response, and count all remaining dead letters as `others`."""
    for (reason, error), cause in sorted(causes.items(), key=lambda item: (-item[1].count, item[0]))[:CAUSES_MAX]:
        row = response.causes.add(reason=reason, error=error, count=cause.count, attempts=cause.attempts)
        row.first_parked.FromMilliseconds(cause.first_ms)
        row.last_parked.FromMilliseconds(cause.last_ms)
    response.others = response.total - sum(row.count for row in response.causes)


def merge_counts(parts: Iterable[Counted]) -> Counted:
    """Merge the counts of several partitions."""
    response = Counted()
    room = CHOSEN_MAX
    causes: dict[tuple[str, str], _Cause] = {}
    for part in parts:
        response.total += part.total
        response.looping += part.looping
        for chosen in part.chosen:
            del chosen.offsets[room:]
            room -= len(chosen.offsets)
            response.chosen.extend([chosen] if chosen.offsets else [])
        for row in part.causes:
            first_ms = row.first_parked.ToMilliseconds()
            last_ms = row.last_parked.ToMilliseconds()
            causes.setdefault((row.reason, row.error), _Cause(first_ms)).add(row.count, first_ms, last_ms, row.attempts)
    _add_top_causes(response, causes)
    return response
