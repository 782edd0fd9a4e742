"""The HTTP server for SQS: aiohttp's low-level server, with limits on time and memory.

A connection carries one request at a time, so the connection limit also limits the long polls.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from aiohttp import web
from aiohttp.http import HttpProcessingError

from raftmq.common.auth.principals import ANONYMOUS
from raftmq.node.client_context import client_name_for_host
from raftmq.node.scheduling.client_timeout import ClientTimeout
from raftmq.node.scheduling.memory_budget import COPIES, Purpose, Reservation
from raftmq.node.scheduling.scheduler import Flow
from raftmq.node.scheduling.transfers import Transfer
from raftmq.protocols.connection_stats import TransportActivity
from raftmq.protocols.listener import ConnectionRegistry, peer_of
from raftmq.protocols.sqs.errors import SqsError
from raftmq.protocols.sqs.shared_state import SqsContext

IDLE_S = 120.0
"""The keep-alive timeout, which also applies to the headers of a request."""
BODY_S = 30.0
"""The time that a client has to send a request body, or to read a large response."""
HEADER_BYTES_MAX = 8 * 1024
HEADERS_MAX = 64
BODY_BYTES_MAX = 5 * 1024 * 1024
"""A message of 1 MiB takes up to three times that in JSON, and four times in a form."""
SMALL_BYTES = 64 * 1024
"""Requests and responses up to this size are not charged to the memory budget."""

_silent_log = logging.Logger("sqs", logging.CRITICAL + 1)
"""A logger that discards everything. aiohttp logs each malformed request, and any client could send millions."""

Handler = Callable[[web.BaseRequest, "SqsConnection"], Coroutine[Any, Any, web.Response]]


class SqsConnection(web.RequestHandler):
    """One HTTP connection, which accounts for the memory of its large requests and responses."""

    def __init__(self, http: HttpServer) -> None:
        super().__init__(
            http.server,
            loop=asyncio.get_running_loop(),
            keepalive_timeout=IDLE_S,
            logger=_silent_log,
            access_log=_silent_log,
            max_line_size=HEADER_BYTES_MAX,
            max_field_size=HEADER_BYTES_MAX,
            max_headers=HEADERS_MAX,
            read_bufsize=SMALL_BYTES,
            auto_decompress=False,
        )
        self._registry = http.connections
        self._context = http.context
        self.host = ""
        """The client's address."""
        self.certified = ANONYMOUS
        """The principal of the client's certificate."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        peer = peer_of(transport)
        self.host, self.certified = peer.host, peer.caller
        self.activity = TransportActivity("sqs", transport, lambda _reason: self.abort())
        self.flow = Flow(
            self._context.node.scheduler, peer.caller.name or client_name_for_host(peer.host), self.activity.label
        )
        self._request_memory = Reservation(self._context.node.budget, Purpose.PUBLISHES, self.flow)
        if self._registry.admit(self, peer.host):
            self._registry.mark_idle(self)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._registry.discard(self)
        super().connection_lost(exc)

    def abort(self) -> None:
        """Close the connection without waiting for a client that is not reading."""
        if self.transport is not None:
            self.transport.abort()

    # -- memory ------------------------------------------------------------------------------------------------------

    def release_memory(self) -> None:
        self._request_memory.release()

    async def read(self, request: web.BaseRequest) -> bytes:
        """Read the request body, or raise SqsError or RaftmqError.

        A large body stays in the socket until there is memory for it. That is reserved only once its first part has
        arrived, so merely announcing one costs other clients nothing.
        """
        content = request.content
        if (request.content_length or 0) > BODY_BYTES_MAX:
            raise _too_large_error()
        try:
            if content.is_eof() and content.total_bytes <= SMALL_BYTES:
                return content.read_nowait()
            is_waiting = request.headers.get("Expect", "").lower() == "100-continue"
            if is_waiting and self.transport is not None and not self.transport.is_closing():
                self.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            return await self._read_body_within_budget(request)
        except TimeoutError:
            raise SqsError("RequestTimeout", f"The request body was not received within {BODY_S:.0f} s.", 408) from None
        except HttpProcessingError, web.RequestPayloadError:
            raise SqsError(
                "MalformedInput", "The request body does not match the length or encoding in its headers."
            ) from None

    async def _read_body_within_budget(self, request: web.BaseRequest) -> bytes:
        data = bytearray()
        await self._read_into(data, request, SMALL_BYTES)
        if len(data) > SMALL_BYTES:
            await self._request_memory.acquire(COPIES * (request.content_length or BODY_BYTES_MAX))
            self._request_memory.transfer = Transfer(self.activity.received_bytes, self.abort)
            await self._read_into(data, request, BODY_BYTES_MAX)
            self._request_memory.transfer = None
            if len(data) > BODY_BYTES_MAX:
                raise _too_large_error()
            self._request_memory.resize(COPIES * len(data))
        return bytes(data)

    async def _read_into(self, data: bytearray, request: web.BaseRequest, size: int) -> None:
        """Append to `data` until the body has ended, or it has more than `size` bytes."""
        async with ClientTimeout(BODY_S, self.flow):
            while len(data) <= size and (chunk := await request.content.readany()):
                data += chunk

    async def write(self, request: web.BaseRequest, response: web.Response) -> None:
        """Send a large response. It is charged to the memory budget until the client has read it, within `BODY_S`."""
        size = response.content_length or 0
        try:
            with Reservation(self._context.node.budget, Purpose.RESPONSES, self.flow) as memory:
                memory.resize(size)
                memory.transfer = Transfer(self.activity.sent_bytes, self.abort)
                async with ClientTimeout(BODY_S, self.flow):
                    await response.prepare(request)
                    await response.write_eof()
        except TimeoutError, ConnectionError:
            self.abort()


def _too_large_error() -> SqsError:
    return SqsError("InvalidParameterValue", f"A request must be shorter than {BODY_BYTES_MAX} bytes.", 413)


class HttpServer:
    """Passes each request to `handle`, which must not raise, and which is cancelled when its client disconnects."""

    def __init__(self, context: SqsContext, handle: Handler, connections: ConnectionRegistry[SqsConnection]) -> None:
        self.context = context
        self.connections = connections
        self.server = web.Server(self._serve_request, handler_cancellation=True)
        self._request_handler = handle
        self._busy_connections: set[SqsConnection] = set()
        self._changed = asyncio.Event()

    def accept(self) -> SqsConnection:
        return SqsConnection(self)

    def mark_busy(self, connection: SqsConnection) -> None:
        """Record that a connection has sent an authenticated request, so that it is not evicted when the listener
        reaches its connection limit.
        """
        self.connections.mark_busy(connection)
        self._busy_connections.add(connection)

    async def _serve_request(self, request: web.BaseRequest) -> web.StreamResponse:
        connection = request.protocol
        assert isinstance(connection, SqsConnection)
        try:
            response = await connection.flow.run(self._request_handler(request, connection))
            if self.context.is_closing or not request.content.is_eof():
                response.force_close()
            if (response.content_length or 0) > SMALL_BYTES:
                await connection.write(request, response)
            return response
        finally:
            connection.release_memory()
            if connection in self._busy_connections:
                self._busy_connections.remove(connection)
                self._changed.set()
                self.connections.mark_idle(connection)

    async def close(self, grace_s: float) -> None:
        """Finish the requests in flight within `grace_s`, and close all connections."""
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                while self._busy_connections:
                    self._changed.clear()
                    await self._changed.wait()
        for connection in self.connections:
            if connection in self._busy_connections:
                connection.abort()
            else:
                connection.force_close()
        await asyncio.sleep(0)
