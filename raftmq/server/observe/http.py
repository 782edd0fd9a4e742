"""The node's HTTP server: aiohttp, with limits against slow, idle or too many clients."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Self

import structlog
from aiohttp import StreamReader, web
from aiohttp.http_exceptions import HttpProcessingError, LineTooLong
from aiohttp.typedefs import Handler

from raftmq.common.auth.sessions import TOKEN_BYTES_MAX
from raftmq.errors import MessageTooLarge
from raftmq.node.scheduling.memory_budget import MemoryBudget, Purpose, Reservation
from raftmq.protocols.listener import ConnectionRegistry, peer_of
from raftmq.server.observe.health import HealthReport

_log = structlog.get_logger(__name__)
_silent_log = logging.Logger("http", logging.CRITICAL + 1)
"""This logger discards everything. aiohttp would log an error for each malformed request, and anyone who reaches the
port can send millions."""

REQUEST_BYTES_MAX = 8 * 1024
"""The size limit of the request line."""
HEADER_BYTES_MAX = 2 * TOKEN_BYTES_MAX
"""The size limit of each header. Browsers also send the cookies of other applications on the same host."""
HEAD_BYTES_MAX = 1024 * 1024
"""A connection is closed after this many bytes of unfinished headers. aiohttp limits only their size and number."""
BODY_BYTES_MAX = 4 * 1024 * 1024
"""This is enough for a record that a user types or pastes. Programs with larger requests use gRPC."""
REQUEST_TIMEOUT_S = 5.0
"""The time in which a client must send the request line and all headers."""
RESPONSE_TIMEOUT_S = 60.0
IDLE_S = 75.0
REQUESTS_MAX = 64
"""The maximum number of requests in flight."""


async def read_body(request: web.Request, most: int, take: Callable[[int], None] = lambda size: None) -> bytes:
    """Read and return the body of a request. Raises MessageTooLarge if it exceeds `most` bytes.

    `take` is called with the size of each chunk that arrives.
    """
    data = bytearray()
    if (request.content_length or 0) <= most:
        async for chunk in request.content.iter_any():
            take(len(chunk))
            data += chunk
            if len(data) > most:
                break
        else:
            return bytes(data)
    raise MessageTooLarge(f"the request's body has more than {most} bytes")


@asynccontextmanager
async def reserved_body(request: web.Request, budget: MemoryBudget) -> AsyncIterator[bytes]:
    """Read the body of a request, and count it against the node's memory until the block ends. Raises RaftmqError."""
    budget.check(request.content_length or 0)
    with Reservation(budget, Purpose.REQUESTS) as memory:

        def take(size: int) -> None:
            budget.check(size)
            memory.resize(memory.size + size)

        yield await read_body(request, BODY_BYTES_MAX, take)


async def _replace_server_header(_request: web.Request, response: web.StreamResponse) -> None:
    """Replace aiohttp's Server header, which would disclose its version and Python's."""
    response.headers["Server"] = "raftmq"


_HEALTH_CHECKS = frozenset({"/healthz", "/readyz"})
"""These take no time, and must not fail because the console or the management API is busy."""
_LIVENESS_PROBE = re.compile(rb"GET /healthz HTTP/1\.1\r\n(?:[\w-]+:[\t -~]*\r\n)+\r\n")
_LIVE = (
    b"HTTP/1.1 200 OK\r\nServer: raftmq\r\nCache-Control: no-store\r\nContent-Type: text/plain; charset=utf-8\r\n"
    b"Content-Length: %d\r\nConnection: close\r\n\r\n%s"
)


def _is_liveness_probe(data: bytes) -> bool:
    """Return whether `data` is a whole request for /healthz, and the last of its connection."""
    return (
        len(data) <= REQUEST_BYTES_MAX
        and _LIVENESS_PROBE.fullmatch(data) is not None
        and b"\r\nconnection: close\r\n" in data.lower()
    )


class HttpConnection(web.RequestHandler):
    """One HTTP connection. It is closed if its first request does not arrive in time.

    A healthy node answers a liveness probe as soon as it arrives. aiohttp would need four more passes of the event
    loop, and those are long on a saturated node.
    """

    def __init__(
        self, server: web.Server, registry: ConnectionRegistry[HttpConnection], liveness: Callable[[], HealthReport]
    ) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            keepalive_timeout=IDLE_S,
            logger=_silent_log,
            access_log=_silent_log,
            max_line_size=REQUEST_BYTES_MAX,
            max_field_size=HEADER_BYTES_MAX,
        )
        self._registry = registry
        self._get_liveness_report = liveness
        self._first_request_timer: asyncio.TimerHandle | None = None
        self._body: StreamReader | None = None
        self._head_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self._registry.admit(self, peer_of(transport).host):
            self._registry.mark_idle(self)
            self._first_request_timer = asyncio.get_running_loop().call_later(REQUEST_TIMEOUT_S, self.abort)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._cancel_request_timeout()
        self._registry.discard(self)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        is_first = self._body is None and not self._head_bytes
        if is_first and _is_liveness_probe(data) and (report := self._get_liveness_report()).is_healthy:
            self._answer_liveness_probe(str(report).encode())
            return
        if self._body is None or self._body.is_eof():
            self._head_bytes += len(data)
        if self._head_bytes > HEAD_BYTES_MAX:
            self.abort()
        else:
            super().data_received(data)

    def _answer_liveness_probe(self, text: bytes) -> None:
        if (transport := self.transport) is not None:
            transport.write(_LIVE % (len(text), text))
            if transport.can_write_eof():
                transport.write_eof()  # closing takes two more passes
            transport.close()

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        """Replace the text of aiohttp's parse errors, which quotes the request and so may show a cookie or token."""
        if isinstance(exc, LineTooLong):
            message = (
                f"the URL has more than {REQUEST_BYTES_MAX} bytes, or a header more than {HEADER_BYTES_MAX}. A token "
                f"may have {TOKEN_BYTES_MAX} bytes. In a browser, delete the cookies of this host\n"
            )
        elif isinstance(exc, HttpProcessingError):
            message = "the request is not valid HTTP/1.1\n"
        return super().handle_error(request, status, exc, message)

    def begin(self, request: web.Request) -> None:
        """Note that the headers of a request have arrived."""
        self._cancel_request_timeout()
        self._body = request.content
        self._head_bytes = 0

    def _cancel_request_timeout(self) -> None:
        if self._first_request_timer is not None:
            self._first_request_timer.cancel()

    def abort(self) -> None:
        self.force_close()


class HttpServer:
    """Serves an aiohttp application on the connections that a listener accepts. Make one with ``create``."""

    def __init__(self, application: web.Application, connections: ConnectionRegistry[HttpConnection]) -> None:
        application.middlewares.append(self._handle_within_limits)
        application.on_response_prepare.append(_replace_server_header)
        self._runner = web.AppRunner(application, handle_signals=False, shutdown_timeout=0.1)
        self._connections = connections
        self._requests_in_flight = 0

    @classmethod
    async def create(cls, application: web.Application, connections: ConnectionRegistry[HttpConnection]) -> Self:
        server = cls(application, connections)
        await server._runner.setup()
        return server

    def accept(self, liveness: Callable[[], HealthReport]) -> HttpConnection:
        assert self._runner.server is not None, "``create`` has set it up"
        return HttpConnection(self._runner.server, self._connections, liveness)

    async def close(self) -> None:
        """Close all connections. This is idempotent."""
        for connection in self._connections:
            connection.abort()
        await self._runner.cleanup()

    @web.middleware
    async def _handle_within_limits(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        connection = request.protocol
        assert isinstance(connection, HttpConnection)
        connection.begin(request)
        self._connections.mark_busy(connection)
        self._requests_in_flight += 1
        try:
            if self._requests_in_flight > REQUESTS_MAX and request.path not in _HEALTH_CHECKS:
                return web.Response(status=503, text="this node is handling too many requests: try again\n")
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                return await handler(request)
        except web.HTTPException:
            raise
        except TimeoutError:
            return web.Response(status=504, text="the request timed out\n")
        except Exception as error:  # noqa: BLE001  a failing page must not affect other pages or the node
            _log.error("a page failed with a bug", path=request.path, exc_info=error)
            return web.Response(status=500, text="the request failed; see the node's log for the cause\n")
        finally:
            self._requests_in_flight -= 1
            self._connections.mark_idle(connection)
