"""The listener of Kafka, AMQP, SQS and the console: accepting, TLS, the connection limit and the open connections.

    Listener (sockets, TLS) ──accept()──> FrontEnd ──> one asyncio protocol per connection ──> ConnectionRegistry

A front end owns no socket. The protocol that ``accept`` returns runs on any asyncio transport.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import structlog

from raftmq.common.auth.principals import Caller
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.tls.node_credentials import ListenerSecurity
from raftmq.node.client_context import ConnectionTable
from raftmq.node.net.lazy_listener import LazyListener
from raftmq.node.net.listener import ClientPort, MakeContext
from raftmq.node.net.listener_info import DEFAULT_PROFILE, ListenerProfile, current_listener
from raftmq.node.net.tcp import PortListener
from raftmq.node.net.tls_sniffing import PlainTextClients, address_of, original_peer
from raftmq.protocols.log_limiter import LogLimiter

_log = structlog.get_logger(__name__)

HANDSHAKE_S = 10.0
"""The time that a client has for the TLS handshake, and again for the AMQP handshake."""
REOPEN_PAUSE_S = 1.0
"""The pause before another attempt to open a port that was closed while the node was cut off."""
UNAUTHENTICATED_BYTES = 8 * 1024
"""The largest Kafka request or AMQP frame before authentication, which is enough for a login."""


@frozen
class Peer:
    """The client at the other end of a connection, as identified by its address and TLS certificate."""

    host: str
    caller: Caller
    """The principal of its certificate. It is anonymous if there is none."""
    is_encrypted: bool
    accepts_passwords: bool
    """Whether the client may send a password: over TLS, or to a listener that allows it without."""


def peer_of(transport: asyncio.BaseTransport) -> Peer:
    """Return the client's address and certificate identity. If the connection came through the node's internal proxy
    for ports that accept both TLS and plain text, the address is that of the original client.
    """
    host, port, *_ = transport.get_extra_info("peername") or ("?", 0)
    tls = transport.get_extra_info("ssl_object")
    profile = current_listener.get()
    return Peer(
        address_of(original_peer(f"ipv4:{host}:{port}")),
        profile.caller_of(tls and tls.getpeercert()),
        tls is not None,
        profile.accepts_passwords(is_encrypted=tls is not None),
    )


class Abortable(Protocol):
    """A connection that the connection registry can close at once."""

    def abort(self) -> None:
        """Close the connection at once, without waiting for the client."""


class ConnectionRegistry[ConnectionT: Abortable]:
    """The open connections of one protocol on this node, of which there are at most `limit`.

    At the limit, a new connection replaces the one that has been idle for longest. If none is idle, the new one is
    rejected. Only a connection without state may be marked idle, such as an HTTP connection between two requests. Kafka
    and AMQP connections never are, because closing one would cost its client a login, its consumers or its queues.
    """

    def __init__(self, protocol: str, limit: int) -> None:
        self.protocol = protocol
        self.limit = limit
        self._open: dict[ConnectionT, None] = {}
        self._idle_connections: dict[ConnectionT, None] = {}
        """The idle connections, in the order in which they became idle."""
        self._log_limiter = LogLimiter()

    def __len__(self) -> int:
        return len(self._open)

    def __iter__(self) -> Iterator[ConnectionT]:
        """Iterate over a copy, so that connections can be closed in the loop."""
        return iter(tuple(self._open))

    @property
    def is_full(self) -> bool:
        return len(self._open) >= self.limit

    def admit(self, connection: ConnectionT, host: str) -> bool:
        """Register a new connection from `host`, or abort it and return False."""
        if self.is_full:
            if not self._idle_connections:
                self.log_rejection(host)
                connection.abort()
                return False
            oldest = next(iter(self._idle_connections))
            self.discard(oldest)
            oldest.abort()
        self._open[connection] = None
        return True

    def discard(self, connection: ConnectionT) -> None:
        self._open.pop(connection, None)
        self._idle_connections.pop(connection, None)

    def mark_idle(self, connection: ConnectionT) -> None:
        if connection in self._open:
            self._idle_connections[connection] = None

    def mark_busy(self, connection: ConnectionT) -> None:
        self._idle_connections.pop(connection, None)

    def log_rejection(self, host: str) -> None:
        """Warn that the limit has rejected a client, at most once a minute."""
        if self._log_limiter.should_log():
            _log.warning(
                "connection rejected",
                protocol=self.protocol,
                host=host,
                limit=self.limit,
                reason="the connection limit is reached: raise the limit of open files (ulimit -n) to allow more",
            )


class FrontEnd(ABC):
    """The server side of one protocol on one node."""

    connections: ConnectionRegistry[Any]
    allows_anonymous = False
    """Whether a TLS client may connect without a certificate even if the cluster otherwise requires one."""
    spare_connections = 0
    """How many connections beyond the limit a port with both TLS and plain text relays, so that they can replace idle
    ones."""

    def start(self) -> None:  # noqa: B027  optional
        """Start the background work that the listener needs. This is called before the port opens."""

    async def load(self) -> None:  # noqa: B027  optional
        """Lazily import and build the parts that serve clients. This is called when the first one connects, before
        ``accept``."""

    @abstractmethod
    def accept(self) -> asyncio.BaseProtocol:
        """Return the asyncio protocol for a new connection. The protocol must register itself in `connections`."""

    @abstractmethod
    async def close(self, grace_s: float) -> None:
        """Finish the requests in flight within `grace_s`, and close all connections."""


@dataclass(eq=False, slots=True)
class _Endpoint:
    """What is needed to open a port again."""

    host: str
    port: int
    profile: ListenerProfile
    security: ListenerSecurity


class Listener:
    """Serves a front end on TCP ports. The ports accept both TLS and plain text while the cluster is configured to."""

    def __init__(
        self, front_end: FrontEnd, security: ListenerSecurity, plain_text: PlainTextClients | None = None
    ) -> None:
        self._front_end = front_end
        self._security = security
        self._plain_text_clients = plain_text
        self._endpoints: list[_Endpoint] = []
        self._open_ports: dict[_Endpoint, ClientPort[LazyListener]] = {}
        """The endpoints that are open."""
        self._front_end_load_lock = asyncio.Lock()
        self._is_front_end_loaded = False

    async def start(
        self,
        host: str,
        port: int,
        profile: ListenerProfile = DEFAULT_PROFILE,
        security: ListenerSecurity | None = None,
    ) -> int:
        """Listen on one more port, and return it. Raise OSError if the address cannot be bound.

        A named listener passes its own `profile` and `security`.
        """
        if not self._endpoints:
            self._front_end.start()
        endpoint = _Endpoint(host, port, profile, security or self._security)
        await self._open_port(endpoint)
        self._endpoints.append(endpoint)
        return endpoint.port

    @property
    def is_open(self) -> bool:
        """Whether all ports accept connections."""
        return len(self._open_ports) == len(self._endpoints)

    async def close_ports_while_rejecting(self, connections: ConnectionTable) -> None:
        """Keep the ports closed whenever the node refuses clients. Cancel this before ``close``.

        Accepting a connection and closing it would not do: kafkajs and TCP load balancers try their next address only
        if connecting fails.
        """
        changed = asyncio.Event()
        connections.on_rejection_changed.append(changed.set)
        log_limiter = LogLimiter()
        while True:
            changed.clear()
            try:
                await (self._close_ports() if connections.rejection else self._reopen_ports())
            except OSError as error:
                if log_limiter.should_log():
                    protocol = self._front_end.connections.protocol
                    _log.error("a port cannot be reopened", protocol=protocol, reason=str(error))
                await asyncio.sleep(REOPEN_PAUSE_S)
            else:
                await changed.wait()

    async def renew(self) -> None:
        """Use the current certificates for new connections."""
        for port in list(self._open_ports.values()):
            await port.renew_tls_context()

    async def close(self, grace_s: float) -> None:
        """Stop accepting connections, and close the front end."""
        await self._close_ports()
        await self._front_end.close(grace_s)

    async def _open_port(self, endpoint: _Endpoint) -> None:
        connections = self._front_end.connections
        port = ClientPort(
            lambda tls: LazyListener(partial(self._create_server, endpoint.profile, tls)),
            endpoint.security,
            connections.limit + self._front_end.spare_connections,
            self._plain_text_clients,
            allow_anonymous=self._front_end.allows_anonymous,
            on_rejected=connections.log_rejection,
            profile=endpoint.profile,
        )
        try:
            endpoint.port = await port.open(endpoint.host, endpoint.port)
        except BaseException:
            await _close_port(port)
            raise
        self._open_ports[endpoint] = port

    async def _reopen_ports(self) -> None:
        for endpoint in self._endpoints:
            if endpoint not in self._open_ports:
                await self._open_port(endpoint)

    async def _close_ports(self) -> None:
        for port in list(self._open_ports.values()):
            await _close_port(port)
        self._open_ports.clear()

    async def _create_server(self, profile: ListenerProfile, tls: MakeContext | None) -> PortListener:
        """Create the server for a port when its first client connects, and load the protocol's front end if needed."""
        async with self._front_end_load_lock:
            if not self._is_front_end_loaded:
                await self._front_end.load()
                self._is_front_end_loaded = True
        return PortListener(self._front_end.accept, tls, HANDSHAKE_S, profile)


async def _close_port(port: ClientPort[LazyListener]) -> None:
    port.close_front_port()
    for server in port.servers:
        await server.close()
