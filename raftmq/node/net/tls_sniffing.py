"""Serves TLS and plain text on one port while a cluster migrates from one to the other.

A gRPC port supports only one of the two. So the node's servers listen on a loopback port for each, and every connection
is proxied to one of them according to its first byte: a TLS handshake begins with 0x16, and HTTP with a letter.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, OrderedDict
from collections.abc import Callable
from functools import partial
from typing import cast
from urllib.parse import unquote

from raftmq.node.background_tasks import BackgroundTasks, log_task_failure
from raftmq.node.net.listener_info import DEFAULT_PROFILE, ListenerProfile
from raftmq.node.net.tcp import PortListener

FIRST_BYTE_TIMEOUT_S = 10.0
CLIENTS_KEPT_S = 3600.0
CLIENTS_MAX = 100
_HANDSHAKE = 0x16
_LOOPBACK = "127.0.0.1"
_MAPPED = "::ffff:"
"""The prefix of an IPv4 address on a dual-stack socket."""

_origins: dict[str, str] = {}
"""Maps each loopback connection, as gRPC names it, to the real peer of the connection to the shared port."""


def original_peer(peer: str) -> str:
    """Return the address of the real client of a call that may have been proxied, in gRPC's format. `peer` is the value
    of ``context.peer()``."""
    return _origins.get(peer, peer)


def port_of(peer: str) -> int:
    """Return the port of a peer in gRPC's format, or 0 if it has none."""
    port = peer.rpartition(":")[2]
    return int(port) if port.isdecimal() else 0


def peer_host(host: str) -> str:
    """Format the IP address `host` as gRPC does in peer names, such as ``ipv4:10.0.0.1``, without a port."""
    host = host.removeprefix(_MAPPED)
    return f"ipv6:%5B{host}%5D" if ":" in host else f"ipv4:{host}"


def _endpoint_address(transport: asyncio.Transport, name: str) -> tuple[str, int]:
    """Return the host and port of one end of a connection."""
    host, port, *_ = transport.get_extra_info(name) or ("", 0)  # it may have ended already
    return host.removeprefix(_MAPPED), port


class PlainTextClients:
    """Tracks which client hosts use plain text, for a migration to TLS. It keeps those that are connected now, and up
    to `CLIENTS_MAX` that disconnected within the last `CLIENTS_KEPT_S` seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        """Start with no known clients. `clock` returns the time in seconds."""
        self._clock = clock
        self._connected: Counter[str] = Counter()
        self._disconnected_at: OrderedDict[str, float] = OrderedDict()

    def note_connect(self, host: str) -> None:
        self._connected[host] += 1

    def note_disconnect(self, host: str) -> None:
        """Record that a connection from `host` has ended."""
        self._connected -= Counter([host])
        self._disconnected_at[host] = self._clock()
        self._disconnected_at.move_to_end(host)
        if len(self._disconnected_at) > CLIENTS_MAX:
            self._disconnected_at.popitem(last=False)

    def hosts(self) -> list[str]:
        since = self._clock() - CLIENTS_KEPT_S
        return sorted({*self._connected, *(host for host, at in self._disconnected_at.items() if at >= since)})


class SharedPort:
    """A listener that accepts both TLS and plain text, and proxies each connection to the matching loopback port,
    `secured` or `plain`. Connections beyond `connections_max` are rejected."""

    def __init__(
        self,
        secured: int,
        plain: int,
        connections_max: int,
        clients: PlainTextClients | None = None,
        on_rejected: Callable[[str], None] | None = None,
        profile: ListenerProfile = DEFAULT_PROFILE,
    ) -> None:
        self.connections_max = connections_max
        self.on_rejected = on_rejected
        self.connections = 0
        self._tls_port = secured
        self._plain_text_port = plain
        self._plain_text_clients = clients
        self._listener = PortListener(lambda: _IncomingConnection(self), None, FIRST_BYTE_TIMEOUT_S, profile)
        self._tasks = BackgroundTasks("shared-port", log_task_failure)

    async def listen(self, host: str, port: int) -> int:
        """Start to listen, and return the port. Raises OSError."""
        return await self._listener.start(host, port)

    def close(self) -> None:
        """Accept no more connections. Those that are open end with the server behind them. Idempotent."""
        self._listener.stop()

    def proxy_connection(self, arrival: _IncomingConnection, first: bytes) -> None:
        """Proxy `arrival` to the TLS or the plain-text server, according to its first byte."""
        is_secured = first[0] == _HANDSHAKE
        if not is_secured and self._plain_text_clients is not None:
            host = _endpoint_address(arrival.transport, "peername")[0]
            self._plain_text_clients.note_connect(host)
            arrival.left = partial(self._plain_text_clients.note_disconnect, host)
        port = self._tls_port if is_secured else self._plain_text_port
        self._tasks.spawn(self._connect_upstream(arrival, first, port))

    async def _connect_upstream(self, arrival: _IncomingConnection, first: bytes, port: int) -> None:
        try:
            await asyncio.get_running_loop().create_connection(lambda: _Upstream(arrival, first), _LOOPBACK, port)
        except OSError:  # the node is stopping
            arrival.transport.abort()


class _ProxySide(asyncio.Protocol):
    """One of the two connections between which bytes are copied. Each is read no faster than the other is written."""

    transport: asyncio.Transport
    other: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if self.other is not None:
            self.other.write(data)

    def pause_writing(self) -> None:
        if self.other is not None:
            self.other.pause_reading()

    def resume_writing(self) -> None:
        if self.other is not None:
            self.other.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        if self.other is not None:
            self.other.close()  # after what is still to be written


class _IncomingConnection(_ProxySide):
    """An incoming connection, which is proxied once its first byte arrives."""

    def __init__(self, port: SharedPort) -> None:
        self._port = port
        self.left: Callable[[], None] | None = None
        """Called when the connection of a recorded plain-text client ends."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._port.connections += 1
        self._silence = asyncio.get_running_loop().call_later(FIRST_BYTE_TIMEOUT_S, transport.close)
        if self._port.connections > self._port.connections_max:
            if self._port.on_rejected is not None:
                self._port.on_rejected(_endpoint_address(self.transport, "peername")[0])
            self.transport.abort()

    def data_received(self, data: bytes) -> None:
        if self.other is not None:
            self.other.write(data)
            return
        self._silence.cancel()
        self.transport.pause_reading()
        self._port.proxy_connection(self, data)

    def connection_lost(self, error: Exception | None) -> None:
        self._port.connections -= 1
        if self.left is not None:
            self.left()
        self._silence.cancel()
        super().connection_lost(error)


class _Upstream(_ProxySide):
    """The loopback connection that carries an incoming connection to a server, starting with the bytes in `first`."""

    def __init__(self, arrival: _IncomingConnection, first: bytes) -> None:
        self._incoming_connection = arrival
        self._first_bytes = first
        self._name = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self._incoming_connection.transport.is_closing():
            transport.close()
            return
        host, port = _endpoint_address(self._incoming_connection.transport, "peername")
        self._name = "ipv4:{}:{}".format(*_endpoint_address(self.transport, "sockname"))
        _origins[self._name] = f"{peer_host(host)}:{port}"
        self.other = self._incoming_connection.transport
        self._incoming_connection.other = self.transport
        self.transport.write(self._first_bytes)
        self._incoming_connection.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        _origins.pop(self._name, None)
        super().connection_lost(error)


def address_of(peer: str) -> str:
    """Return the address in a gRPC peer name, such as ``ipv4:10.0.0.1:5000`` or ``ipv6:%5B::1%5D:5000``."""
    kind, _, rest = peer.partition(":")
    return unquote(rest).rpartition(":")[0].strip("[]") if kind in ("ipv4", "ipv6") else peer
