"""A port whose server is made when somebody first connects: a node pays nothing for a door that nobody knocks at.

The port is taken at once, so that a node which cannot have it does not start. Until the server is there, connections
wait in the kernel's queue, and none is lost.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Generic, Protocol, TypeVar

import structlog

from raftmq.common.tls.node import Security
from raftmq.node.net.listener import Door, MakeContext
from raftmq.node.net.tcp import PortListener, listening_sockets, readable
from raftmq.node.net.tls_sniffing import PlainTextClients

AGAIN_S = 1.0
"""After a server could not be made, the next visitor waits so long."""

_log = structlog.get_logger(__name__)


class Server(Protocol):
    async def take(self, sockets: list[socket.socket]) -> None:
        """Serve the connections of sockets that listen already, by copies of them."""

    async def renew(self) -> None:
        """Use a new TLS context for new connections."""

    async def close(self) -> None: ...


class Accepting(PortListener):
    """A `Server` whose connections are its site's to close."""

    async def close(self) -> None:
        self.stop()


class Site(Protocol):
    """What is behind a door."""

    def server(self, tls: MakeContext | None) -> Server:
        """`tls`: makes its TLS contexts; None: it speaks plain text."""


SiteT = TypeVar("SiteT", bound=Site)


class LazyDoor(Generic[SiteT]):
    """A `Door` whose site is loaded once, for its first visitor. What takes long, `load` has to do on a thread."""

    def __init__(
        self,
        load: Callable[[], Awaitable[SiteT]],
        security: Security,
        connections_max: int,
        plain_text: PlainTextClients | None = None,
        *,
        for_strangers: bool = False,
    ) -> None:
        self._load = load
        self._site: SiteT | None = None
        self._loading = asyncio.Lock()
        self._door = Door(
            lambda tls: OnFirstVisit(partial(self._server, tls)), security, connections_max, plain_text,
            for_strangers=for_strangers,
        )  # fmt: skip

    async def open(self, host: str, port: int) -> int:
        """Listen, and return the port. Raises OSError."""
        return await self._door.open(host, port)

    async def renew(self) -> None:
        """Take new certificates into use, for new connections."""
        await self._door.renew()

    async def close(self) -> SiteT | None:
        """Stop listening, and close the servers. Returns the site, for its owner to close; None: nobody has come."""
        self._door.shut()
        for server in self._door.servers:
            await server.close()
        return self._site

    async def _server(self, tls: MakeContext | None) -> Server:
        async with self._loading:  # a port that accepts TLS and plain text has two servers
            if self._site is None:
                self._site = await self._load()
        return self._site.server(tls)


class OnFirstVisit:
    """One listener. `make`: its server."""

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
            await readable(*self._sockets)
            try:
                await self._serve()
            except Exception as error:  # noqa: BLE001  one port that fails must cost neither the others nor the node
                _log.error("a port cannot be served", port=self._sockets[0].getsockname()[1], exc_info=error)
                self._turn_away()
                await asyncio.sleep(AGAIN_S)
            else:
                return self._let_go()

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
