"""A listener whose server is created when the first client connects, so that an unused port costs a node nothing.

The port is bound at once, so a node that cannot bind it does not start. Until the server exists, connections wait in
the kernel's backlog, and none is lost.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Protocol

import structlog

from raftmq.node.net.tcp import listening_sockets, wait_readable

AGAIN_S = 1.0
"""The pause before another attempt, after a server could not be created."""

_log = structlog.get_logger(__name__)


class Server(Protocol):
    """A server that takes over the sockets of a `LazyListener`."""

    async def adopt_sockets(self, sockets: list[socket.socket]) -> None:
        """Accept connections on duplicates of sockets that are already listening."""

    async def renew(self) -> None:
        """Use a new TLS context for new connections."""

    async def close(self) -> None: ...


class LazyListener:
    """Holds the listening sockets until a client connects, and then hands them to the server that `make` returns."""

    def __init__(self, make: Callable[[], Awaitable[Server]]) -> None:
        self._make_server = make
        self._sockets: list[socket.socket] = []
        self._first_client_task: asyncio.Task[None] | None = None
        self._server: Server | None = None

    async def start(self, host: str, port: int) -> int:
        """Start listening, and return the port. Raises OSError if the address is in use or does not belong to this
        machine."""
        self._sockets = await listening_sockets(host, port)
        self._first_client_task = asyncio.create_task(self._wait(), name="first connection")
        taken: int = self._sockets[0].getsockname()[1]
        return taken

    async def renew(self) -> None:
        """Use a new TLS context for new connections. A server that is created later also gets the newest context."""
        if self._server is not None:
            await self._server.renew()

    async def close(self) -> None:
        """Stop listening, and close the server. Idempotent."""
        if self._first_client_task is not None:
            self._first_client_task.cancel()
            await asyncio.wait((self._first_client_task,))
        self._close_sockets()
        if self._server is not None:
            await self._server.close()

    async def _wait(self) -> None:
        while True:
            await wait_readable(*self._sockets)
            try:
                await self._start_server()
            except Exception as error:  # noqa: BLE001  one port that fails must cost neither the others nor the node
                _log.error("a port cannot be served", port=self._sockets[0].getsockname()[1], exc_info=error)
                self._reject_backlog()
                await asyncio.sleep(AGAIN_S)
            else:
                return self._close_sockets()

    async def _start_server(self) -> None:
        server = self._server = await self._make_server()
        try:
            await server.adopt_sockets(self._sockets)
        except BaseException:
            self._server = None
            await server.close()
            raise

    def _reject_backlog(self) -> None:
        for listener in self._sockets:
            with suppress(OSError):  # the client has gone
                while True:
                    listener.accept()[0].close()

    def _close_sockets(self) -> None:
        while self._sockets:
            self._sockets.pop().close()
