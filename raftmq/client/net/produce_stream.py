"""Multiplexes Produce requests over one ProduceStream per node. Each request has its own result.

    produce ──> queues ──> writer ──> node ──> reader ──> caller
                by partition           a stream is opened for the first request, and after its end for the next one

A stream message costs the client and the node less than a unary call. In return, the client must do what gRPC does for
calls: each request has its own timeout, and pending requests fail when the stream ends. Those that had been sent may
have been applied; the others certainly were not.

A node stops reading a stream that has 128 requests or 16 MiB in flight. Further requests would then wait in a single
queue, where one unresponsive partition would soon block all others. So the client never sends a request that would have
to wait there, and a partition never has more in flight than the window has free. One stuck partition leaves half of the
window free, two leave a third, and n leave 1/(n + 1) (A. K. Choudhury and E. L. Hahne, "Dynamic queue length thresholds
for shared-memory packet switches", 1998).

gRPC gives a node one message of a stream in several passes of its event loop, so a busy node may read only ten a
second. Small requests that are ready together therefore share a message, and `_Pacer` collects them while the node is
behind.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import TYPE_CHECKING

import grpc.aio

from raftmq.client.net.event_loop import is_current_task_cancelling
from raftmq.client.net.protobuf_conversion import set_duration
from raftmq.client.net.stream_status import StreamStatus
from raftmq.common import grpc_status
from raftmq.common.wakeup_event import Wakeup
from raftmq.errors import DeadlineExceeded, Outcome, RaftmqError, Unauthenticated, Unavailable, with_outcome
from raftmq.v1 import broker_pb2

if TYPE_CHECKING:
    Call = grpc.aio.StreamStreamCall[broker_pb2.ProduceStreamRequest, broker_pb2.ProduceStreamResponse]


WINDOW = 128
WINDOW_BYTES = 16 * 1024 * 1024
"""How much a node accepts on a stream before it stops reading: 128 requests, or 16 MiB."""
JOINED_BYTES = 60 * 1024
"""The requests of one message stay below this, which leaves room for their framing in the node's limit of 64 KiB."""
BEHIND_MESSAGES, BEHIND_S = 4, 0.1
"""A node is behind if it may not have read this many messages, which were sent over at least this time."""
TIMER_STEP_S = 0.001
COLLECT_MAX_S = 0.25
COLLECT_SHARE_MAX = 1 / 12
"""Of a request's timeout. It is below the tenth that the node does not get, so the node's error still arrives first."""

Partition = tuple[str, int]
Done = Callable[[broker_pb2.ProduceResponse | RaftmqError], None]
"""Receives the result of a request, once. It must not raise."""
Abandon = Callable[[], None]
"""Fails a request now, with the outcome that is known. An unsent request is then never sent."""


class ProduceStream:
    """Sends Produce requests to one node, reopening the stream as needed. `translate` converts gRPC errors."""

    def __init__(self, open_call: Callable[[], Call], translate: Callable[[grpc.aio.AioRpcError], RaftmqError]) -> None:
        self._open_call = open_call
        self._translate_rpc_error = translate
        self._session: _Session | None = None

    @property
    def in_flight(self) -> int:
        """The number of requests that are waiting for their result."""
        return 0 if self._session is None else len(self._session.waiting)

    async def produce(
        self, request: broker_pb2.ProduceRequest, *, timeout_ms: int, more_ms: int = 0
    ) -> broker_pb2.ProduceResponse:
        """Send `request`, and return its response. Requests for one partition are sent in call order.

        The node gets nine tenths of `timeout_ms`, and `more_ms` is added for the transfer. Raises RaftmqError, for
        which `grpc_status.is_transport_error` is true if it comes from the transport.
        """
        if self._session is None or self._session.is_over:
            self._session = _Session(self._open_call, self._translate_rpc_error)
        result: asyncio.Future[broker_pb2.ProduceResponse | RaftmqError] = asyncio.Future()
        abandon = self._session.submit(request, timeout_ms, more_ms, partial(_set_result_if_pending, result))
        try:
            response = await result
        finally:
            abandon()
        if isinstance(response, RaftmqError):
            raise response
        return response

    def submit(self, request: broker_pb2.ProduceRequest, timeout_ms: int, done: Done) -> Abandon | None:
        """Send `request` on the open stream without waiting, and pass its response or error to the callback `done`.

        Return a function that abandons the request, or None if no stream is open and nothing was sent.
        """
        session = self._session
        return None if session is None or session.is_over else session.submit(request, timeout_ms, 0, done)

    async def close(self) -> None:
        """Close the stream at once. Idempotent."""
        session = self._session
        self._session = None
        if session is not None:
            await session.close()


def _set_result_if_pending[T](future: asyncio.Future[T], result: T) -> None:
    if not future.done():  # its caller may have been cancelled
        future.set_result(result)


class _PendingRequest:
    """A request that has no result yet. `deadline` is in seconds of event loop time."""

    __slots__ = ("deadline", "done", "is_sent", "message", "partition", "sent_s", "size")

    def __init__(
        self, message: broker_pb2.ProduceStreamRequest, partition: Partition, deadline: float, done: Done
    ) -> None:
        self.message = message
        self.partition = partition
        self.size = message.ByteSize()
        self.deadline = deadline
        self.done = done
        self.is_sent = False
        self.sent_s = -math.inf


class _InFlightWindow:
    """Counts the requests and bytes in flight on a stream, in total and per partition."""

    def __init__(self) -> None:
        self._count = self._bytes = 0
        self._usage_by_partition: dict[Partition, tuple[int, int]] = {}

    def fits(self, waiting: _PendingRequest) -> bool:
        """Return whether the request can be sent now without exceeding the in-flight limits.

        Any request may be sent if nothing is in flight. While the window has capacity, each partition may have one in
        flight.
        """
        if not self._count:
            return True
        free = WINDOW - self._count - 1
        free_bytes = WINDOW_BYTES - self._bytes - waiting.size
        if free < 0 or free_bytes < 0:
            return False
        count, size = self._usage_by_partition.get(waiting.partition, (0, 0))
        return not count or (count + 1 <= free and size + waiting.size <= free_bytes)

    def add(self, waiting: _PendingRequest) -> None:
        """Count a request that is sent."""
        count, size = self._usage_by_partition.get(waiting.partition, (0, 0))
        self._usage_by_partition[waiting.partition] = count + 1, size + waiting.size
        self._count += 1
        self._bytes += waiting.size

    def remove(self, waiting: _PendingRequest) -> None:
        """Stop counting a request that was sent and has ended."""
        count, size = self._usage_by_partition.pop(waiting.partition)
        if count > 1:
            self._usage_by_partition[waiting.partition] = count - 1, size - waiting.size
        self._count -= 1
        self._bytes -= waiting.size


class _Pacer:
    """Spaces small messages out while the node is behind, so that about `BEHIND_MESSAGES` are unread.

    Only a result shows that a message was read, so a distant node or a stuck partition can look the same. That is why
    the wait is a fraction of the node's delay, and ends even without a result.
    """

    def __init__(self) -> None:
        self._unanswered_send_times: deque[float] = deque(maxlen=WINDOW)
        """When the messages were sent that follow the newest one with a result."""
        self._send_by_s = math.inf
        self._queued_bytes = 0

    def note_queued(self, size: int, send_by_s: float) -> None:
        self._queued_bytes += size
        self._send_by_s = min(self._send_by_s, send_by_s) if self._queued_bytes < JOINED_BYTES else -math.inf

    def note_sent(self, now_s: float, *, is_full: bool) -> None:
        """Count a message. If it was full, the requests that it has left behind follow at once."""
        self._unanswered_send_times.append(now_s)
        self._send_by_s = -math.inf if is_full else math.inf
        self._queued_bytes = 0

    def note_answered(self, sent_s: float) -> None:
        while self._unanswered_send_times and self._unanswered_send_times[0] <= sent_s:
            self._unanswered_send_times.popleft()

    def wait_s(self, now_s: float) -> float:
        """Return how long to collect requests for the next message."""
        unread = self._unanswered_send_times
        if len(unread) < BEHIND_MESSAGES or (behind_s := unread[-1] - unread[0]) < BEHIND_S:
            return 0.0
        due_s = unread[-1] + min(behind_s / BEHIND_MESSAGES, COLLECT_MAX_S)
        return max(0.0, min(due_s, self._send_by_s) - now_s)


class _Session:
    """The state of a single ProduceStream gRPC call, from when it is opened until it ends."""

    def __init__(self, open_call: Callable[[], Call], translate: Callable[[grpc.aio.AioRpcError], RaftmqError]) -> None:
        self.is_over = False
        self.waiting: dict[int, _PendingRequest] = {}
        """The requests that await a result, keyed by correlation id."""
        self._translate_rpc_error = translate
        self._correlation_ids = count(1)
        self._queues: dict[Partition, deque[_PendingRequest]] = {}
        """The unsent requests by partition. No queue is empty, and the first partition is served next."""
        self._window = _InFlightWindow()
        self._pacer = _Pacer()
        self._may_coalesce_requests = False
        self._can_write = Wakeup()
        self._loop = asyncio.get_running_loop()
        self._deadline_timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        """When the timer fires. All requests share it, and it is never later than the earliest of their deadlines."""
        self._end_reason: RaftmqError = Unavailable("the stream was closed")
        self._task = asyncio.create_task(self._run(open_call), name="raftmq-produce-stream")
        self._task.add_done_callback(self._on_stream_ended)

    def submit(self, request: broker_pb2.ProduceRequest, timeout_ms: int, more_ms: int, done: Done) -> Abandon:
        number = next(self._correlation_ids)
        set_duration(request.timeout, timeout_ms * 9 // 10 or 1)
        message = broker_pb2.ProduceStreamRequest(correlation_id=number, produce=request, join_results=True)
        now_s = self._loop.time()
        partition = (request.topic, request.partition)
        deadline = now_s + (timeout_ms + more_ms) / 1000
        waiting = self.waiting[number] = _PendingRequest(message, partition, deadline, done)
        self._queues.setdefault(partition, deque()).append(waiting)
        self._pacer.note_queued(waiting.size, now_s + timeout_ms / 1000 * COLLECT_SHARE_MAX)
        self._can_write.wake()
        if deadline < self._timer_at:
            self._set_timer(deadline)
        return partial(self._abandon_request, number)

    def _finish(self, number: int, result: broker_pb2.ProduceResponse | RaftmqError) -> None:
        """Pass `result` to a request, unless it has ended already."""
        waiting = self.waiting.pop(number, None)
        if waiting is None:
            return
        if waiting.is_sent:
            self._window.remove(waiting)
        else:
            self._remove_unsent(waiting)
        if self._queues:
            self._can_write.wake()
        waiting.done(result)

    def _fail_request(self, number: int, error: RaftmqError) -> None:
        """Fail a request with `error`. The outcome is UNKNOWN if it was sent, and NOT_APPLIED otherwise.

        If a node ends the stream because the client's session has ended, it has answered everything that it read, so
        its outcome is kept.
        """
        if (waiting := self.waiting.get(number)) is not None:
            outcome = Outcome.UNKNOWN if waiting.is_sent else Outcome.NOT_APPLIED
            self._finish(number, with_outcome(error, error.outcome if isinstance(error, Unauthenticated) else outcome))

    def _abandon_request(self, number: int) -> None:
        if number in self.waiting:
            self._fail_request(number, Unavailable("the request was cancelled"))

    def _set_timer(self, deadline: float) -> None:
        if self._deadline_timer is not None:
            self._deadline_timer.cancel()
        self._timer_at = deadline
        self._deadline_timer = (
            None if deadline == math.inf else self._loop.call_at(deadline, self._expire_overdue_requests)
        )

    def _expire_overdue_requests(self) -> None:
        now = max(self._loop.time(), self._timer_at)
        for number, waiting in list(self.waiting.items()):
            if waiting.deadline <= now:
                # A request that was never sent does not show that the node is slow, so the node need not be avoided.
                message = "timed out waiting for a result"
                self._fail_request(
                    number, grpc_status.timeout_error(message) if waiting.is_sent else DeadlineExceeded(message)
                )
        self._set_timer(min((waiting.deadline for waiting in self.waiting.values()), default=math.inf))

    def _remove_unsent(self, waiting: _PendingRequest) -> None:
        queue = self._queues[waiting.partition]
        queue.remove(waiting)
        if not queue:
            del self._queues[waiting.partition]

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.wait({self._task})

    async def _run(self, open_call: Callable[[], Call]) -> None:
        call = open_call()
        status = StreamStatus(call)
        writer = asyncio.create_task(self._write_requests(call), name="raftmq-produce-stream-writer")
        writer.add_done_callback(lambda _: call.cancel())  # without a writer the stream is of no use
        try:
            self._end_reason = await self._read(call, status)
        finally:
            writer.cancel()
            await asyncio.wait({writer})
            if not writer.cancelled():
                writer.exception()  # marks the error as retrieved: the reader has returned the reason already

    def _on_stream_ended(self, _: asyncio.Task[None]) -> None:
        self.is_over = True
        self._set_timer(math.inf)
        for number in list(self.waiting):
            self._fail_request(number, self._end_reason)

    async def _read(self, call: Call, status: StreamStatus) -> RaftmqError:
        """Pass results to the waiting requests until the stream ends. Returns the reason of its end."""
        try:
            async for message in call:
                self._may_coalesce_requests = self._may_coalesce_requests or message.accepts_more
                self._dispatch_result(message)
                for result in message.more:
                    self._dispatch_result(result)
        except grpc.aio.AioRpcError as rpc_error:
            return self._translate_rpc_error(await status.underlying_error(rpc_error))
        except asyncio.CancelledError:
            if is_current_task_cancelling():
                raise
            return Unavailable("the stream was interrupted", metadata={"grpc_code": "CANCELLED"})
        return grpc_status.stream_closed_error()

    def _dispatch_result(self, result: broker_pb2.ProduceStreamResponse) -> None:
        if (waiting := self.waiting.get(result.correlation_id)) is not None:
            self._pacer.note_answered(waiting.sent_s)
        is_error = result.HasField("error")
        self._finish(result.correlation_id, grpc_status.from_message(result.error) if is_error else result.response)

    async def _write_requests(self, call: Call) -> None:
        while True:
            if (
                self._queues
                and self._may_coalesce_requests
                and (wait_s := self._pacer.wait_s(self._loop.time())) > TIMER_STEP_S
            ):
                timer = self._loop.call_later(wait_s, self._can_write.wake)
                await self._can_write.wait()
                timer.cancel()
            elif self._queues and (first := self._next_request()) is not None:
                await call.write(self._build_coalesced_message(first))
            else:
                await self._can_write.wait()

    def _build_coalesced_message(self, first: _PendingRequest) -> broker_pb2.ProduceStreamRequest:
        """Return the message of `first` with the further requests that it can hold, and count them all as sent."""
        now_s = self._loop.time()
        size = first.size
        self._mark_sent(first, now_s)
        while (
            self._may_coalesce_requests
            and (waiting := self._next_request()) is not None
            and (size := size + waiting.size) < JOINED_BYTES
        ):
            self._mark_sent(waiting, now_s)
            first.message.more.add(correlation_id=waiting.message.correlation_id, produce=waiting.message.produce)
        self._pacer.note_sent(now_s, is_full=size >= JOINED_BYTES)
        return first.message

    def _next_request(self) -> _PendingRequest | None:
        """Return the next request that fits the window."""
        for queue in self._queues.values():
            if self._window.fits(queue[0]):
                return queue[0]
        return None

    def _mark_sent(self, waiting: _PendingRequest, now_s: float) -> None:
        """Count the first request of a partition as sent, and serve that partition last."""
        queue = self._queues.pop(waiting.partition)
        queue.popleft()
        if queue:
            self._queues[waiting.partition] = queue
        waiting.is_sent = True
        waiting.sent_s = now_s
        self._window.add(waiting)
