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
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import TYPE_CHECKING

import grpc.aio

from raftmq.client._net.event_loop import is_cancelled
from raftmq.client.retry import with_outcome
from raftmq.common import grpc_status
from raftmq.errors import DeadlineExceeded, Outcome, RaftmqError, Unauthenticated, Unavailable
from raftmq.v1 import broker_pb2

if TYPE_CHECKING:
    Call = grpc.aio.StreamStreamCall[broker_pb2.ProduceStreamRequest, broker_pb2.ProduceStreamResponse]

LATE = "DEADLINE_EXCEEDED"
WINDOW = 128
WINDOW_BYTES = 16 * 1024 * 1024
"""How much a node accepts on a stream before it stops reading: 128 requests, or 16 MiB."""

Partition = tuple[str, int]


class ProduceStream:
    """Sends Produce requests to one node, reopening the stream as needed. `translate` converts gRPC errors."""

    def __init__(self, open_call: Callable[[], Call], translate: Callable[[grpc.aio.AioRpcError], RaftmqError]) -> None:
        self._open_call = open_call
        self._translate = translate
        self._session: _Session | None = None

    @property
    def in_flight(self) -> int:
        """The number of requests that are waiting for their result."""
        return 0 if self._session is None else len(self._session.waiting)

    async def produce(
        self, request: broker_pb2.ProduceRequest, *, timeout_ms: int, more_ms: int = 0
    ) -> broker_pb2.ProduceResponse:
        """Send `request`, and return its response. Requests for one partition are sent in call order.

        The node gets nine tenths of `timeout_ms`, and `more_ms` is added for the transfer. Raises RaftmqError, which is
        "bare" (`grpc_status.is_bare`) if it does not come from the node.
        """
        if self._session is None or self._session.is_over:
            self._session = _Session(self._open_call, self._translate)
        return await self._session.produce(request, timeout_ms, more_ms)

    async def close(self) -> None:
        """Close the stream at once. Idempotent."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()


class _PendingRequest:
    """A request that has no result yet."""

    __slots__ = ("future", "is_sent", "message", "partition", "size")

    def __init__(self, message: broker_pb2.ProduceStreamRequest) -> None:
        self.message = message
        self.partition = (message.produce.topic, message.produce.partition)
        self.size = message.ByteSize()
        self.future: asyncio.Future[broker_pb2.ProduceResponse] = asyncio.get_running_loop().create_future()
        self.is_sent = False

    def fail(self, error: RaftmqError) -> None:
        """Fail the request with `error`. The outcome is UNKNOWN if it was sent, and NOT_APPLIED otherwise.

        If a node ends the stream because the client's session has ended, it has answered everything that it read, so
        its outcome is kept.
        """
        if not self.future.done():
            outcome = Outcome.UNKNOWN if self.is_sent else Outcome.NOT_APPLIED
            outcome = error.outcome if isinstance(error, Unauthenticated) else outcome
            self.future.set_exception(with_outcome(error, outcome))

    def expire(self) -> None:
        # A request that was never sent does not show that the node is slow, so the node need not be avoided.
        metadata = {"grpc_code": LATE} if self.is_sent else {}
        self.fail(DeadlineExceeded("timed out waiting for a result", metadata=metadata))


class _Window:
    """Counts the requests and bytes in flight on a stream, in total and per partition."""

    def __init__(self) -> None:
        self._count = self._bytes = 0
        self._parts: dict[Partition, tuple[int, int]] = {}

    def fits(self, waiting: _PendingRequest) -> bool:
        """Return whether the request can be sent now without exceeding the in-flight limits.

        Any request may be sent if nothing is in flight. While the window has capacity, each partition may have one in
        flight.
        """
        if not self._count:
            return True
        free, free_bytes = WINDOW - self._count - 1, WINDOW_BYTES - self._bytes - waiting.size
        if free < 0 or free_bytes < 0:
            return False
        count, size = self._parts.get(waiting.partition, (0, 0))
        return not count or (count + 1 <= free and size + waiting.size <= free_bytes)

    def note(self, waiting: _PendingRequest, change: int) -> None:
        """Count a request that is sent (`change` is 1) or answered (`change` is -1)."""
        count, size = self._parts.get(waiting.partition, (0, 0))
        count, size = count + change, size + change * waiting.size
        if count:
            self._parts[waiting.partition] = count, size
        else:
            del self._parts[waiting.partition]
        self._count += change
        self._bytes += change * waiting.size


class _Session:
    """The state of a single ProduceStream gRPC call, from when it is opened until it ends."""

    def __init__(self, open_call: Callable[[], Call], translate: Callable[[grpc.aio.AioRpcError], RaftmqError]) -> None:
        self.is_over = False
        self.waiting: dict[int, _PendingRequest] = {}
        """The requests that await a result, keyed by correlation id."""
        self._translate = translate
        self._numbers = count(1)
        self._queues: dict[Partition, deque[_PendingRequest]] = {}
        """The unsent requests by partition. No queue is empty, and the first partition is served next."""
        self._window = _Window()
        self._wake = asyncio.Event()
        self._why: RaftmqError = Unavailable("the stream was closed")
        self._task = asyncio.create_task(self._run(open_call), name="raftmq-produce-stream")
        self._task.add_done_callback(self._ended)

    async def produce(
        self, request: broker_pb2.ProduceRequest, timeout_ms: int, more_ms: int
    ) -> broker_pb2.ProduceResponse:
        number = next(self._numbers)
        request.timeout.FromMilliseconds(max(timeout_ms * 9 // 10, 1))
        message = broker_pb2.ProduceStreamRequest(correlation_id=number, produce=request, join_results=True)
        waiting = self.waiting[number] = _PendingRequest(message)
        self._queues.setdefault(waiting.partition, deque()).append(waiting)
        self._wake.set()
        timer = asyncio.get_running_loop().call_later((timeout_ms + more_ms) / 1000, waiting.expire)
        try:
            return await waiting.future
        finally:
            timer.cancel()
            del self.waiting[number]
            if waiting.is_sent:
                self._window.note(waiting, -1)
                self._wake.set()
            else:
                self._forget(waiting)

    def _forget(self, waiting: _PendingRequest) -> None:
        queue = self._queues.get(waiting.partition)
        if queue is not None and waiting in queue:
            queue.remove(waiting)
            if not queue:
                del self._queues[waiting.partition]

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.wait({self._task})

    async def _run(self, open_call: Callable[[], Call]) -> None:
        call = open_call()
        writer = asyncio.create_task(self._write(call), name="raftmq-produce-stream-writer")
        writer.add_done_callback(lambda _: call.cancel())  # without a writer the stream is of no use
        try:
            self._why = await self._read(call)
        finally:
            writer.cancel()
            await asyncio.wait({writer})
            if not writer.cancelled():
                writer.exception()  # marks the error as retrieved: the reader has returned the reason already

    def _ended(self, _: asyncio.Task[None]) -> None:
        self.is_over = True
        for waiting in self.waiting.values():
            waiting.fail(self._why)

    async def _read(self, call: Call) -> RaftmqError:
        """Pass results to the waiting requests until the stream ends. Returns the reason of its end."""
        try:
            async for message in call:
                self._settle(message)
                for result in message.more:
                    self._settle(result)
        except grpc.aio.AioRpcError as rpc_error:
            return self._translate(rpc_error)
        except asyncio.CancelledError:
            if is_cancelled():
                raise
            return Unavailable("the stream was interrupted", metadata={"grpc_code": "CANCELLED"})
        return Unavailable("the node closed the stream", metadata={"grpc_code": "OK"})

    def _settle(self, result: broker_pb2.ProduceStreamResponse) -> None:
        waiting = self.waiting.get(result.correlation_id)
        if waiting is None or waiting.future.done():
            return  # the result came too late
        if result.HasField("error"):
            waiting.future.set_exception(grpc_status.from_message(result.error))
        else:
            waiting.future.set_result(result.response)

    async def _write(self, call: Call) -> None:
        while True:
            while (waiting := self._next()) is not None:
                if not waiting.future.done():  # otherwise it has failed as NOT_APPLIED and must not be sent
                    waiting.is_sent = True
                    self._window.note(waiting, 1)
                    await call.write(waiting.message)
            self._wake.clear()
            await self._wake.wait()

    def _next(self) -> _PendingRequest | None:
        """Return the next request that fits the window, serving partitions round-robin."""
        fits = self._window.fits
        turn = next((partition for partition, queue in self._queues.items() if fits(queue[0])), None)
        if turn is None:
            return None
        queue = self._queues.pop(turn)
        waiting = queue.popleft()
        if queue:
            self._queues[turn] = queue
        return waiting
