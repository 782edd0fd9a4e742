"""A client port that asyncio serves instead of gRPC. It speaks TLS, plain text, or both during a migration to TLS.

All such ports are created here, and ask for the same client certificate as the gRPC port. Which clients may then make
calls is decided in ``raftmq.node.broker.security.authentication_policy``.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from functools import partial
from typing import Protocol

from raftmq.common.tls.node_credentials import ListenerSecurity
from raftmq.common.tls.server import ServerTls
from raftmq.node.net.listener_info import DEFAULT_PROFILE, ListenerProfile
from raftmq.node.net.tls_sniffing import PlainTextClients, SharedPort

_LOOPBACK = "127.0.0.1"
MakeContext = Callable[[], ssl.SSLContext]


class ListenerServer(Protocol):
    """The interface of a server that handles the connections of a client listener."""

    async def start(self, host: str, port: int) -> int:
        """Listen, and return the port. Raises OSError."""

    async def renew(self) -> None:
        """Use a new TLS context for new connections."""


class ClientPort[ServedT: ListenerServer]:
    """A client listener with a server for TLS, a server for plain text, or both.

    `serve` creates a server from a factory of TLS contexts, or from None for plain text. For `allow_anonymous`, see
    ``ServerTls.context``. The other arguments apply only while both are accepted: `plain_text` records the clients
    without TLS, and `on_rejected` gets the address of each client beyond `connections_max`.
    """

    def __init__(
        self,
        serve: Callable[[MakeContext | None], ServedT],
        security: ListenerSecurity,
        connections_max: int,
        plain_text: PlainTextClients | None = None,
        *,
        allow_anonymous: bool = False,
        on_rejected: Callable[[str], None] | None = None,
        profile: ListenerProfile = DEFAULT_PROFILE,
    ) -> None:
        tls = partial(security.context, allow_anonymous=allow_anonymous) if isinstance(security, ServerTls) else None
        self.servers = [serve(context) for context in ((tls, None) if security.accepts_both else (tls,))]
        self._connections_max = connections_max
        self._plain_text_clients = plain_text
        self._on_rejected = on_rejected
        self._listener_profile = profile
        self._shared_port: SharedPort | None = None

    async def open(self, host: str, port: int) -> int:
        """Listen, and return the port. Raises OSError."""
        if len(self.servers) == 1:
            return await self.servers[0].start(host, port)
        secured, plain = [await server.start(_LOOPBACK, 0) for server in self.servers]
        self._shared_port = SharedPort(
            secured, plain, self._connections_max, self._plain_text_clients, self._on_rejected, self._listener_profile
        )
        return await self._shared_port.listen(host, port)

    async def renew_tls_context(self) -> None:
        """Use the current certificates for new connections."""
        for server in self.servers:
            await server.renew()

    def close_front_port(self) -> None:
        """Close the front port that routes connections to the TLS or the plain-text server, if there is one. The caller
        closes those servers afterwards.
        """
        if self._shared_port is not None:
            self._shared_port.close()
