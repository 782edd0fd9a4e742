"""Receive: leases messages from one partition, or from any partition of a topic, and issues delivery tokens.

If the request names no partition, the receiving node asks the partitions in turn, starting with a different one each
time. A long poll skips those that are known to be idle (``waiting_receive``). A call whose place among the waiting
workers matters waits at every partition instead, and returns the first result. Messages that another partition leased
at the same moment are released. With ``fill``, the other partitions that the node leads add their ready messages
concurrently. Each is asked only for its share, so nothing has to be released.

A delivery token is opaque to clients, and useless without the secret of its lease:

    version (1)  partition (4)  lease (8)  offset (8)  secret (16)      big-endian

The secret also identifies the queue group and the cluster: see ``replica.queues.lease_secrets``.
"""

from __future__ import annotations

import asyncio
import struct
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.common.ids import PartitionId
from raftmq.common.rpc import READ_BYTES_DEFAULT
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord, check_group_name
from raftmq.core.partition.queues.commands import SECRET_BYTES, SettleKind, Status
from raftmq.errors import InvalidArgument, LeaseExpired, RaftmqError
from raftmq.node.background_tasks import BackgroundTasks, log_task_failure
from raftmq.node.broker.dispatch.deadlines import LEADER_WAIT_MS, CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.fan_out import Answers, all_responses_or_raise, successful_responses
from raftmq.node.broker.dispatch.method_table import FanOut, LeaderTarget, MethodHandler, SubRequest, unary
from raftmq.node.broker.dispatch.request_validation import expect_at_most, read_duration_ms
from raftmq.node.broker.dispatch.routing import may_route_again
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.partition_watches import WAIT_MIN_MS
from raftmq.node.broker.queues.groups import QueueGroupMethods
from raftmq.node.broker.queues.queue_watches import QueueWatches
from raftmq.node.broker.queues.waiting_receive import WaitingReceive
from raftmq.node.queues.lease_grace import node_of_amqp_worker
from raftmq.node.queues.request_types import Delivery, DeliveryToken, ReceiveRequest, ReceiveResult, SettleRequest
from raftmq.node.scheduling.memory_budget import Purpose, Reservation
from raftmq.settings import LEASE_MS_MAX, LEASE_MS_MIN
from raftmq.v1 import queue_pb2

MESSAGES_MAX = 10_000
BYTES_MAX = 4 * 1024 * 1024
MAX_WAIT_MAX_MS = 60_000
WORKER_BYTES_MAX = 128
ATTEMPT_ID_BYTES_MAX = 256
ACKS_MAX = 1_000
TURNS_MAX = 10_000
LIMIT_MS = 10_000
"""Time limit for everything except the wait for messages."""
FILL_MS = 1_000
"""Maximum time that leased messages are held back while other partitions fill the response."""

TOKEN_VERSION = 1
_TOKEN = struct.Struct(f">BIQQ{SECRET_BYTES}s")
_PARTITION = struct.Struct(">BI")
_CONTENT = struct.Struct(f">{_PARTITION.size}xQQ{SECRET_BYTES}s")
_SUCCESS = frozenset({Status.OK, Status.DUPLICATE})
"""Statuses that a response does not list."""


def pack_token(partition: int, lease: int, offset: int, secret: bytes) -> bytes:
    """Encode the delivery token of one message under one lease."""
    return _TOKEN.pack(TOKEN_VERSION, partition, lease, offset, secret)


def partition_of_token(token: bytes, position: int, field: str = "tokens") -> PartitionId:
    """Return the partition of the token at `position` in a request. Raises InvalidArgument if it is malformed."""
    if len(token) != _TOKEN.size or token[0] != TOKEN_VERSION:
        raise InvalidArgument("the delivery token is malformed", field=f"{field}[{position}]")
    return PartitionId(_PARTITION.unpack_from(token)[1])


def unpack_token(token: bytes) -> DeliveryToken:
    """Decode a delivery token into its lease id, offset and lease secret. The token must already be validated."""
    _, _, lease, offset, secret = _TOKEN.unpack(token)
    return DeliveryToken(lease, offset, secret)


def unpack_tokens(tokens: Sequence[bytes]) -> list[DeliveryToken]:
    """Decode many validated delivery tokens at once, without the cost of a Python function call for each."""
    # Slicing a protobuf repeated field with `[:]`, here and below, is faster than iterating over it.
    return list(map(partial(tuple.__new__, DeliveryToken), _CONTENT.iter_unpack(b"".join(tokens[:]))))


def common_partition(tokens: Sequence[bytes]) -> PartitionId | None:
    """Return the partition of `tokens` if they all have the same one, else None. This is the fast, common case."""
    copied = tokens[:]
    # The partition comes first in a token, so if the lowest and the highest token share it, all tokens do.
    if set(map(len, copied)) != {_TOKEN.size} or min(copied)[: _PARTITION.size] != max(copied)[: _PARTITION.size]:
        return None
    version, partition = _PARTITION.unpack_from(copied[0])
    return PartitionId(partition) if version == TOKEN_VERSION else None


def add_token_statuses(response: Any, statuses: Sequence[Status]) -> None:
    """Add the statuses of a request's tokens to its response, by position."""
    if _SUCCESS.issuperset(statuses):
        return
    expired = grpc_status.to_message(LeaseExpired("the lease has ended: another worker may have the message"))
    for position, settle_status in enumerate(statuses):
        if settle_status is Status.LEASE_EXPIRED:
            response.failures.add(position=position, error=expired)
        elif settle_status is Status.ALREADY_PROCESSED:
            response.already_processed.append(position)
        elif settle_status not in _SUCCESS:
            response.at_end.append(position)


def add_deliveries(
    response: queue_pb2.ReceiveResponse, partition: int, secret: bytes, deliveries: Sequence[Delivery]
) -> None:
    """Add the messages of one lease to a response."""
    # Setting fields in place is faster than passing them as arguments, which would copy each record once more.
    add = response.messages.add
    pack = partial(_TOKEN.pack, TOKEN_VERSION, partition)
    for lease, offset, record, attempt, failures, wall_ms, first_ms in deliveries:
        message = add()
        message.partition = partition
        message.offset = offset
        message.token = pack(lease, offset, secret)
        message.attempt = attempt
        message.failures = failures
        message.append_time_ms = wall_ms
        message.first_delivery_time_ms = first_ms
        message.record.CopyFrom(record)


# -- the method --------------------------------------------------------------------------------------------------------


class ReceiveMethod:
    def __init__(
        self,
        view: MetadataView,
        groups: QueueGroupMethods,
        dispatcher: CallDispatcher,
        watches: QueueWatches,
        rng: Random,
    ) -> None:
        self._view = view
        self._watches = watches
        self._dispatcher = dispatcher
        self._rng = rng
        self._groups = groups
        self._round_robin_counters: dict[tuple[str, str], int] = {}

    def entries(self) -> list[MethodHandler]:
        return [unary(rpc_methods.RECEIVE, self.receive, target=self.target)]

    def target(self, request: queue_pb2.ReceiveRequest) -> LeaderTarget | None:
        """Validate `request` and route it to the partition leader. Return None if any partition will do."""
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        check_group_name(request.group)
        check(request)
        if request.only_existing_group:
            self._groups.group(request.topic, request.group)
        limit_ms = _call_time_limit_ms(request)
        if request.HasField("partition"):
            partition = self._view.partition(topic, request.partition)
            _check_acks(request)
            return LeaderTarget(partition.group, limit_ms, request.no_forward)
        if request.no_forward:
            raise InvalidArgument("a partition is required when no_forward is set", field="partition")
        if len(topic.partitions) == 1:
            request.partition = 0
            _check_acks(request)
            return LeaderTarget(topic.partitions[0].group, limit_ms, amended=True)
        if request.attempt_id:
            raise InvalidArgument("a partition is required when attempt_id is set", field="partition")
        if request.acks:
            raise InvalidArgument("a partition is required when the request acknowledges messages", field="partition")
        return None

    async def receive(self, request: queue_pb2.ReceiveRequest, context: CallContext) -> queue_pb2.ReceiveResponse:
        """Lease messages from the requested partition, which this node leads, or from any partition if none is named.

        The request has already passed `target`.
        """
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        if topic.mirror_source and not request.leave:
            return await self._wait_for_promotion(request, context)
        if not request.HasField("partition"):
            context = context.with_time_limit(_call_time_limit_ms(request))
            response = await self._receive_from_any_partition(topic, request, context)
            if request.fill and response.messages and not response.is_suspect:
                await self._top_up_from_other_partitions(topic, request, response, context)
            return response
        partition = self._view.partition(topic, request.partition)
        group = await self._find_or_create_group(request, context)
        if group is None:
            return queue_pb2.ReceiveResponse(header=self._view.header(partition.group))
        responses = Reservation(self._dispatcher.budget, Purpose.RESPONSES)
        asked = ReceiveRequest(
            worker=request.worker,
            messages=request.max_messages or 1,
            bytes=responses.affordable_bytes(request.max_bytes or READ_BYTES_DEFAULT),
            lease_ms=lease_ms_of(request, group.settings.lease_ms),
            wait_ms=context.wait_ms(max_wait_ms(request)),
            attempt_id=request.attempt_id,
            leaves=request.leave,
            run_max=request.key_run_max,
            reuses_id=request.reuse_attempt_id,
            weight=request.worker_weight or 1,
            priority=request.worker_priority,
            wants_grace=request.lease_grace,
        )
        leader = await self._view.queues.group(partition.group, group)
        limit_ms = context.cap_to_remaining(LIMIT_MS)
        acks = None
        if request.acks:
            acks = SettleRequest(unpack_tokens(request.acks), SettleKind.ACK, min(limit_ms, asked.timeout_ms))
        received = await leader.receive(asked, acks)
        if not (received.deliveries or asked.wait_ms or asked.leaves or acks):
            # A deposed leader that does not know it yet would wrongly report an empty queue.
            await self._view.replicas.barrier(partition.group, limit_ms)
        response = self._build_response(request.partition, received, self._view.header(partition.group))
        response.single_active_worker = group.settings.single_active_worker
        response.is_rate_limited = bool(group.settings.drain_per_s)
        # Quotas delay the messages of a stream, whereas they reject a unary call.
        response.offers_stream = not (context.forwarded or self._dispatcher.quotas.active)
        if received.acked is not None:
            response.acked.SetInParent()
            add_token_statuses(response.acked, received.acked)
        return response

    async def _wait_for_promotion(
        self, request: queue_pb2.ReceiveRequest, context: CallContext
    ) -> queue_pb2.ReceiveResponse:
        """Answer for a mirrored topic as for an empty queue, because the source's workers handle its messages. A long
        poll ends with the promotion, so a worker that has connected early then starts at once.
        """
        controller = self._view.controller
        with suppress(TimeoutError):
            async with asyncio.timeout(context.wait_ms(max_wait_ms(request)) / 1000):
                while (topic := controller.image.topics.get(request.topic)) and topic.mirror_source:
                    await controller.change()
        return queue_pb2.ReceiveResponse(header=self._view.header())

    async def _find_or_create_group(
        self, request: queue_pb2.ReceiveRequest, context: CallContext
    ) -> QueueGroupRecord | None:
        """Return the queue group of a Receive request, creating it if needed. Return None if the group does not exist
        and the request only announces that the worker is leaving.
        """
        if request.only_existing_group:
            return self._groups.group(request.topic, request.group)
        groups = self._view.controller.queue_groups
        existing_group = groups.find_group(request.topic, request.group)
        if existing_group or request.leave:
            return existing_group
        return await groups.ensure(request.topic, request.group, context.cap_to_remaining(LIMIT_MS))

    @staticmethod
    def _build_response(partition: int, received: ReceiveResult, header: Any) -> queue_pb2.ReceiveResponse:
        response = queue_pb2.ReceiveResponse(header=header, ready=received.ready, is_suspect=received.is_suspect)
        response.lease.FromMilliseconds(received.lease_ms)
        response.waited.FromMilliseconds(received.waited_ms)
        add_deliveries(response, partition, received.secret, received.deliveries)
        return response

    # -- any partition -----------------------------------------------------------------------------------------------

    async def _receive_from_any_partition(
        self, topic: TopicRecord, request: queue_pb2.ReceiveRequest, context: CallContext
    ) -> queue_pb2.ReceiveResponse:
        """Receive from the first partition that has messages. If all partitions fail, raise one of their errors."""
        wait_ms = 0 if request.leave else context.wait_ms(max_wait_ms(request))
        if len(self._round_robin_counters) >= TURNS_MAX:
            self._round_robin_counters.clear()  # clients may name any number of groups
        turn = self._round_robin_counters.get((request.topic, request.group), 0)
        self._round_robin_counters[request.topic, request.group] = turn + 1
        count = len(topic.partitions)
        order = [(turn + step) % count for step in range(count)]
        group = self._view.controller.queue_groups.find_group(topic.name, request.group)
        if wait_ms >= WAIT_MIN_MS and group is not None and not _must_wait_in_line(request, group):
            ask = partial(self._receive_from, request)
            waiting = WaitingReceive(self._view, self._watches, topic, group, ask, yields=request.worker_priority < 0)
            try:
                return await waiting.run(order, wait_ms, context, self._dispatcher.connections)
            finally:
                for surplus in waiting.abandon():
                    release_undelivered_messages(self._dispatcher, request, surplus)
        errors: list[RaftmqError] = []
        at_once = replace(context, wait_for_leader=False)
        for number in order:
            try:
                answer = await self._receive_from(request, number, 0, at_once)
            except RaftmqError as error:
                errors.append(error)
                continue
            if answer.messages:
                return answer
        if len(errors) < count and not wait_ms:
            return answer
        if len(errors) == count and not any(may_route_again(error, reads=False) for error in errors):
            raise errors[0]
        return await self._long_poll_all_partitions(request, order, wait_ms, context)

    async def _top_up_from_other_partitions(
        self,
        topic: TopicRecord,
        request: queue_pb2.ReceiveRequest,
        response: queue_pb2.ReceiveResponse,
        context: CallContext,
    ) -> None:
        """Top up a non-empty `response` with messages from other partitions.

        A partition that fails or is slow is skipped.
        """
        room = (request.max_messages or 1) - len(response.messages)
        shares = self._partition_shares(topic, request.group, response.messages[0].partition, room)
        size = ((request.max_bytes or READ_BYTES_DEFAULT) - response.ByteSize()) // max(1, len(shares))
        if not shares or size <= 0:
            return
        parts = [self._request_for_partition(request, number, 0) for number in shares]
        for part in parts:
            part.max_messages = shares[part.partition]
            part.max_bytes = size
        at_once = replace(
            context.with_time_limit(max(1, min(FILL_MS, context.remaining_ms // 2))), wait_for_leader=False
        )
        try:
            answers = await asyncio.gather(
                *(self._dispatcher.call(rpc_methods.RECEIVE, part, at_once) for part in parts), return_exceptions=True
            )
        except asyncio.CancelledError:
            release_undelivered_messages(self._dispatcher, request, response)
            for part in parts:
                release_undelivered_messages(self._dispatcher, part, None)
            raise
        for answer in answers:
            if isinstance(answer, RaftmqError):
                continue
            if isinstance(answer, BaseException):
                raise answer
            response.ready += answer.ready
            is_too_large = response.ByteSize() + answer.ByteSize() > BYTES_MAX  # each has a first message of any size
            if is_too_large or answer.is_suspect:
                release_undelivered_messages(self._dispatcher, request, answer)
            elif answer.messages:
                response.messages.extend(answer.messages)
                response.lease.FromMilliseconds(min(response.lease.ToMilliseconds(), answer.lease.ToMilliseconds()))

    def _partition_shares(self, topic: TopicRecord, name: str, first: int, room: int) -> dict[int, int]:
        """Decide how many messages to take from each other partition that this node leads, up to `room` in total.
        Partitions are visited in order after `first`, and each gives as many messages as it has ready.
        """
        group = self._view.controller.queue_groups.find_group(topic.name, name)
        shares = dict[int, int]()
        for partition in (*topic.partitions[first + 1 :], *topic.partitions[:first]):
            if group is not None and room > 0 and (ready := self._view.queues.ready(partition.group, group)):
                shares[partition.partition] = min(room, ready)
                room -= ready
        return shares

    async def _receive_from(
        self, request: queue_pb2.ReceiveRequest, partition: int, wait_ms: int, context: CallContext
    ) -> queue_pb2.ReceiveResponse:
        """Receive messages from one partition. If this is cancelled, they are released."""
        dispatcher = self._dispatcher
        asked = self._request_for_partition(request, partition, wait_ms)
        try:
            answer = await dispatcher.call(rpc_methods.RECEIVE, asked, context)
        except asyncio.CancelledError:
            release_undelivered_messages(dispatcher, asked, None)
            raise
        return answer

    async def _long_poll_all_partitions(
        self, request: queue_pb2.ReceiveRequest, order: list[int], wait_ms: int, context: CallContext
    ) -> queue_pb2.ReceiveResponse:
        """Long-poll all partitions, and return the first response with messages.

        Messages leased by the others are released.
        """
        dispatcher = self._dispatcher
        parts = [SubRequest(self._request_for_partition(request, number, wait_ms)) for number in order]
        unanswered = {part.request.partition: part.request for part in parts}

        def merge(answers: Answers[SubRequest, queue_pb2.ReceiveResponse]) -> queue_pb2.ReceiveResponse:
            for part, _ in answers:
                del unanswered[part.request.partition]
            responses = successful_responses(answers)
            with_messages = [answer for answer in responses if answer.messages]
            for surplus in with_messages[1:]:
                release_undelivered_messages(dispatcher, request, surplus)
            return (with_messages or responses or all_responses_or_raise(answers))[0]

        try:
            plan = FanOut(parts, merge, _call_time_limit_ms(request), until=_has_messages)
            response: queue_pb2.ReceiveResponse = await dispatcher.fan_out(rpc_methods.RECEIVE, plan, context)
            return response
        finally:
            for cancelled in unanswered.values():
                release_undelivered_messages(dispatcher, cancelled, None)

    def _request_for_partition(
        self, request: queue_pb2.ReceiveRequest, partition: int, wait_ms: int
    ) -> queue_pb2.ReceiveRequest:
        asked = queue_pb2.ReceiveRequest()
        asked.CopyFrom(request)
        asked.partition = partition
        asked.max_wait.FromMilliseconds(wait_ms)
        asked.attempt_id = f"{self._rng.getrandbits(128):032x}"
        return asked


def _must_wait_in_line(request: queue_pb2.ReceiveRequest, group: QueueGroupRecord) -> bool:
    """Return whether the leaders must see the call wait, to prefer its worker or to keep its place in a line."""
    return request.worker_priority > 0 or request.worker_weight > 1 or group.settings.single_active_worker


def _has_messages(answer: queue_pb2.ReceiveResponse | RaftmqError) -> bool:
    return not isinstance(answer, RaftmqError) and bool(answer.messages)


_background = BackgroundTasks("queue-release", log_task_failure)


def in_background(work: Callable[[], Awaitable[object]]) -> None:
    """Run `work`, such as releasing leases, in a background task and ignore its errors. It is only an optimization,
    because a timeout has the same effect later.
    """

    async def attempt() -> None:
        with suppress(RaftmqError):
            await work()

    _background.spawn(attempt())


def release_undelivered_messages(
    dispatcher: CallDispatcher, request: queue_pb2.ReceiveRequest, answer: queue_pb2.ReceiveResponse | None
) -> None:
    """Release leased messages that the client will not get.

    If `answer` is None, `request` was cancelled, and it is repeated to find out which messages it leased.
    """

    async def release() -> None:
        context = CallContext.for_new_call(LIMIT_MS, NODE)
        response = (
            await dispatcher.call(rpc_methods.RECEIVE, _without_long_poll(request), context)
            if answer is None
            else answer
        )
        if response.messages:
            unused = queue_pb2.ReleaseRequest(topic=request.topic, group=request.group, undelivered=True)
            unused.tokens.extend(message.token for message in response.messages)
            await dispatcher.call(rpc_methods.RELEASE, unused, context)

    in_background(release)


def _without_long_poll(request: queue_pb2.ReceiveRequest) -> queue_pb2.ReceiveRequest:
    """Change a Receive request so that it returns immediately instead of long-polling, and return it."""
    request.ClearField("max_wait")
    request.max_messages = 1  # for a leader that does not know the call
    return request


# -- requests ----------------------------------------------------------------------------------------------------------


def check(request: queue_pb2.ReceiveRequest) -> None:
    """Validate all fields except the topic, group and partition."""
    expect_at_most(MESSAGES_MAX, request.max_messages, "max_messages")
    expect_at_most(MESSAGES_MAX, request.key_run_max, "key_run_max")
    expect_at_most(MESSAGES_MAX, request.worker_weight, "worker_weight")
    expect_at_most(BYTES_MAX, request.max_bytes, "max_bytes")
    if len(request.worker.encode()) > WORKER_BYTES_MAX:
        raise InvalidArgument(f"the worker name must have at most {WORKER_BYTES_MAX} bytes", field="worker")
    if len(request.attempt_id.encode()) > ATTEMPT_ID_BYTES_MAX:
        raise InvalidArgument(f"attempt_id must have at most {ATTEMPT_ID_BYTES_MAX} bytes", field="attempt_id")
    if request.lease_grace and node_of_amqp_worker(request.worker) is None:
        raise InvalidArgument("lease_grace is only for the AMQP consumers of a node", field="lease_grace")
    lease_ms_of(request, 0)
    max_wait_ms(request)


def _check_acks(request: queue_pb2.ReceiveRequest) -> None:
    """Validate the acknowledgements that are attached to a Receive."""
    if len(request.acks) > ACKS_MAX:
        raise InvalidArgument(
            f"at most {ACKS_MAX} delivery tokens are allowed, but got {len(request.acks)}", field="acks"
        )
    if common_partition(request.acks) == request.partition:
        return
    for position, token in enumerate(request.acks):
        if partition_of_token(token, position, "acks") != request.partition:
            raise InvalidArgument("the delivery token belongs to another partition", field=f"acks[{position}]")


max_wait_ms = partial(read_duration_ms, field="max_wait", default=0, low=0, high=MAX_WAIT_MAX_MS)


def _call_time_limit_ms(request: queue_pb2.ReceiveRequest) -> int:
    return max_wait_ms(request) + LIMIT_MS + LEADER_WAIT_MS


def lease_ms_of(request: queue_pb2.ReceiveRequest | queue_pb2.ExtendRequest, default: int) -> int:
    may_end = isinstance(request, queue_pb2.ExtendRequest) and request.alone
    lease_ms = read_duration_ms(request, "lease", default, low=0 if may_end else LEASE_MS_MIN, high=sys.maxsize)
    if lease_ms > LEASE_MS_MAX:
        raise InvalidArgument(f"the duration must be at most {LEASE_MS_MAX} ms, but is {lease_ms} ms", field="lease")
    return lease_ms
