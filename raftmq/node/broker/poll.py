"""Poll: reads the next records for a consumer group member from any of its partitions that has some.

    FetchOffsets   the group's coordinator   the member's partitions and the group's committed offsets
    ListOffsets    the partitions' leaders   which partitions have unread records
    CommitOffsets  the group's coordinator   the group's start offsets, if it has committed none yet
    Fetch          one of them               the records

The node keeps no state between calls. The coordinator checks membership on every call, so an evicted member gets no
records that another member now reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import replace
from random import Random

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.common.frozen_dataclass import frozen
from raftmq.core.metadata.feature_gates import TRANSACTIONS
from raftmq.errors import (
    DataLoss,
    NotFound,
    NotReady,
    OffsetOutOfRange,
    PreconditionFailed,
    RaftmqError,
    UnknownMember,
    UnknownTopic,
)
from raftmq.node.broker.dispatch.deadlines import CALL_MAX_MS, CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.fan_out import Answers
from raftmq.node.broker.dispatch.method_table import FanOut, MethodHandler, SubRequest, unary
from raftmq.node.broker.fetch import limits, max_wait_ms
from raftmq.node.broker.groups import check_poll
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.v1 import broker_pb2, groups_pb2

LIMIT_MS = 10_000
"""Time limit for everything except the wait for records."""
LOOK_AGAIN_MS = 1_000
"""Interval for checking whether a leaderless partition has a leader again, while the others have no records."""


@frozen
class ReadPosition:
    """The position from which to read a partition."""

    topic: str
    topic_id: int
    partition: int
    offset: int
    has_more: bool
    missed: int = 0
    """Records that were removed before the group had read them."""


class PollMethod:
    def __init__(self, view: MetadataView, dispatcher: CallDispatcher, rng: Random) -> None:
        self._view = view
        self._dispatcher = dispatcher
        self._rng = rng

    def entries(self) -> list[MethodHandler]:
        return [unary(rpc_methods.POLL, self.poll)]

    async def poll(self, request: groups_pb2.PollRequest, context: CallContext) -> groups_pb2.PollResponse:
        check_poll(request)
        fetch = broker_pb2.FetchRequest(max_bytes=request.max_bytes, max_wait=request.max_wait, plain_records=True)
        limits(fetch)
        wait_ms = max_wait_ms(fetch)
        positions, are_all = await self._positions(request, context.narrowed(LIMIT_MS))
        waiting = context.narrowed(context.wait_ms(wait_ms))
        while not are_all and waiting.remaining_ms > LOOK_AGAIN_MS:
            fetch.max_wait.FromMilliseconds(LOOK_AGAIN_MS)
            answer = await self._fetch(positions, fetch, context)
            if answer.records:
                return answer
            positions, are_all = await self._positions(request, context.narrowed(LIMIT_MS))
        fetch.max_wait.FromMilliseconds(waiting.remaining_ms)
        return await self._fetch(positions, fetch, context)

    # -- where to read -----------------------------------------------------------------------------------------------

    async def _positions(
        self, request: groups_pb2.PollRequest, context: CallContext
    ) -> tuple[Sequence[ReadPosition], bool]:
        """Return the offsets from which a group member should read its assigned partitions, and whether all of them are
        included. Partitions without a leader are left out.

        A partition is skipped while an open transaction is about to replace the offset at which the member would start.
        """
        wanted = groups_pb2.FetchOffsetsRequest(
            group=request.group,
            member_id=request.member_id,
            member_epoch=request.member_epoch,
            despite_transactions=True,
        )
        # Call as the node itself. For a user, offsets in topics that are temporarily hidden by ACLs would be missing.
        group = await self._dispatcher.call(rpc_methods.FETCH_OFFSETS, wanted, replace(context, caller=NODE))
        ids = {topic.topic: topic.topic_id for topic in group.assigned}
        known = [position for position in request.positions if position.topic_id in (0, ids.get(position.topic))]
        starts = {(offset.topic, offset.partition): offset.offset for offset in group.offsets}
        starts |= {(position.topic, position.partition): position.offset for position in known}
        assigned = _certain(group, known) if group.in_doubt else group.assigned
        positions = await self._bounded(assigned, starts, context)
        new = [position for position in positions if (position.topic, position.partition) not in starts]
        if new:
            refused = await self._begin(request, new, context)
            positions = [position for position in positions if (position.topic, position.partition) not in refused]
        return positions, len(positions) == sum(len(topic.partitions) for topic in group.assigned)

    async def _begin(
        self, request: groups_pb2.PollRequest, new: Sequence[ReadPosition], context: CallContext
    ) -> set[tuple[str, int]]:
        """Commit the starting offsets of partitions that a consumer group reads for the first time. The records are
        then retained, and a member that takes over a partition starts at the same offset.

        Returns the partitions for which the coordinator rejected the offset.
        """
        commit = groups_pb2.CommitOffsetsRequest(
            group=request.group, member_id=request.member_id, member_epoch=request.member_epoch
        )
        for position in new:
            commit.offsets.add(
                topic=position.topic, partition=position.partition, offset=position.offset, topic_id=position.topic_id
            )
        try:
            answer = await self._dispatcher.call(rpc_methods.COMMIT_OFFSETS, commit, context)
        except UnknownMember:
            raise
        except (PreconditionFailed, NotFound):
            return {(position.topic, position.partition) for position in new}  # all rejected for the same reason
        return {(error.topic, error.partition) for error in answer.refused}

    async def _bounded(
        self, assigned: Iterable[groups_pb2.TopicPartitions], starts: dict[tuple[str, int], int], context: CallContext
    ) -> list[ReadPosition]:
        """Clamp each offset in `starts` to its partition's start and end offsets, omitting partitions whose leaders do
        not respond immediately.
        """
        dispatcher, at_once = self._dispatcher, replace(context, wait_for_leader=False)
        requests: list[SubRequest] = []
        for partition in assigned:
            request = broker_pb2.ListOffsetsRequest(
                topic=partition.topic,
                topic_id=partition.topic_id,
                partitions=partition.partitions,
                as_far_as_known=True,
            )
            try:
                requests.append(SubRequest(request, target=dispatcher.find(rpc_methods.LIST_OFFSETS, request, at_once)))
            except (UnknownTopic, NotReady):
                continue  # just deleted, or just created and not yet known to this node

        # older nodes do not report the last stable offset
        is_told = self._view.controller.image.cluster_version >= TRANSACTIONS

        def merge(answers: Answers[SubRequest, broker_pb2.ListOffsetsResponse]) -> list[ReadPosition]:
            positions = []
            for part, answer in answers:
                topic, topic_id = part.request.topic, part.request.topic_id
                for partition in () if isinstance(answer, RaftmqError) else answer.partitions:
                    start = starts.get((topic, partition.partition), partition.group_start_offset)
                    offset = max(start, partition.log_start_offset)
                    end = partition.last_stable_offset if is_told else partition.high_watermark
                    has_more = not end <= offset <= partition.high_watermark
                    positions.append(
                        ReadPosition(topic, topic_id, partition.partition, offset, has_more, offset - start)
                    )
            return positions

        found: list[ReadPosition] = await dispatcher.fan_out(
            rpc_methods.LIST_OFFSETS, FanOut(requests, merge, LIMIT_MS), at_once
        )
        return found

    # -- reading -----------------------------------------------------------------------------------------------------

    async def _fetch(
        self, positions: Sequence[ReadPosition], fetch: broker_pb2.FetchRequest, context: CallContext
    ) -> groups_pb2.PollResponse:
        """Fetch records from one of `positions`, as soon as any are available."""
        # Use a random order, because a partition that always came first would starve the others.
        due = [position for position in positions if position.has_more]
        self._rng.shuffle(due)
        for position in due:
            answer = await self._fetch_any([position], fetch, context, 0)
            if answer.records:
                return answer  # otherwise there were only transaction markers and aborted records
        wait_ms = min(fetch.max_wait.ToMilliseconds(), context.wait_ms(CALL_MAX_MS))
        if not positions:
            await asyncio.sleep(wait_ms / 1000)
            return self._merge([])
        return await self._fetch_any(positions, fetch, context, wait_ms)

    async def _fetch_any(
        self, positions: Sequence[ReadPosition], fetch: broker_pb2.FetchRequest, context: CallContext, wait_ms: int
    ) -> groups_pb2.PollResponse:
        requests = []
        for position in positions:
            request = broker_pb2.FetchRequest(
                topic=position.topic, topic_id=position.topic_id, partition=position.partition, offset=position.offset
            )
            request.MergeFrom(fetch)
            request.max_wait.FromMilliseconds(wait_ms)
            requests.append(SubRequest(request, position))
        plan = FanOut(requests, self._merge, CALL_MAX_MS, until=_has_records)
        response: groups_pb2.PollResponse = await self._dispatcher.fan_out(rpc_methods.FETCH, plan, context)
        return response

    def _merge(self, answers: Answers[SubRequest, broker_pb2.FetchResponse]) -> groups_pb2.PollResponse:
        """Build the Poll response from the first fetch that returned records. The response is empty if no partition had
        new records. Raises the first error if every fetch failed.
        """
        response = groups_pb2.PollResponse(header=self._view.header())
        errors: list[RaftmqError] = []
        for part, answer in answers:
            position: ReadPosition = part.about
            if isinstance(answer, UnknownTopic):
                continue  # deleted just now
            if isinstance(answer, RaftmqError):
                if isinstance(answer, OffsetOutOfRange | DataLoss):
                    answer.metadata |= {"topic": position.topic, "partition": str(position.partition)}
                errors.append(answer)
            elif answer.records:
                response.next.topic, response.next.partition = position.topic, position.partition
                response.next.offset, response.next.topic_id = answer.next_offset, position.topic_id
                response.records.MergeFrom(answer.records)
                response.missed = position.missed
                return response
        if errors and len(errors) == len(answers):
            raise errors[0]
        return response


def _certain(
    group: groups_pb2.FetchOffsetsResponse, known: Iterable[groups_pb2.OffsetToCommit]
) -> list[groups_pb2.TopicPartitions]:
    """Return a member's assigned partitions, without those whose offsets are being committed by an unfinished
    transaction.

    The `known` partitions, which the member already reads, are kept because the transaction may be its own.
    """
    doubtful = {(topic.topic_id, number) for topic in group.in_doubt for number in topic.partitions}
    ids = {topic.topic: topic.topic_id for topic in group.assigned}
    doubtful -= {(ids.get(position.topic, 0), position.partition) for position in known}
    certain: list[groups_pb2.TopicPartitions] = []
    for topic in group.assigned:
        numbers = [number for number in topic.partitions if (topic.topic_id, number) not in doubtful]
        if numbers:  # an empty list would select all
            certain.append(groups_pb2.TopicPartitions(topic=topic.topic, topic_id=topic.topic_id, partitions=numbers))
    return certain


def _has_records(answer: broker_pb2.FetchResponse | RaftmqError) -> bool:
    return not isinstance(answer, RaftmqError) and bool(answer.records)
