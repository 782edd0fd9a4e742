"""The Work stream, on which a worker both receives messages and acknowledges or rejects them.

Each request is routed separately, so any node can serve the stream.

    reader ──> credit ──> pull: Receive in a loop ──────────────┐
       └─────> a task for each request that settles ── result ──┴──> client

An error in acknowledging or rejecting is returned as a result. The stream ends when the client has half-closed it and
received every result, or when Receive fails. Messages stay leased until their lease expires. AckAndPublish may wait for
capacity in the partition, so it has its own limit and does not block reading: the next request may be the one that
frees that capacity.

If the first message has ``receive_timeout_ms``, the stream instead carries whole Receive calls (``receive_stream``).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.common.rpc import READ_BYTES_DEFAULT, AnyMethod
from raftmq.errors import InvalidArgument, Overloaded, QueuePaused, RaftmqError
from raftmq.node.broker.dispatch.deadlines import CALL_MAX_MS, CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.streaming_rpc import Credit, Stream
from raftmq.node.broker.queues import receive
from raftmq.node.broker.queues.receive_stream import ReceiveCalls
from raftmq.node.scheduling.scheduler import WorkClass, switch_work_class
from raftmq.v1 import queue_pb2

POLL_MS = 20_000
"""How long one internal Receive waits for messages. The next one follows transparently to the client."""
MESSAGES_MAX = 1_000
"""Maximum number of messages in one response."""
SETTLING_MAX = 64
"""Maximum number of requests such as Ack and Release in flight. At the limit, the stream is not read."""
PUBLISHED_MAX = 64
PUBLISHED_BYTES_MAX = 16 * 1024 * 1024
"""Maximum total size of the AckAndPublish requests in flight. A single request may be larger."""
RETRY_MS = 100
LEAVE_MS = 2_000
_PUBLISHING = "ack_and_publish"
_METHODS: dict[str, AnyMethod] = {
    _PUBLISHING: rpc_methods.ACK_AND_PUBLISH,
    "ack": rpc_methods.ACK,
    "release": rpc_methods.RELEASE,
    "retry": rpc_methods.RETRY,
    "park": rpc_methods.PARK,
    "extend": rpc_methods.EXTEND,
}


async def serve_work(dispatcher: CallDispatcher, stream: Stream) -> None:
    """Serve one Work stream until it ends. Raises InvalidArgument, or any error that Receive can raise."""
    requests = stream.requests()
    first = await stream.await_unless_ended(anext(requests, None))
    if first is None:
        return
    if not first.HasField("subscription"):
        raise InvalidArgument("the first message of a stream must have a subscription", field="subscription")
    if first.receive_timeout_ms:
        await ReceiveCalls(dispatcher, stream).serve(first, requests)
        return
    worker = _Worker(dispatcher, stream, first.subscription)
    await worker.check()
    pulling = asyncio.create_task(worker.receive_while_credit_lasts(), name="queue-work")
    pulling.add_done_callback(stream.end_if_failed)
    dispatcher.readers.note_reader_joined(first.subscription.topic)  # also while it has no credit
    try:
        await stream.await_unless_ended(worker.read(requests))
    except asyncio.CancelledError:
        worker.cancel_waiting_publishes()
        raise
    finally:
        dispatcher.readers.note_reader_left(first.subscription.topic)
        pulling.cancel()
        try:  # a cancellation may arrive during either wait
            await asyncio.wait({pulling})
            await worker.wait_for_requests()
        finally:
            worker.yield_active_slot()


class _Worker:
    """The state of one worker's stream: its flow-control credit and its in-flight requests."""

    def __init__(self, dispatcher: CallDispatcher, stream: Stream, subscription: queue_pb2.ReceiveRequest) -> None:
        self._dispatcher = dispatcher
        self._stream = stream
        self._subscription = subscription
        self._credit = Credit()
        self._settle_tasks: set[asyncio.Task[None]] = set()
        self._in_flight_publishes: dict[asyncio.Task[None], int] = {}
        """AckAndPublish requests in flight, with their sizes."""
        self._send_lock = asyncio.Lock()
        self._may_be_single_active = True
        """Whether the group may allow only a single active worker. That is unknown until a Receive has returned, and
        the worker has a place in the line from the moment its first Receive arrives."""

    async def check(self) -> None:
        """Validate the subscription."""
        for field in ("attempt_id", "acks", "leave"):
            if getattr(self._subscription, field):
                raise InvalidArgument(
                    "must not be set on a stream, because it applies only to a single Receive call",
                    field=f"subscription.{field}",
                )
        with _prefix_subscription_errors():
            await self._dispatcher.target(
                rpc_methods.RECEIVE, self._request(0), CallContext.for_new_call(receive.LIMIT_MS, self._stream.caller)
            )

    async def read(self, requests: AsyncIterator[queue_pb2.WorkRequest]) -> None:
        """Serve requests until the client closes its side."""
        async for request in requests:
            which = request.WhichOneof("request")
            if which == "credit":
                self._credit.grant(request.credit.messages, request.credit.bytes)
            elif which == _PUBLISHING:
                await self._publish(request)
            elif which in _METHODS:
                while len(self._settle_tasks) >= SETTLING_MAX:
                    await asyncio.wait(self._settle_tasks, return_when=asyncio.FIRST_COMPLETED)
                task = self._start_settle_task(which, request)
                self._settle_tasks.add(task)
                task.add_done_callback(self._settle_tasks.discard)
            else:
                raise InvalidArgument(
                    "only the first message of a stream may have a subscription", field="subscription"
                )
        await self.wait_for_requests()

    async def _publish(self, request: queue_pb2.WorkRequest) -> None:
        size = request.ByteSize()
        taken = sum(self._in_flight_publishes.values())
        if self._in_flight_publishes and (
            len(self._in_flight_publishes) >= PUBLISHED_MAX or taken + size > PUBLISHED_BYTES_MAX
        ):
            detail = f"{len(self._in_flight_publishes)} publishes of this stream are in flight, with {taken} bytes"
            result = queue_pb2.VerdictResult(correlation_id=request.correlation_id)
            result.error.CopyFrom(
                grpc_status.to_message(Overloaded(detail, field=_PUBLISHING, retry_after_ms=RETRY_MS))
            )
            await self._send(queue_pb2.WorkResponse(verdict=result))
            return
        task = self._start_settle_task(_PUBLISHING, request)
        self._in_flight_publishes[task] = size
        task.add_done_callback(lambda done: self._in_flight_publishes.pop(done, None))

    async def wait_for_requests(self) -> None:
        """Wait until all of the stream's in-flight requests, such as acknowledgements and publishes, have finished."""
        in_flight = {*self._settle_tasks, *self._in_flight_publishes}
        try:
            if in_flight:
                await asyncio.wait(in_flight)
        except asyncio.CancelledError:
            self.cancel_waiting_publishes()
            raise

    def cancel_waiting_publishes(self) -> None:
        """Cancel the stream's publish requests that are still waiting for capacity, because the client has
        disconnected.
        """
        for task in self._in_flight_publishes:
            task.cancel()

    def yield_active_slot(self) -> None:
        """Give up this worker's place in a queue group that allows only one active worker, so that the next worker can
        take over as soon as the stream ends.
        """
        if self._may_be_single_active and self._subscription.worker:
            request = self._request(0)
            request.leave = True
            context = CallContext.for_new_call(LEAVE_MS, NODE)
            receive.in_background(lambda: self._dispatcher.call(rpc_methods.RECEIVE, request, context))

    async def receive_while_credit_lasts(self) -> None:
        """Receive messages for as long as the client has credit."""
        await switch_work_class(WorkClass.NEW)
        while await self._credit.wait_for_credit():
            await self._stream.allowance.wait_to_read()
            request = self._request(POLL_MS)
            self._stream.allowance.limit_read(request)
            context = CallContext.for_new_call(CALL_MAX_MS, self._stream.caller)
            try:
                with _prefix_subscription_errors():
                    answer = await self._dispatcher.call(rpc_methods.RECEIVE, request, context)
            except QueuePaused as paused:
                await asyncio.sleep(max(100, paused.retry_after_ms) / 1000)
                continue
            self._may_be_single_active = answer.single_active_worker
            if answer.messages:
                size = sum(message.record.ByteSize() for message in answer.messages)
                self._credit.spend(len(answer.messages), size)
                await self._send(queue_pb2.WorkResponse(messages=answer))

    def _request(self, wait_ms: int) -> queue_pb2.ReceiveRequest:
        request = queue_pb2.ReceiveRequest()
        request.CopyFrom(self._subscription)
        request.max_messages = max(1, min(self._credit.items, MESSAGES_MAX))
        request.max_bytes = max(1, min(self._credit.bytes, READ_BYTES_DEFAULT))
        request.max_wait.FromMilliseconds(wait_ms)
        return request

    def _start_settle_task(self, which: str, request: queue_pb2.WorkRequest) -> asyncio.Task[None]:
        task = asyncio.create_task(self._settle(which, request), name="queue-work-settle")
        task.add_done_callback(self._stream.end_if_failed)
        return task

    async def _settle(self, which: str, request: queue_pb2.WorkRequest) -> None:
        result = queue_pb2.VerdictResult(correlation_id=request.correlation_id)
        try:
            if which == _PUBLISHING:
                await self._stream.allowance.wait_to_write(request.ByteSize())
            context = CallContext.for_new_call(CALL_MAX_MS, self._stream.caller)
            answer = await self._dispatcher.call(_METHODS[which], getattr(request, which), context)
        except Exception as error:  # noqa: BLE001  one bad request must not end the stream
            result.error.CopyFrom(self._stream.report_request_error(error))
        else:
            result.failures.extend(getattr(answer, "failures", ()))
            result.already_processed.extend(getattr(answer, "already_processed", ()))
            result.at_end.extend(getattr(answer, "at_end", ()))
            if which == "extend" and answer.HasField("lease"):
                result.lease.CopyFrom(answer.lease)
            if which == _PUBLISHING and answer.HasField("receipt"):
                result.receipt.CopyFrom(answer.receipt)
        if which == _PUBLISHING and (task := asyncio.current_task()) is not None:
            # A client may publish again as soon as it has this result, so this request must no longer count towards the
            # limit.
            del self._in_flight_publishes[task]
            self._settle_tasks.add(task)
            task.add_done_callback(self._settle_tasks.discard)
        await self._send(queue_pb2.WorkResponse(verdict=result))

    async def _send(self, response: queue_pb2.WorkResponse) -> None:
        async with self._send_lock:
            await self._stream.send(response)


@contextmanager
def _prefix_subscription_errors() -> Iterator[None]:
    """Rewrite a validation error so that its field path points into the subscription, the stream's first message."""
    try:
        yield
    except RaftmqError as error:
        if error.field:
            error.field = f"subscription.{error.field}"
        raise
