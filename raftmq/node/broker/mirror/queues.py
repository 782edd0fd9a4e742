"""The methods of the Mirrors service that read a queue group's state in the source, and write it in the standby."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from raftmq.common import rpc_methods
from raftmq.common.ids import GroupId
from raftmq.common.protobuf_conversion import from_message
from raftmq.core.partition.queues.command_codec import check_dead_letters
from raftmq.core.partition.queues.commands import CopiedDeadLetter
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.queues.offset_set import SHIFT, page_mask
from raftmq.errors import DeadlineExceeded, InvalidArgument, UnknownQueueGroup
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.method_table import LeaderTarget, MethodHandler, unary
from raftmq.node.broker.dispatch.request_validation import OFFSET_MAX, expect_at_most, expect_fields_set
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.mirror.partitions import LIMIT_MS, MirroredPartitions
from raftmq.node.broker.queues.groups import QueueGroupMethods
from raftmq.node.queues import state_export, state_import
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.state_import import Importer, SourceRange, Superseded
from raftmq.v1 import mirrored_queues_pb2


class MirroredQueueMethods:
    """``copy_target`` rejects a request unless its topic is mirrored."""

    def __init__(
        self,
        view: MetadataView,
        queue_groups: QueueGroupMethods,
        copy_target: Callable[[Any], LeaderTarget],
        partitions: MirroredPartitions,
    ) -> None:
        self._view = view
        self._queue_groups = queue_groups
        self._route_to_mirrored_partition = copy_target
        self._partitions = partitions

    def entries(self) -> list[MethodHandler]:
        return [
            unary(rpc_methods.LIST_QUEUE_PAGES, self.list_pages, target=self._route_to_partition),
            unary(rpc_methods.READ_QUEUE_RANGE, self.read_range, target=self._route_to_partition),
            unary(rpc_methods.BEGIN_QUEUE_COPY, self.begin, target=self._route_to_mirrored_partition),
            unary(rpc_methods.WRITE_QUEUE_RANGE, self.write_range, target=self._route_to_mirrored_partition),
        ]

    def _route_to_partition(self, request: Any) -> LeaderTarget:
        return LeaderTarget(self._requested_raft_group(request), LIMIT_MS)

    def _requested_raft_group(self, request: Any) -> GroupId:
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        expect_fields_set(request, "partition")
        return self._view.partition(topic, request.partition).group

    @asynccontextmanager
    async def _open_queue_group(self, request: Any, context: CallContext) -> AsyncIterator[GroupCalls]:
        """Yield the queue group that `request` names, registered in its partition, within the call's time limit."""
        partition = self._requested_raft_group(request)
        record = self._queue_groups.group(request.topic, request.group)
        try:
            async with asyncio.timeout(context.cap_to_remaining(LIMIT_MS) / 1000):
                group = await self._view.queues.group(partition, record)
                await group.register()
                yield group
        except TimeoutError:
            raise DeadlineExceeded("the state of the queue group was not copied in time: try again") from None

    async def _linearizable_state(self, group: GroupCalls, context: CallContext) -> QueueGroup:
        """Return a group's state, with everything that was committed before this call. A deposed leader raises."""
        await self._view.replicas.barrier(group.driver.id, context.cap_to_remaining(LIMIT_MS))
        if (state := group.state) is None:
            raise UnknownQueueGroup("the group was deleted", field="group")
        return state

    # -- reading -----------------------------------------------------------------------------------------------------

    async def list_pages(
        self, request: mirrored_queues_pb2.ListQueuePagesRequest, context: CallContext
    ) -> mirrored_queues_pb2.ListQueuePagesResponse:
        async with self._open_queue_group(request, context) as group:
            if not request.page:
                await group.catch_up()
            state = await self._linearizable_state(group, context)
            return mirrored_queues_pb2.ListQueuePagesResponse(
                header=self._view.header(group.driver.id),
                pages=state_export.list_pages(group.driver.machine, state, request.page),
            )

    async def read_range(
        self, request: mirrored_queues_pb2.ReadQueueRangeRequest, context: CallContext
    ) -> mirrored_queues_pb2.ReadQueueRangeResponse:
        expect_at_most(OFFSET_MAX, request.offset, "offset")
        async with self._open_queue_group(request, context) as group:
            state = await self._linearizable_state(group, context)
            return mirrored_queues_pb2.ReadQueueRangeResponse(
                header=self._view.header(group.driver.id),
                range=state_export.read_range(state, request.offset),
                digest=state_export.page_digest(state, request.offset >> SHIFT),
            )

    # -- writing -----------------------------------------------------------------------------------------------------

    def _admit(self, partition: GroupId) -> None:
        self._partitions.leader(partition).admit()

    async def begin(
        self, request: mirrored_queues_pb2.BeginQueueCopyRequest, context: CallContext
    ) -> mirrored_queues_pb2.BeginQueueCopyResponse:
        async with self._open_queue_group(request, context) as group:
            self._admit(group.driver.id)
            token = await state_import.begin(group)
            state = await self._linearizable_state(group, context)
            return mirrored_queues_pb2.BeginQueueCopyResponse(
                header=self._view.header(group.driver.id),
                fencing_token=token,
                pages=state_export.list_pages(group.driver.machine, state, 0),
            )

    async def write_range(
        self, request: mirrored_queues_pb2.WriteQueueRangeRequest, context: CallContext
    ) -> mirrored_queues_pb2.WriteQueueRangeResponse:
        expect_at_most(OFFSET_MAX, request.restart_offset, "restart_offset")
        source = None if request.HasField("restart_offset") else _parse_source_range(request.range)
        async with self._open_queue_group(request, context) as group:
            partition = group.driver.id
            importer = Importer(group, request.fencing_token, partial(self._admit, partition))
            response = mirrored_queues_pb2.WriteQueueRangeResponse(header=self._view.header(partition))
            try:
                if source is None:
                    await importer.restart(request.restart_offset)
                else:
                    response.unfinished, response.missing, response.dead_letters = await importer.write(source)
                    response.digest = state_export.page_digest(importer.state, source.page)
            except Superseded:
                response.is_superseded = True
            return response


def _parse_source_range(wire: mirrored_queues_pb2.QueueRange) -> SourceRange:
    """Convert a range. Raises InvalidArgument if it contradicts itself."""
    first = wire.first_offset
    after = wire.next_offset
    page = wire.first_offset >> SHIFT
    if not wire.finished_from <= first < after <= min((page + 1) << SHIFT, OFFSET_MAX):
        raise InvalidArgument(
            "a range needs at least one offset, within one page, from finished_from on", field="range"
        )
    unfinished, redriven = (int.from_bytes(bits, "little") for bits in (wire.unfinished, wire.redriven))
    if unfinished & ~page_mask(page, first, after) or redriven & ~unfinished:
        raise InvalidArgument("the bitmaps must list only unfinished offsets within the range", field="range")
    letters = [from_message(CopiedDeadLetter, letter) for letter in wire.dead_letters]
    try:
        check_dead_letters(letters, page, unfinished)
    except ValueError as error:
        raise InvalidArgument(f"the range has {error}", field="range") from None
    by_offset = {letter.offset: letter for letter in letters}
    return SourceRange(first, after, wire.finished_from, wire.unread_offset, unfinished, redriven, by_offset)
