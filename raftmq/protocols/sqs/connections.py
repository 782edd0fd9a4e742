"""The HTTP server of the port: aiohttp's low-level one, behind limits on connections, time and memory.

A connection has one request at a time, so the limit on connections is that on long polls, too.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from aiohttp import web
from aiohttp.http import HttpProcessingError

from raftmq.common.auth.callers import ANONYMOUS, by_certificate
from raftmq.errors import Overloaded
from raftmq.node.broker.security.identity import address_of
from raftmq.node.net.tls_sniffing import origin
from raftmq.protocols.sqs.context import Parts
from raftmq.protocols.sqs.errors import Refusal

HANDSHAKE_S = 10.0
IDLE_S = 120.0
"""Also for the head of a request."""
BODY_S = 30.0
"""To send a request's body, and to take a large answer."""
HEADER_BYTES_MAX = 8 * 1024
HEADERS_MAX = 64
BODY_BYTES_MAX = 5 * 1024 * 1024
"""A message of 1 MiB takes up to three times that in JSON, and four times in a form."""
SMALL_BYTES = 64 * 1024
"""So much of a request, and of an answer, each connection may hold without asking."""

_nobody = logging.Logger("sqs", logging.CRITICAL + 1)
"""aiohttp would log an error for each request that cannot be read, and whoever reaches the port may send millions."""

Handler = Callable[[web.BaseRequest, "Connection"], Awaitable[web.Response]]


class Connection(web.RequestHandler):
    def __init__(self, connections: Connections) -> None:
        super().__init__(
            connections.server, loop=asyncio.get_running_loop(), keepalive_timeout=IDLE_S, logger=_nobody,
            access_log=_nobody, max_line_size=HEADER_BYTES_MAX, max_field_size=HEADER_BYTES_MAX,
            max_headers=HEADERS_MAX, read_bufsize=SMALL_BYTES, auto_decompress=False,
        )  # fmt: skip
        self._connections = connections
        self._parts = connections.parts
        self._held = 0
        self.host = ""
        """The client's address."""
        self.certified = ANONYMOUS
        """Who is there by the client's certificate."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        host, port, *_ = transport.get_extra_info("peername") or ("?", 0)
        self.host = address_of(origin(f"ipv4:{host}:{port}"))
        self.certified = by_certificate(transport.get_extra_info("peercert"))
        self._connections.came(self)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._connections.went(self)
        super().connection_lost(exc)

    def abort(self) -> None:
        """End it, without waiting for a client that does not read."""
        if self.transport is not None:
            self.transport.abort()

    # -- room --------------------------------------------------------------------------------------------------------

    def _hold(self, size: int) -> None:
        """Count so many bytes more as under way, until ``let_go``."""
        self._held += size
        self._parts.bytes_under_way += size
        self._parts.calls.budget.take(size)

    def let_go(self) -> None:
        if size := self._held:
            self._held = 0
            self._parts.bytes_under_way -= size
            self._parts.calls.budget.give(size)

    async def read(self, request: web.BaseRequest) -> bytes:
        """The body. It takes room as it arrives: to announce one costs others nothing. Raises Refusal, RaftmqError."""
        content = request.content
        if (request.content_length or 0) > BODY_BYTES_MAX:
            raise _too_large()
        try:
            if content.is_eof() and content.total_bytes <= SMALL_BYTES:
                return content.read_nowait()
            if request.headers.get("Expect", "").lower() == "100-continue" and self.transport is not None:
                self.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            return await self._read_slowly(request)
        except TimeoutError:
            raise Refusal("RequestTimeout", f"The request's body has not come within {BODY_S:.0f} s.", 408) from None
        except (HttpProcessingError, web.RequestPayloadError):
            raise Refusal("MalformedInput", "The request's body is not what its headers say.") from None

    async def _read_slowly(self, request: web.BaseRequest) -> bytes:
        data = bytearray()
        async with asyncio.timeout(BODY_S):
            async for chunk in request.content.iter_any():
                data += chunk
                if len(data) > BODY_BYTES_MAX:
                    raise _too_large()
                if len(data) > SMALL_BYTES:
                    self.expect_room(len(chunk))
                    self._hold(len(data) - self._held)
        return bytes(data)

    def expect_room(self, size: int) -> None:
        """Raises RaftmqError. One request always fits, if no other takes room."""
        parts = self._parts
        if parts.bytes_under_way > self._held:
            if parts.bytes_under_way + size > parts.config.limits.produce_memory_bytes:
                raise Overloaded("this node holds as many large requests and answers as it may")
            parts.calls.budget.check(size)

    async def write(self, request: web.BaseRequest, response: web.Response) -> None:
        """Send a large answer: it takes room until the client has it, and the client has a time for that."""
        self._hold(response.content_length or 0)
        try:
            async with asyncio.timeout(BODY_S):
                await response.prepare(request)
                await response.write_eof()
        except (TimeoutError, ConnectionError):
            self.abort()


def _too_large() -> Refusal:
    return Refusal("InvalidParameterValue", f"A request must be shorter than {BODY_BYTES_MAX} bytes.", 413)


class Connections:
    """Those of one node. `answer`: raises nothing. It is cancelled when its client goes away."""

    def __init__(self, parts: Parts, answer: Handler, most: int) -> None:
        self.parts = parts
        self.server = web.Server(self._serve, handler_cancellation=True)
        self._answer = answer
        self._most = most
        self._silent: dict[Connection, None] = {}
        """Without a request that is being answered, those that have been so for longest first."""
        self._busy: set[Connection] = set()
        self._changed = asyncio.Event()

    def came(self, connection: Connection) -> None:
        """Beyond the limit the connection ends that has been silent for longest: if all others are busy, the new."""
        self.parts.connections += 1
        self._silent[connection] = None
        if len(self._silent) + len(self._busy) > self._most:
            oldest = next(iter(self._silent))
            del self._silent[oldest]
            oldest.abort()

    def went(self, connection: Connection) -> None:
        self.parts.connections -= 1
        self._silent.pop(connection, None)

    def is_busy(self, connection: Connection) -> None:
        """Its request has come, from somebody who is let in. Until then it gives way to new connections."""
        self._silent.pop(connection, None)
        self._busy.add(connection)

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        connection = request.protocol
        assert isinstance(connection, Connection)
        try:
            await self.parts.turnstile.turn()
            response = await self._answer(request, connection)
            if self.parts.is_closing or not request.content.is_eof():
                response.force_close()
            if (response.content_length or 0) > SMALL_BYTES:
                await connection.write(request, response)
            return response
        finally:
            connection.let_go()
            if connection in self._busy:
                self._busy.remove(connection)
                self._changed.set()
                if connection.transport is not None:
                    self._silent[connection] = None

    async def close(self, grace_s: float) -> None:
        """Answer the requests under way, for so long at most, and end all connections."""
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                while self._busy:
                    self._changed.clear()
                    await self._changed.wait()
        for connection in list(self._busy):
            connection.abort()
        for connection in list(self._silent):
            connection.force_close()
        await asyncio.sleep(0)
