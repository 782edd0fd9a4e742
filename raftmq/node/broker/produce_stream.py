"""ProduceStream: the requests of Produce, many in flight at once, each with a result of its own.

    requests ──> reader ──> begun at once, or one task for each batch ──> results ──> client
                   │  waits for capacity: the number of undelivered results is bounded

The reader determines each batch's partition before it reads the next request, and tasks start in creation order, so
batches reach a partition that this node leads in the order in which they were sent. For the same reason, no batch waits
for a leader, and the reader begins no batch itself while a task is running. Batches for other leaders are forwarded
concurrently, and one that arrives out of order is resent after its predecessor. Batches for an unknown topic wait for
the metadata in order, without blocking other topics. Results that are ready at the same time are sent in one message,
if the client supports that, and a client may likewise join its requests.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NoReturn

from raftmq.common import rpc_methods
from raftmq.common.wakeup_event import Wakeup
from raftmq.errors import MessageTooLarge, NotReady, OutOfOrderSequence, UnknownProducer, UnknownTopic
from raftmq.node.broker.dispatch.deadlines import CALL_MAX_MS, CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import FanOut, Respond, Responders
from raftmq.node.broker.dispatch.streaming_rpc import Stream
from raftmq.node.scheduling.scheduler import is_budget_exhausted, pause
from raftmq.v1 import broker_pb2

IN_FLIGHT_MAX = 128
"""Maximum number of batches per stream with undelivered results. At the limit, the next request is not read."""
IN_FLIGHT_BYTES_MAX = 16 * 1024 * 1024
JOINED_BYTES_MAX = 64 * 1024
"""The largest message with several requests."""

Request = broker_pb2.ProduceStreamRequest | broker_pb2.JoinedProduceRequest
Place = tuple[str, int]
"""Topic and partition."""
Outcome = Callable[[], broker_pb2.ProduceResponse]
"""Builds the response, or raises the error that Produce would have returned."""


async def produce_stream(dispatcher: CallDispatcher, stream: Stream) -> None:
    """Serve a stream until the client has half-closed it and received every result.

    After a malformed message or at shutdown, reading stops, and in-flight batches still get their results before the
    final status.
    """
    pipeline = _Pipeline(dispatcher, stream)
    reader = asyncio.create_task(stream.await_unless_ended(pipeline.read()), name="produce-stream-reader")
    try:
        await pipeline.send_results(reader)
        reader.result()
    finally:
        reader.cancel()
        await asyncio.wait({reader})
        await pipeline.cancel()


class _Pipeline:
    """The in-flight batches of one stream, and the results waiting to be sent."""

    def __init__(self, dispatcher: CallDispatcher, stream: Stream) -> None:
        self._dispatcher = dispatcher
        self._stream = stream
        self._tasks: set[asyncio.Task[None]] = set()
        self._last_task_by_partition: dict[Place, asyncio.Task[None]] = {}
        """The latest task for each partition."""
        self._tasks_awaiting_metadata: dict[Place, asyncio.Task[None]] = {}
        """The latest task for each partition that had to wait for topic metadata. Nothing may overtake it."""
        self._unsent_results: deque[tuple[int, Outcome, int, int]] = deque()
        """Correlation id, result, bytes of the request, and how many of them were taken from the stream's allowance."""
        self._may_batch_results = False
        self._count = 0
        self._bytes = 0
        # Invariant: both cover every request that has been read and whose result has not been sent.
        self._has_room = Wakeup()
        self._has_results = Wakeup()

    async def read(self) -> None:
        """Read requests until the stream ends. Raises InvalidArgument or MessageTooLarge for a malformed message."""
        async for message in self._stream.requests():
            self._may_batch_results = self._may_batch_results or message.join_results
            for request, size in _split_joined_requests(message) if message.more else ((message, message.ByteSize()),):
                if request is not message and is_budget_exhausted():
                    await pause()
                while not self._fits_in_flight_limits(size):
                    await self._has_room.wait()
                self._count += 1
                self._bytes += size
                self._start_request(request, size)

    def _fits_in_flight_limits(self, size: int) -> bool:
        """Return whether a request fits the in-flight limits. An oversized request fits if it is alone."""
        return not self._count or (self._count < IN_FLIGHT_MAX and self._bytes + size <= IN_FLIGHT_BYTES_MAX)

    def _start_request(self, request: Request, size: int) -> None:
        context = CallContext.for_new_call(CALL_MAX_MS, self._stream.caller, wait_for_leader=False)

        taken = 0

        def settle(outcome: Outcome) -> None:
            self._unsent_results.append((request.correlation_id, outcome, size, taken))
            self._has_results.wake()

        produce = request.produce
        partition = (produce.topic, produce.partition)
        try:
            self._stream.allowance.take(size)
            taken = size
            responders = self._try_route(produce, context)
            if (
                responders
                and not self._tasks
                and self._dispatcher.begin(rpc_methods.PRODUCE, produce, responders, context, settle)
            ):
                return
        except Exception as error:  # noqa: BLE001  one bad request must not end the stream
            settle(partial(_raise, error))
            return
        before = self._last_task_by_partition.get(partition)
        looking = self._tasks_awaiting_metadata.get(partition)
        task = self._last_task_by_partition[partition] = asyncio.create_task(
            self._append(produce, before, looking, responders, context, settle), name="produce-stream-batch"
        )
        if responders is None:
            self._tasks_awaiting_metadata[partition] = task
        self._tasks.add(task)
        task.add_done_callback(partial(self._on_task_done, partition))

    def _try_route(self, request: broker_pb2.ProduceRequest, context: CallContext) -> Responders:
        """Return where to route `request`, or None if it must wait for topic metadata. Raises RaftmqError."""
        try:
            return self._dispatcher.find(rpc_methods.PRODUCE, request, context)
        except UnknownTopic, NotReady:
            return None

    def _on_task_done(self, partition: Place, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        for tasks in (self._last_task_by_partition, self._tasks_awaiting_metadata):
            if tasks.get(partition) is task:
                del tasks[partition]

    async def _append(
        self,
        request: broker_pb2.ProduceRequest,
        before: asyncio.Task[None] | None,
        looking: asyncio.Task[None] | None,
        responders: Responders,
        context: CallContext,
        settle: Respond,
    ) -> None:
        """Route and append one request of a produce stream, keeping its order relative to earlier requests, and pass
        the response or error to `settle`.

        `before` is the previous request to the same partition if its task was still running, and `looking` is the
        latest one that had to wait for topic metadata.
        """
        try:
            if responders is None:
                responders = await self._dispatcher.target(rpc_methods.PRODUCE, request, context)
            if looking is not None:
                await asyncio.wait({looking})
            if not isinstance(responders, FanOut):
                # Fan-out requests start one loop iteration later, so later requests must too, to keep their order.
                await asyncio.sleep(0)
            try:
                # This ends the task at once. If it waited for its result, the next batch would need a task as well,
                # and a busy stream would never return to the fast path.
                if self._dispatcher.begin(rpc_methods.PRODUCE, request, responders, context, settle):
                    return
                response = await self._dispatcher.answer(rpc_methods.PRODUCE, request, responders, context)
            except OutOfOrderSequence, UnknownProducer:
                if before is None:
                    raise
                await asyncio.wait({before})  # whatever its result, this batch can no longer overtake it
                response = await self._dispatcher.answer(rpc_methods.PRODUCE, request, responders, context)
        except Exception as error:  # noqa: BLE001
            settle(partial(_raise, error))
        else:
            settle(lambda: response)

    async def send_results(self, reader: asyncio.Task[None]) -> None:
        """Send produce results to the client as they become ready, until the task that reads its requests (`reader`)
        has finished and no request is in flight.
        """
        reader.add_done_callback(lambda _: self._has_results.wake())
        results = self._unsent_results
        is_first = True
        while self._count or not reader.done():
            if not results:
                await self._has_results.wait()
                continue
            correlation_id, outcome, size, taken = results.popleft()
            message = self._build_response(correlation_id, outcome)
            count = 1
            while results and self._may_batch_results:
                correlation_id, outcome, its_size, its_taken = results.popleft()
                message.more.append(self._build_response(correlation_id, outcome))
                count = count + 1
                size = size + its_size
                taken = taken + its_taken
            if is_first:
                message.accepts_more = True
                is_first = False
            await self._stream.send(message)
            self._count -= count
            self._bytes -= size
            self._stream.allowance.release(taken)
            self._has_room.wake()

    def _build_response(self, correlation_id: int, outcome: Outcome) -> broker_pb2.ProduceStreamResponse:
        try:
            return broker_pb2.ProduceStreamResponse(correlation_id=correlation_id, response=outcome())
        except Exception as error:  # noqa: BLE001  a result like any other
            return broker_pb2.ProduceStreamResponse(
                correlation_id=correlation_id, error=self._stream.report_request_error(error)
            )

    async def cancel(self) -> None:
        """Cancel all waits, because the client has gone. Records that were appended stay appended."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(set(self._tasks))


def _split_joined_requests(message: broker_pb2.ProduceStreamRequest) -> list[tuple[Request, int]]:
    """Return the requests of a joined message with their sizes. Raises MessageTooLarge.

    They are copies, so that a request in flight does not keep the memory of the others.
    """
    count = 1 + len(message.more)
    size = message.ByteSize()
    if count > IN_FLIGHT_MAX or size > JOINED_BYTES_MAX:
        raise MessageTooLarge(
            f"the message joins {count} requests in {size} bytes, but the limits are {IN_FLIGHT_MAX} requests and "
            f"{JOINED_BYTES_MAX} bytes",
            field="more",
        )
    joined: list[Request] = [message, *message.more]
    copies = [
        broker_pb2.JoinedProduceRequest(correlation_id=request.correlation_id, produce=request.produce)
        for request in joined
    ]
    return [(copy, copy.ByteSize()) for copy in copies]


def _raise(error: Exception) -> NoReturn:
    raise error
