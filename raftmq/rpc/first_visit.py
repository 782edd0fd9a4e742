"""A port whose server is made when somebody first connects: a node pays nothing for a door that nobody knocks at.

The port is taken at once, so that a node which cannot have it does not start. Until the server is there, connections
wait in the kernel's queue, and none is lost.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Protocol

import structlog

from raftmq.rpc.stream_listener import listening_sockets

AGAIN_S = 1.0
"""After a server could not be made, the next visitor waits so long."""

_log = structlog.get_logger(__name__)


class Server(Protocol):
    async def take(self, sockets: list[socket.socket]) -> None:
        """Serve the connections of sockets that listen already, by copies of them."""

    async def renew(self) -> None:
        """Use a new TLS context for new connections."""

    async def close(self) -> None: ...


class OnFirstVisit:
    """`make`: the server; what takes long it has to do on a thread."""

    def __init__(self, make: Callable[[], Awaitable[Server]]) -> None:
        self._make = make
        self._sockets: list[socket.socket] = []
        self._waiting: asyncio.Task[None] | None = None
        self._server: Server | None = None

    async def start(self, host: str, port: int) -> int:
        """Listen, and return the port. Raises OSError if the address is taken, or is no address of this machine."""
        self._sockets = await listening_sockets(host, port)
        self._waiting = asyncio.create_task(self._wait(), name="first visit")
        taken: int = self._sockets[0].getsockname()[1]
        return taken

    async def renew(self) -> None:
        """Use a new TLS context for new connections. A server that is yet to be made will have the newest."""
        if self._server is not None:
            await self._server.renew()

    async def close(self) -> None:
        """Stop listening, and close the server. Idempotent."""
        if self._waiting is not None:
            self._waiting.cancel()
            await asyncio.wait((self._waiting,))
        self._let_go()
        if self._server is not None:
            await self._server.close()

    async def _wait(self) -> None:
        while True:
            await self._knock()
            try:
                await self._serve()
            except Exception as error:  # noqa: BLE001  one port that fails must cost neither the others nor the node
                _log.error("a port cannot be served", port=self._sockets[0].getsockname()[1], exc_info=error)
                self._turn_away()
                await asyncio.sleep(AGAIN_S)
            else:
                return self._let_go()

    async def _knock(self) -> None:
        """Return when a connection waits."""
        loop, knocked = asyncio.get_running_loop(), asyncio.Event()
        for listener in self._sockets:
            loop.add_reader(listener.fileno(), knocked.set)
        try:
            await knocked.wait()
        finally:
            for listener in self._sockets:
                loop.remove_reader(listener.fileno())

    async def _serve(self) -> None:
        server = self._server = await self._make()
        try:
            await server.take(self._sockets)
        except BaseException:
            self._server = None
            await server.close()
            raise

    def _turn_away(self) -> None:
        for listener in self._sockets:
            with suppress(OSError):  # nobody waits any more
                while True:
                    listener.accept()[0].close()

    def _let_go(self) -> None:
        while self._sockets:
            self._sockets.pop().close()
