"""The server side: inbound connections from other nodes, and the calls on them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from google.protobuf.message import DecodeError, Message

from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import DeadlineExceeded, InvalidArgument, Outcome, RaftmqError
from raftmq.node.net.interceptor import CallCounts, status_of
from raftmq.node.transport.wire import headers
from raftmq.node.transport.wire.grpc_call import CREDIT_BYTES, Call
from raftmq.node.transport.wire.headers import Headers
from raftmq.node.transport.wire.http2_connection import (
    CALLS_MAX,
    REFUSED_STREAM,
    Http2Connection,
    KeepaliveSettings,
    Violation,
)

ARRIVAL_S = 10.0
"""Timeout for a connection's handshake, and for the first message of a call. For a large message it is renewed as long
as ``CREDIT_BYTES`` arrive in each period."""
PINGS = KeepaliveSettings(every_s=10.0, misses=2)
"""These pings only free the connections of peers that have vanished."""

Spawn = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]


class InboundConnection(Http2Connection):
    """An accepted connection. `begin` creates the `InboundCall` for the stream id and method of each new call."""

    def __init__(self, address: str, begin: Callable[[InboundConnection, int, str], None]) -> None:
        super().__init__(PINGS, dials=False)
        self.address = address
        """The peer's address."""
        self.is_ready = False
        self.request_headers: Headers = {}
        """The headers of the newest call, for `begin` to read."""
        self._accept_call = begin

    def on_ready(self) -> None:
        self.is_ready = True

    def on_call(self, number: int, headers: Headers) -> None:
        if number % 2 == 0:
            raise Violation("a client must use odd HTTP/2 stream ids")
        self.newest_call = number
        self.request_headers = headers
        if len(self.calls) >= CALLS_MAX:
            self.reset(number, REFUSED_STREAM)
        else:
            self._accept_call(self, number, headers.get(":path", ""))


class InboundCall(Call):
    """A gRPC call that a peer has started. It is counted under `method` when it gets its status."""

    connection: InboundConnection

    def __init__(self, connection: InboundConnection, number: int, method: str, counts: CallCounts) -> None:
        super().__init__(connection, number)
        self._method = method
        self._counts = counts
        self._has_sent_headers = False
        self._arrival_timer = connection.loop.call_later(ARRIVAL_S, self._check_arrival_timeout, 0)

    def cancel_arrival_timeout(self) -> None:
        """Cancel the arrival timeout, because the first message has arrived or is not needed."""
        self._arrival_timer.cancel()

    def _check_arrival_timeout(self, received_before: int) -> None:
        if self.received_bytes - received_before >= CREDIT_BYTES:
            self._arrival_timer = self.connection.loop.call_later(
                ARRIVAL_S, self._check_arrival_timeout, self.received_bytes
            )
        else:
            self.on_silence()

    def on_silence(self) -> None:
        self.finish(
            DeadlineExceeded(f"the request has not arrived within {ARRIVAL_S:g} s", outcome=Outcome.NOT_APPLIED)
        )

    def on_unreadable_data(self, error: RaftmqError) -> None:
        self.finish(error)

    def on_failure(self, reason: str) -> None:
        self.cancel_arrival_timeout()

    def begin(self, metadata: bytes = b"") -> None:
        """Send the response headers, unless they were already sent."""
        if not self._has_sent_headers and self.is_open:
            self._has_sent_headers = True
            self.send_headers(headers.RESPONSE + metadata)

    def answer(self, message: bytes) -> None:
        self.begin()
        self.send(message)

    def finish(self, error: Exception | None = None) -> None:
        """End the call with a status. For a bug, the peer gets only an error id that refers to the log."""
        self.cancel_arrival_timeout()
        if not self.is_open:
            return
        if error is None:
            self._counts.add(self._method, "OK")
            trailers = headers.OK
        else:
            trailers = headers.pack_trailers(status_of(self._method, error, self._counts))
        self.end(trailers if self._has_sent_headers else headers.RESPONSE + trailers)


@frozen
class Method:
    """A gRPC method that takes a single request, with its request type and its handler."""

    name: str
    request: type[Message]
    serve: Callable[[Any, Request], Awaitable[Message | None]]
    """Returns the only response to a request, or sends a stream of them. Any exception becomes the call's status."""


class Request(InboundCall):
    """An inbound call with a single request. Its handler task is cancelled when the caller cancels."""

    def __init__(
        self, connection: InboundConnection, number: int, method: Method, counts: CallCounts, spawn: Spawn
    ) -> None:
        super().__init__(connection, number, method.name, counts)
        self._spawn = spawn
        self._served_method = method
        self._handler_task: asyncio.Task[None] | None = None
        self._response_written: asyncio.Event | None = None

    def on_message(self, message: bytes) -> None:
        if self._handler_task is None:
            self.cancel_arrival_timeout()
            self._handler_task = self._spawn(self._serve(message))

    def on_end(self, trailers: Headers) -> None:
        if self._handler_task is None:
            self.finish(InvalidArgument("the call ended without a request"))

    def on_unreadable_data(self, error: RaftmqError) -> None:
        if self._handler_task is None:
            self.finish(error)
        else:  # its first request may have had effects: the status must not claim otherwise
            self.cancel()
            self._handler_task.cancel()

    def on_failure(self, reason: str) -> None:
        self.cancel_arrival_timeout()
        if self._handler_task is not None:
            self._handler_task.cancel()

    def on_last_sent(self) -> None:
        self.on_send_queue_drained()

    def on_send_queue_drained(self) -> None:
        if self._response_written is not None:
            self._response_written.set()

    async def send_response_and_drain(self, message: bytes) -> None:
        """Send a response and wait until it has been written."""
        self.answer(message)
        if not self.has_room:
            await self._wait_until_written()

    async def _wait_until_written(self) -> None:
        self._response_written = asyncio.Event()
        await self._response_written.wait()

    async def _serve(self, message: bytes) -> None:
        try:
            try:
                request = self._served_method.request.FromString(message)
            except DecodeError:
                raise InvalidArgument("the request cannot be parsed") from None
            del message
            response = await self._served_method.serve(request, self)
            answer = None if response is None else response.SerializeToString()
        except asyncio.CancelledError:
            self.cancel()
            raise
        except Exception as error:  # noqa: BLE001  the edge of the process
            self.finish(error)
        else:
            if answer is None:
                self.finish()
            elif self.is_open:
                self._counts.add(self._method, "OK")
                self.send_unary(headers.RESPONSE, answer, headers.OK)
                if self.is_open:  # The response's memory is reserved for as long as this task lasts.
                    del response, answer
                    await self._wait_until_written()
