"""A port for clients that asyncio serves, not gRPC: TLS, plain text, or both while the cluster moves between them.

Every such port is made here, and asks for the certificate that the client port asks for. Where clients sign in instead,
whoever they are, ``raftmq.node.broker.security.admission`` has the rule for their calls.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from functools import partial
from typing import Generic, Protocol, TypeVar

from raftmq.common.tls.node import NodeTls, Security
from raftmq.node.net.tls_sniffing import PlainTextClients, SharedPort

_LOOPBACK = "127.0.0.1"
MakeContext = Callable[[], ssl.SSLContext]


class Served(Protocol):
    """What serves the connections of a port."""

    async def start(self, host: str, port: int) -> int:
        """Listen, and return the port. Raises OSError."""

    async def renew(self) -> None:
        """Use a new TLS context for new connections."""


ServedT = TypeVar("ServedT", bound=Served)


class Door(Generic[ServedT]):
    def __init__(
        self,
        serve: Callable[[MakeContext | None], ServedT],
        security: Security,
        connections_max: int,
        plain_text: PlainTextClients | None = None,
        *,
        for_strangers: bool = False,
    ) -> None:
        """`serve`: makes a server from what makes its TLS contexts; None: it speaks plain text. `plain_text`: notes who
        comes without TLS. `for_strangers`: see ``NodeTls.context``."""
        tls = partial(security.context, for_strangers=for_strangers) if isinstance(security, NodeTls) else None
        self.servers = [serve(context) for context in ((tls, None) if security.accepts_both else (tls,))]
        self._connections_max = connections_max
        self._plain_text = plain_text
        self._shared: SharedPort | None = None

    async def open(self, host: str, port: int) -> int:
        """Listen, and return the port. Raises OSError."""
        if len(self.servers) == 1:
            return await self.servers[0].start(host, port)
        secured, plain = [await server.start(_LOOPBACK, 0) for server in self.servers]
        self._shared = SharedPort(secured, plain, self._connections_max, self._plain_text)
        return await self._shared.listen(host, port)

    async def renew(self) -> None:
        """Take new certificates into use, for new connections."""
        for server in self.servers:
            await server.renew()

    def shut(self) -> None:
        """Accept no more connections where both are spoken. The servers are to be closed after this. Idempotent."""
        if self._shared is not None:
            self._shared.close()
