"""Poll: reads the next records for a consumer group member from any of its partitions that has some.

    FetchOffsets   the group's coordinator   the member's partitions and the group's committed offsets
    ListOffsets    the partitions' leaders   which partitions have unread records
    CommitOffsets  the group's coordinator   the group's start offsets, if it has committed none yet
    Fetch          one of the partitions     the records, from this node's replica if that has them

A long poll leaves out of ListOffsets the partitions that this node knows about, from its own replica or from a watch
(``poll_watches``). A replica may lag, so the wait itself always relies on the leaders. The coordinator checks
membership at the start of every call, so an evicted member gets no records that another member now reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from random import Random

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.common.rpc import READ_BYTES_DEFAULT
from raftmq.core.records.batch import FLAG_CONTROL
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
from raftmq.node.broker.fetch import max_wait_ms, validate_limits
from raftmq.node.broker.groups import check_poll
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.partition_watches import WAIT_MIN_MS
from raftmq.node.broker.poll_batches import decompressed_response, drop_gap_batches
from raftmq.node.broker.poll_watches import PollWatches, ReadPosition
from raftmq.v1 import broker_pb2, groups_pb2

LIMIT_MS = 10_000
"""Time limit for everything except the wait for records."""
LOOK_AGAIN_MS = 1_000
"""Interval for checking whether a leaderless partition has a leader again, while the others have no records."""
POLLED_MAX = 3
"""A member with more partitions waits through watches. For so few, a long poll of each is cheaper."""


class PollMethod:
    def __init__(self, view: MetadataView, dispatcher: CallDispatcher, rng: Random) -> None:
        self._view = view
        self._dispatcher = dispatcher
        self._rng = rng
        self._watches = PollWatches(view, dispatcher)

    def entries(self) -> list[MethodHandler]:
        return [unary(rpc_methods.POLL, self.poll)]

    async def poll(self, request: groups_pb2.PollRequest, context: CallContext) -> groups_pb2.PollResponse:
        check_poll(request)
        fetch = broker_pb2.FetchRequest(max_bytes=request.max_bytes, max_wait=request.max_wait)
        validate_limits(fetch)
        wait_ms = max_wait_ms(fetch)
        positions, are_all = await self._resolve_read_positions(request, context.with_time_limit(LIMIT_MS))
        waiting = context.with_time_limit(context.wait_ms(wait_ms))
        while not are_all and waiting.remaining_ms > LOOK_AGAIN_MS:
            answer = await self._fetch(positions, request, context, LOOK_AGAIN_MS)
            if answer.HasField("next"):
                return answer
            positions, are_all = await self._resolve_read_positions(request, context.with_time_limit(LIMIT_MS))
        return await self._fetch(positions, request, context, waiting.remaining_ms)

    # -- where to read -----------------------------------------------------------------------------------------------

    async def _resolve_read_positions(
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
        known_positions = [
            position for position in request.positions if position.topic_id in (0, ids.get(position.topic))
        ]
        starts = {(offset.topic, offset.partition): offset.offset for offset in group.offsets}
        starts |= {(position.topic, position.partition): position.offset for position in known_positions}
        assigned: Iterable[groups_pb2.TopicPartitions] = (
            _partitions_with_stable_offsets(group, known_positions) if group.in_doubt else group.assigned
        )
        positions: list[ReadPosition] = []
        waits = request.max_wait.ToMilliseconds() >= WAIT_MIN_MS
        if waits:
            positions, assigned = self._split_off_known_positions(assigned, starts, context)
        asked = await self._clamp_positions(assigned, starts, context)
        positions += asked
        if waits and len(positions) > POLLED_MAX:
            for position in asked:
                if not position.has_more:  # a member that never has to wait would otherwise ask again in every call
                    self._watches.watch(position)
        new = [position for position in positions if (position.topic, position.partition) not in starts]
        if new:
            refused = await self._commit_initial_offsets(request, new, context)
            positions = [position for position in positions if (position.topic, position.partition) not in refused]
        return positions, len(positions) == sum(len(topic.partitions) for topic in group.assigned)

    def _split_off_known_positions(
        self, assigned: Iterable[groups_pb2.TopicPartitions], starts: dict[tuple[str, int], int], context: CallContext
    ) -> tuple[list[ReadPosition], list[groups_pb2.TopicPartitions]]:
        """Return the positions about which this node need not ask a leader, and the other partitions."""
        known_positions: list[ReadPosition] = []
        others: list[groups_pb2.TopicPartitions] = []
        for topic in assigned:
            name = topic.topic
            numbers = []
            for number in topic.partitions:
                offset = starts.get((name, number))
                if offset is not None and (
                    position := self._resolve_position_locally(ReadPosition(name, topic.topic_id, number, offset))
                ):
                    known_positions.append(position)
                else:
                    numbers.append(number)
            if numbers:
                others.append(groups_pb2.TopicPartitions(topic=name, topic_id=topic.topic_id, partitions=numbers))
            else:
                self._dispatcher.check(rpc_methods.FETCH, broker_pb2.FetchRequest(topic=name), context.caller)
        return known_positions, others

    def _resolve_position_locally(self, position: ReadPosition) -> ReadPosition | None:
        """Return `position` with its ``has_more``, if a watch or this node's replica can tell."""
        if self._watches.is_at_end(position):
            return position
        held = self._locally_readable_offsets(position)
        if held is None or not held.start <= position.offset <= held.stop:
            return None
        return replace(position, has_more=position.offset in held)

    def _locally_readable_offsets(self, position: ReadPosition) -> range | None:
        """Return the offsets that a member can read from this node's replica, or None if it has none in sync."""
        replicas = self._view.replicas
        group = position.raft_group(self._view)
        if group is None or not (replicas.leads(group) or self._view.local_partitions.is_in_sync_follower(group)):
            return None
        if (replica := replicas.group(group)) is None:
            return None
        replicas.catch_up(replica)
        return range(replica.machine.log_start_offset, replica.machine.last_stable_offset)

    async def _commit_initial_offsets(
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
        except PreconditionFailed, NotFound:
            return {(position.topic, position.partition) for position in new}  # all rejected for the same reason
        return {(error.topic, error.partition) for error in answer.refused}

    async def _clamp_positions(
        self, assigned: Iterable[groups_pb2.TopicPartitions], starts: dict[tuple[str, int], int], context: CallContext
    ) -> list[ReadPosition]:
        """Clamp each offset in `starts` to its partition's start and end offsets, omitting partitions whose leaders do
        not respond immediately.
        """
        dispatcher = self._dispatcher
        at_once = replace(context, wait_for_leader=False)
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
            except UnknownTopic, NotReady:
                continue  # just deleted, or just created and not yet known to this node

        def merge(answers: Answers[SubRequest, broker_pb2.ListOffsetsResponse]) -> list[ReadPosition]:
            positions = []
            for part, answer in answers:
                topic = part.request.topic
                topic_id = part.request.topic_id
                for partition in () if isinstance(answer, RaftmqError) else answer.partitions:
                    start = starts.get((topic, partition.partition), partition.group_start_offset)
                    offset = max(start, partition.log_start_offset)
                    has_more = not partition.last_stable_offset <= offset <= partition.high_watermark
                    positions.append(
                        ReadPosition(topic, topic_id, partition.partition, offset, has_more, offset - start)
                    )
            return positions

        bounded_positions: list[ReadPosition] = await dispatcher.fan_out(
            rpc_methods.LIST_OFFSETS, FanOut(requests, merge, LIMIT_MS), at_once
        )
        return bounded_positions

    # -- reading -----------------------------------------------------------------------------------------------------

    async def _fetch(
        self, positions: Sequence[ReadPosition], request: groups_pb2.PollRequest, context: CallContext, wait_ms: int
    ) -> groups_pb2.PollResponse:
        """Fetch records from one of `positions`, as soon as any are available."""
        # Use a random order, because a partition that always came first would starve the others.
        due = [position for position in positions if position.has_more]
        self._rng.shuffle(due)
        for position in due:
            answer = await self._fetch_from_local_replica(position, request, context)
            if answer.HasField("next"):
                return answer  # otherwise there were only transaction markers and aborted records
        wait_ms = min(wait_ms, context.wait_ms(CALL_MAX_MS))
        if not positions:
            await asyncio.sleep(wait_ms / 1000)
            return groups_pb2.PollResponse(header=self._view.header())
        if len(positions) > POLLED_MAX and wait_ms >= WAIT_MIN_MS:
            waiting = context.with_time_limit(wait_ms)
            if (news := await self._watches.wait(positions, waiting)) is None:
                return groups_pb2.PollResponse(header=self._view.header())
            with suppress(RaftmqError):  # it is reported below, unless other partitions can be read
                answer = await self._take_watch_result(*news, request, context)
                if answer.HasField("next"):
                    return answer
            wait_ms = waiting.remaining_ms
        return await self._fetch_any(positions, request, context, wait_ms)

    async def _fetch_from_local_replica(
        self, position: ReadPosition, request: groups_pb2.PollRequest, context: CallContext
    ) -> groups_pb2.PollResponse:
        """Fetch from this node's replica if that has the records, so that they need not pass through two nodes."""
        if position.offset in (self._locally_readable_offsets(position) or ()):
            with suppress(RaftmqError):  # the leader decides what is an error
                return await self._fetch_any([position], request, context, 0, any_replica=True)
        return await self._fetch_any([position], request, context, 0)

    async def _take_watch_result(
        self,
        position: ReadPosition,
        fetched: broker_pb2.FetchResponse | None,
        request: groups_pb2.PollRequest,
        context: CallContext,
    ) -> groups_pb2.PollResponse:
        """Return what a watch has fetched, and watch on from there, so that the next poll need ask no leader."""
        if fetched is None:
            return await self._fetch_any([position], request, replace(context, wait_for_leader=False), 0)
        self._dispatcher.check(rpc_methods.FETCH, broker_pb2.FetchRequest(topic=position.topic), context.caller)
        response = await self._build_response(request, [(position, fetched)])
        if response.next.offset >= fetched.last_stable_offset:
            self._watches.watch(replace(position, offset=response.next.offset))
        return response

    async def _fetch_any(
        self,
        positions: Sequence[ReadPosition],
        request: groups_pb2.PollRequest,
        context: CallContext,
        wait_ms: int,
        *,
        any_replica: bool = False,
    ) -> groups_pb2.PollResponse:
        """Fetch from all of `positions` at once, and return the first records."""
        parts = [SubRequest(position.fetch_request(request.max_bytes, wait_ms), position) for position in positions]
        for part in parts:
            part.request.plain_records = not request.accepts_batches
            part.request.any_replica = any_replica
        plan = FanOut(parts, list, CALL_MAX_MS, until=_has_records)
        answers = await self._dispatcher.fan_out(rpc_methods.FETCH, plan, context)
        return await self._build_response(request, [(part.about, answer) for part, answer in answers])

    async def _build_response(
        self, request: groups_pb2.PollRequest, answers: Answers[ReadPosition, broker_pb2.FetchResponse]
    ) -> groups_pb2.PollResponse:
        """Build the Poll response from the first fetch that returned records. The response is empty if no partition had
        new records. Raises the first error if every fetch failed.
        """
        errors: list[RaftmqError] = []
        for position, answer in answers:
            if isinstance(answer, UnknownTopic):
                continue  # deleted just now
            if isinstance(answer, RaftmqError):
                errors.append(_with_error_location(answer, position))
            elif _has_records(answer) or (request.accepts_empty and answer.next_offset > position.offset):
                return await self._build_records_response(request, position, answer)
        if errors and len(errors) == len(answers):
            raise errors[0]
        return groups_pb2.PollResponse(header=self._view.header())

    async def _build_records_response(
        self, request: groups_pb2.PollRequest, position: ReadPosition, fetched: broker_pb2.FetchResponse
    ) -> groups_pb2.PollResponse:
        max_bytes = request.max_bytes or READ_BYTES_DEFAULT
        name = f"{position.topic}/{position.partition}"
        drop_gap_batches(fetched)
        readout = await decompressed_response(
            fetched, position.offset, max_bytes, self._dispatcher.budget, name, accepts_batches=request.accepts_batches
        )
        response = groups_pb2.PollResponse(header=self._view.header(), missed=position.missed)
        response.next.topic = position.topic
        response.next.topic_id = position.topic_id
        response.next.partition = position.partition
        response.next.offset = readout.next_offset
        response.records.MergeFrom(readout.records)
        if readout.batches:
            response.batches.MergeFrom(readout.batches)
            response.first_offset = position.offset
        return response


def _partitions_with_stable_offsets(
    group: groups_pb2.FetchOffsetsResponse, known_positions: Iterable[groups_pb2.OffsetToCommit]
) -> list[groups_pb2.TopicPartitions]:
    """Return a member's assigned partitions, without those whose offsets are being committed by an unfinished
    transaction.

    The `known_positions` partitions, which the member already reads, are kept because the transaction may be its own.
    """
    doubtful = {(topic.topic_id, number) for topic in group.in_doubt for number in topic.partitions}
    ids = {topic.topic: topic.topic_id for topic in group.assigned}
    doubtful -= {(ids.get(position.topic, 0), position.partition) for position in known_positions}
    certain: list[groups_pb2.TopicPartitions] = []
    for topic in group.assigned:
        numbers = [number for number in topic.partitions if (topic.topic_id, number) not in doubtful]
        if numbers:  # an empty list would select all
            certain.append(groups_pb2.TopicPartitions(topic=topic.topic, topic_id=topic.topic_id, partitions=numbers))
    return certain


def _with_error_location(error: RaftmqError, position: ReadPosition) -> RaftmqError:
    if isinstance(error, OffsetOutOfRange | DataLoss):
        error.metadata |= {"topic": position.topic, "partition": str(position.partition)}
    return error


def _has_records(answer: broker_pb2.FetchResponse | RaftmqError) -> bool:
    if isinstance(answer, RaftmqError):
        return False
    return bool(answer.records) or any(not batch.header.flags & FLAG_CONTROL for batch in answer.batches)
