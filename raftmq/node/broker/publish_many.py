"""PublishMany: several Publish and Produce requests in one message, each with a result of its own.

A *plain* request has plain records, a message id, and a route that is known at once. It needs no task: it joins a
shared append for each of its topics, and is answered when the last of those ends. Any other request is an ordinary
call through the method table.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, cast

from raftmq.common import rpc_methods
from raftmq.errors import InvalidArgument, QueueFull, RaftmqError
from raftmq.node.broker.dispatch.deadlines import CallContext, time_budget_ms
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import StreamHandler
from raftmq.node.broker.dispatch.request_validation import read_duration_ms
from raftmq.node.broker.dispatch.streaming_rpc import Stream
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.produce import PLAIN_RECORDS_MAX, TIMEOUT_MAX_MS
from raftmq.node.broker.publish import PublishMethod, check_publish_request, for_topics, is_within_copy_limit
from raftmq.node.broker.security.redaction import redact_error, redact_results
from raftmq.node.broker.shared_appends import Result, SharedAppend, SharedAppends
from raftmq.node.io_interfaces import Clock
from raftmq.node.scheduling.memory_budget import CopyReservation
from raftmq.node.scheduling.scheduler import is_budget_exhausted, pause
from raftmq.v1 import broker_pb2, exchanges_pb2

ITEMS_MAX = 128
COLLECT_S = 0.01
"""How long a result waits for the others. Requests that are answered together tend to come back together."""

_PLAIN_PRODUCE_FIELDS = frozenset({"topic", "partition", "records", "acks", "message_id"})

Request = exchanges_pb2.PublishRequest | broker_pb2.ProduceRequest


class PublishManyMethod:
    def __init__(self, view: MetadataView, publishing: PublishMethod, clock: Clock) -> None:
        self._view = view
        self._publishing = publishing
        self._clock = clock

    def entries(self) -> list[StreamHandler]:
        return [StreamHandler(rpc_methods.PUBLISH_MANY, self.serve, refuses=True)]

    async def serve(self, dispatcher: CallDispatcher, stream: Stream) -> None:
        """Answer the stream's first message. Like calls, its requests may finish while the node shuts down."""
        request = await stream.await_unless_ended(_first_request(stream))
        if not 1 <= len(request.items) <= ITEMS_MAX:
            raise InvalidArgument(f"must have 1 to {ITEMS_MAX} requests, not {len(request.items)}", field="items")
        timeout_ms = read_duration_ms(request, "timeout", None, low=1, high=TIMEOUT_MAX_MS)
        context = CallContext.for_new_call(time_budget_ms(timeout_ms), stream.caller)
        shared = SharedAppends(self._view, self._clock.wall_ms())
        await _Call(self._view, dispatcher, self._publishing, shared, stream, context).run(request.items)


async def _first_request(stream: Stream) -> exchanges_pb2.PublishManyRequest:
    async for request in stream.requests():
        return cast("exchanges_pb2.PublishManyRequest", request)
    raise InvalidArgument("the stream ended without a request", field="items")


@dataclass(slots=True)
class _PlainRequest:
    request: Request
    count: int
    parts: list[tuple[SharedAppend, int]]
    """Its append and its index there, for each topic."""
    unfinished: int


class _Call:
    def __init__(
        self,
        view: MetadataView,
        dispatcher: CallDispatcher,
        publishing: PublishMethod,
        shared: SharedAppends,
        stream: Stream,
        context: CallContext,
    ) -> None:
        self._dispatcher = dispatcher
        self._publishing = publishing
        self._shared = shared
        self._stream = stream
        self._context = context
        self._append_context = for_topics(context)
        self._empty_response = exchanges_pb2.PublishResponse(
            header=view.controller_header(), metadata_version=view.image.version
        )
        self._routes: dict[tuple[object, ...], Sequence[str]] = {}
        self._plain: dict[int, _PlainRequest] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._unsent = exchanges_pb2.PublishManyResponse()
        self._unanswered = 0
        self._has_results = asyncio.Event()
        self._has_all_results = asyncio.Event()

    async def run(self, items: Sequence[exchanges_pb2.PublishManyItem]) -> None:
        self._unanswered = len(items)
        try:
            for position, item in enumerate(items):
                try:
                    self._begin(position, item)
                except Exception as error:  # noqa: BLE001  one bad request must not end the stream
                    self._answer_with_error(position, error)
                if is_budget_exhausted():
                    await pause()
            for append in self._shared.appends:
                self._start(self._run_append(append))
                if is_budget_exhausted():
                    await pause()
            await self._send_results()
        finally:
            if running := [task for task in self._tasks if task.cancel()]:
                await asyncio.wait(running)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(asyncio.create_task(work, name="publish-many"))

    async def _send_results(self) -> None:
        while self._unanswered or self._unsent.results:
            await self._has_results.wait()
            with suppress(TimeoutError):
                async with asyncio.timeout(COLLECT_S):
                    await self._has_all_results.wait()
            self._has_results.clear()
            response, self._unsent = self._unsent, exchanges_pb2.PublishManyResponse()
            await self._stream.send(response)

    # -- beginning a request -----------------------------------------------------------------------------------------

    def _begin(self, position: int, item: exchanges_pb2.PublishManyItem) -> None:
        size = item.ByteSize()
        self._stream.allowance.take(size)
        if (kind := item.WhichOneof("request")) is None:
            raise InvalidArgument("must have a request", field=f"items[{position}]")
        request: Request = getattr(item, kind)
        records = request.records
        count = len(records)
        topics = self._plain_topics(request) if request.message_id and 1 <= count <= PLAIN_RECORDS_MAX else ()
        if not topics or not is_within_copy_limit(count, len(topics)):
            self._start(self._call(position, request))
            return
        part = broker_pb2.ProducePart(message_id=request.message_id)
        part.record_set.records.extend(records)
        acks = request.acks
        partition = None
        if isinstance(request, broker_pb2.ProduceRequest) and request.HasField("partition"):
            partition = request.partition
        appends = [self._shared.append_for(topic, part, size, acks, partition) for topic in topics]
        parts = [(append, append.add(position, part, size)) for append in appends]
        self._plain[position] = _PlainRequest(request, count, parts, len(parts))

    def _plain_topics(self, request: Request) -> Sequence[str]:
        """Authorize a plain request, and return its topics. Return none for any other request."""
        caller = self._context.caller
        if isinstance(request, broker_pb2.ProduceRequest):
            if not request.topic or any(field.name not in _PLAIN_PRODUCE_FIELDS for field, _ in request.ListFields()):
                return ()
            self._dispatcher.check(rpc_methods.PRODUCE, request, caller)
            return (request.topic,)
        has = request.HasField
        if request.delays_ms or has("timeout") or has("batch") or has("partition_key"):
            return ()
        self._dispatcher.check(rpc_methods.PUBLISH, request, caller)
        if request.headers:
            return self._publishing.route_now(request)
        key = request.exchange, request.routing_key, request.min_metadata_version
        if (topics := self._routes.get(key)) is None:
            topics = self._routes[key] = self._publishing.route_now(request)
        return topics

    async def _call(self, position: int, request: Request) -> None:
        try:
            if isinstance(request, broker_pb2.ProduceRequest):
                produced = await self._dispatcher.call(rpc_methods.PRODUCE, request, self._context)
                self._answer(position=position, produced=produced)
            else:
                published = await self._dispatcher.call(rpc_methods.PUBLISH, request, self._context)
                self._answer(position=position, published=published)
        except Exception as error:  # noqa: BLE001  one bad request must not end the stream
            self._answer_with_error(position, error)

    # -- answering ---------------------------------------------------------------------------------------------------

    async def _produce(self, request: broker_pb2.ProduceRequest) -> Result:
        try:
            return await self._dispatcher.call(rpc_methods.PRODUCE, request, self._append_context)
        except Exception as error:  # noqa: BLE001  each request reports it as its own
            return error

    async def _run_append(self, append: SharedAppend) -> None:
        async with CopyReservation(self._dispatcher.budget, append.size):
            await append.run(self._produce)
        for position in append.owners:
            plain = self._plain[position]
            plain.unfinished -= 1
            if not plain.unfinished:
                try:
                    self._answer_plain_request(position, plain)
                except Exception as error:  # noqa: BLE001  one bad request must not end the stream
                    self._answer_with_error(position, error)
                if is_budget_exhausted():
                    await pause()

    def _answer_plain_request(self, position: int, plain: _PlainRequest) -> None:
        """Its appends ran with the cluster's permissions, so their errors have to be redacted here."""
        if isinstance(plain.request, broker_pb2.ProduceRequest):
            [(append, index)] = plain.parts
            result = append.result(index)
            if isinstance(result, QueueFull):
                result = redact_error(result, self._dispatcher.visibility_filter(self._context.caller))
            if isinstance(result, Exception):
                raise result.copy() if isinstance(result, RaftmqError) else result
            self._answer(position=position, produced=result)
            return
        response = exchanges_pb2.PublishResponse()
        response.CopyFrom(self._empty_response)
        refused = 0
        for append, index in plain.parts:
            refused += append.add_topic_result(response, index, plain.count)
        if refused:
            check_publish_request(plain.request)  # valid requests are spared this, since leaders check their records
            redact_results(response, self._dispatcher.visibility_filter(self._context.caller))
        self._publishing.count_routed(plain.request)
        self._publishing.conclude(plain.request, response.results, refused)
        self._answer(position=position, published=response)

    def _answer_with_error(self, position: int, error: Exception) -> None:
        self._answer(position=position, error=self._stream.report_request_error(error))

    def _answer(self, **result: Any) -> None:
        self._unsent.results.add(**result)
        self._unanswered -= 1
        self._has_results.set()
        if not self._unanswered:
            self._has_all_results.set()
