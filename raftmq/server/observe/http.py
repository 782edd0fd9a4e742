"""The node's HTTP server: aiohttp, with limits against slow, idle or too many clients."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from typing import TypeAlias

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler

from raftmq.errors import MessageTooLarge
from raftmq.node.net.listener_profile import DEFAULT_PROFILE, ListenerProfile
from raftmq.node.net.tcp import PortListener
from raftmq.server.observe.http_listener import CONNECTIONS_MAX

_log = structlog.get_logger(__name__)
_nobody = logging.Logger("http", logging.CRITICAL + 1)
"""This logger discards everything. aiohttp would log an error for each malformed request, and anyone who reaches the
port can send millions."""

REQUEST_BYTES_MAX = 8 * 1024
"""The size limit of the request line, and of each header."""
BODY_BYTES_MAX = 4 * 1024 * 1024
"""This is enough for a record that a user types or pastes. Programs with larger requests use gRPC."""
REQUEST_TIMEOUT_S = 5.0
"""The time in which a client must send the request line and all headers."""
RESPONSE_TIMEOUT_S = 60.0
IDLE_S = 75.0
REQUESTS_MAX = 64
"""The maximum number of requests in flight."""

Connection: TypeAlias = web.RequestHandler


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


async def _name_server(_request: web.Request, response: web.StreamResponse) -> None:
    """Replace aiohttp's Server header, which would disclose its version and Python's."""
    response.headers["Server"] = "raftmq"


class HttpServer:
    """Serves `application`. `tls` creates the TLS context for new connections; without it, they are unencrypted."""

    def __init__(
        self,
        application: web.Application,
        tls: Callable[[], ssl.SSLContext] | None = None,
        profile: ListenerProfile = DEFAULT_PROFILE,
    ) -> None:
        application.middlewares.append(self._limited)
        application.on_response_prepare.append(_name_server)
        self._runner = web.AppRunner(
            application,
            handle_signals=False,
            access_log=None,
            logger=_nobody,
            keepalive_timeout=IDLE_S,
            shutdown_timeout=0.1,
            max_line_size=REQUEST_BYTES_MAX,
            max_field_size=REQUEST_BYTES_MAX,
        )
        self._listener = PortListener(self._accept, tls, REQUEST_TIMEOUT_S, profile)
        self._silent: dict[Connection, None] = {}
        """The idle connections, with the one that has been idle longest first."""
        self._new: set[Connection] = set()
        """The connections that have not sent their first request yet."""
        self._answering = 0

    async def start(self, host: str, port: int) -> int:
        """Listen, and return the port. Raises OSError if the address is in use or does not belong to this machine."""
        await self._runner.setup()
        return await self._listener.start(host, port)

    async def take(self, sockets: list[socket.socket]) -> None:
        """Serve sockets that are already listening, as an alternative to ``start``. Raises OSError."""
        await self._runner.setup()
        await self._listener.take(sockets)

    async def renew(self) -> None:
        """Use a new TLS context for new connections, without pausing the listener or closing open connections."""
        await self._listener.renew()

    async def close(self) -> None:
        """Stop listening, and abort open connections. This is idempotent."""
        servers = self._listener.stop()
        for connection in list(self._silent):
            connection.force_close()
        await self._runner.cleanup()
        for server in servers:
            await server.wait_closed()

    def _accept(self) -> asyncio.BaseProtocol:
        assert self._runner.server is not None, "it is set up before it listens"
        connection = self._runner.server()
        for ended in [silent for silent in self._silent if silent.transport is None and silent not in self._new]:
            del self._silent[ended]
        if len(self._silent) + self._answering >= CONNECTIONS_MAX and self._silent:
            # A new client is about to send a request. The connection that has been idle longest is least likely to.
            self._end(next(iter(self._silent)))
        self._silent[connection] = None
        self._new.add(connection)
        asyncio.get_running_loop().call_later(REQUEST_TIMEOUT_S, self._expect_request, connection)
        return connection

    def _expect_request(self, connection: Connection) -> None:
        """Close a connection that has not sent its first request in time."""
        if connection in self._new:
            self._end(connection)

    def _end(self, connection: Connection) -> None:
        self._silent.pop(connection, None)
        self._new.discard(connection)
        connection.force_close()

    @web.middleware
    async def _limited(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        connection = request.protocol
        self._silent.pop(connection, None)
        self._new.discard(connection)
        self._answering += 1
        try:
            if self._answering > REQUESTS_MAX:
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
            self._answering -= 1
            self._silent[connection] = None
