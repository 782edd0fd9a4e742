"""The mode of the Work stream in which each message is a whole Receive call, which saves the cost of a unary call."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from raftmq.common import rpc_methods
from raftmq.errors import InvalidArgument, RaftmqError
from raftmq.node.broker.dispatch.deadlines import CallContext, time_budget_ms
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.streaming_rpc import Stream
from raftmq.node.scheduling.scheduler import WorkClass, switch_work_class
from raftmq.v1 import queue_pb2


class ReceiveCalls:
    """Serves a stream on which each message is a Receive call. An error ends the stream, as it ends a unary call."""

    def __init__(self, dispatcher: CallDispatcher, stream: Stream) -> None:
        self._dispatcher = dispatcher
        self._stream = stream
        self._in_flight_call_lock = asyncio.Lock()

    async def serve(self, first: queue_pb2.WorkRequest, requests: AsyncIterator[queue_pb2.WorkRequest]) -> None:
        """Answer calls until the client closes its side. If the node ends the stream, as it does at shutdown, the call
        in flight is answered first, so that its messages reach the client.
        """
        serving = asyncio.create_task(self._answer_all(first, requests), name="queue-work-receive")
        try:
            await self._stream.await_unless_ended(asyncio.wait({serving}))
        except RaftmqError:
            await self._in_flight_call_lock.acquire()
            raise
        else:
            serving.result()
        finally:
            serving.cancel()
            await asyncio.gather(serving, return_exceptions=True)

    async def _answer_all(self, first: queue_pb2.WorkRequest, requests: AsyncIterator[queue_pb2.WorkRequest]) -> None:
        await switch_work_class(WorkClass.NEW)
        await self._answer(first)
        async for request in requests:
            await self._answer(request)

    async def _answer(self, request: queue_pb2.WorkRequest) -> None:
        if not (request.receive_timeout_ms and request.HasField("subscription")):
            raise InvalidArgument("every message of this stream must be a Receive call", field="receive_timeout_ms")
        stream = self._stream
        context = CallContext.for_new_call(time_budget_ms(request.receive_timeout_ms), stream.caller)
        async with self._in_flight_call_lock:
            await stream.check_caller()
            stream.allowance.check_read()
            stream.allowance.limit_read(request.subscription)
            response = queue_pb2.WorkResponse()
            response.messages.CopyFrom(await self._dispatcher.call(rpc_methods.RECEIVE, request.subscription, context))
            await stream.send(response)
