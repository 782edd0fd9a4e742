"""ProduceStream as a fake node serves it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Any

import grpc.aio

from raftmq.common import grpc_status
from raftmq.errors import RaftmqError
from raftmq.v1 import broker_pb2

if TYPE_CHECKING:
    from tests.client.fake_broker import FakeCluster
    from tests.client.fake_service import Fault

Results = asyncio.Queue[broker_pb2.ProduceStreamResponse | grpc.StatusCode | None]
Append = Callable[[broker_pb2.ProduceRequest], broker_pb2.ProduceResponse]


class FakeStreams:
    """The streams of all nodes.

    Each message counts as "streamed" and as "Produce", and meets the next fault that is scripted for either. A gate for
    "streamed" holds up the whole stream, and one for "Produce" only its message. A fault that would give a call a bare
    status ends the stream with that status.
    """

    def __init__(self, cluster: FakeCluster) -> None:
        self._cluster = cluster
        self._open = 0
        self._changed = asyncio.Event()

    async def ended(self) -> None:
        """Return when no node serves a stream."""
        while self._open:
            self._changed.clear()
            await self._changed.wait()

    async def serve(
        self, node_id: int, requests: AsyncIterator[broker_pb2.ProduceStreamRequest], context: Any, append: Append
    ) -> AsyncIterator[broker_pb2.ProduceStreamResponse]:
        self._cluster.note_call(node_id, "ProduceStream")
        self._open += 1
        results: Results = asyncio.Queue()
        reader = asyncio.create_task(self._read(node_id, requests, append, results))
        reader.add_done_callback(lambda _: results.put_nowait(None))
        try:
            while (result := await results.get()) is not None:
                if isinstance(result, grpc.StatusCode):
                    await context.abort(result, "injected")
                else:
                    yield result
            reader.result()
        finally:
            reader.cancel()
            self._open -= 1
            self._changed.set()

    async def _read(
        self, node_id: int, requests: AsyncIterator[broker_pb2.ProduceStreamRequest], append: Append, results: Results
    ) -> None:
        cluster = self._cluster
        async with asyncio.TaskGroup() as held:
            async for message in requests:
                cluster.note_call(node_id, "streamed")
                cluster.note_call(node_id, "Produce")
                of_stream = cluster.next_fault("streamed")
                fault = of_stream or cluster.next_fault("Produce")
                if fault is not None and fault.gate is not None and of_stream is None:
                    held.create_task(self._handle(message, fault, append, results))
                elif not await self._handle(message, fault, append, results):
                    return

    async def _handle(
        self, message: broker_pb2.ProduceStreamRequest, fault: Fault | None, append: Append, results: Results
    ) -> bool:
        """Queue the result of one message, and return whether the stream stays open."""

        async def work() -> broker_pb2.ProduceResponse:
            return append(message.produce)

        if fault is not None:
            fault.first()
            if fault.gate is not None:
                await fault.gate.wait()
        await self._cluster.do_postponed()
        if fault is not None and (fault.later or fault.bare):
            if fault.later:
                self._cluster.postpone(fault.later, work)
            results.put_nowait(fault.bare or grpc.StatusCode.UNAVAILABLE)
            return False
        result = broker_pb2.ProduceStreamResponse(correlation_id=message.correlation_id)
        try:
            if fault is not None and fault.refuse is not None:
                raise fault.refuse
            result.response.CopyFrom(await work())
        except RaftmqError as error:
            result.error.CopyFrom(grpc_status.to_message(error))
        is_lost = fault is not None and fault.lose_answer
        results.put_nowait(grpc.StatusCode.UNAVAILABLE if is_lost else result)
        return not is_lost
