"""TCP listeners for the ports that asyncio serves instead of gRPC, with certificate renewal."""

from __future__ import annotations

import asyncio
import contextvars
import os
import socket
import ssl
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from typing import Any

from raftmq.config import is_wildcard
from raftmq.node.background_tasks import BackgroundTasks, log_task_failure
from raftmq.node.net.listener_info import DEFAULT_PROFILE, ListenerProfile, current_listener

BACKLOG = 4_096
"""The number of connections that may wait in the kernel, as after a restart of all clients."""
ACCEPTS_MAX = 16
"""The number of connections that a port accepts in one pass. Their TLS handshakes are not scheduled."""
ACCEPT_PAUSE_S = 0.1
"""The pause after ``accept`` fails for lack of system resources."""
PROBES = 6
PROBE_INTERVAL_S = 10
"""A client's machine has a minute to answer a keepalive probe, so a shorter outage of the network closes nothing."""


class PortListener:
    """Accepts TCP connections, and gives each the protocol that `accept` returns.

    `tls` returns the current TLS context. Without it, the listener speaks plain text. The connections see
    `profile` as their ``current_listener``.

    The event loop's own server is not used, because uvloop's accepts one connection in each pass.
    """

    def __init__(
        self,
        accept: Callable[[], asyncio.BaseProtocol],
        tls: Callable[[], ssl.SSLContext] | None,
        handshake_timeout_s: float,
        profile: ListenerProfile = DEFAULT_PROFILE,
    ) -> None:
        self._make_protocol = accept
        self._listener_profile = profile
        self._tls = tls
        self._handshake_timeout_s = handshake_timeout_s
        self._tls_options: dict[str, Any] = {}
        self._sockets: list[socket.socket] = []
        self._connection_tasks = BackgroundTasks("accept", log_task_failure)

    async def start(self, host: str, port: int) -> int:
        """Start listening, and return the port. Raises OSError if the address is in use or does not belong to this
        machine."""
        with ExitStack() as originals:
            await self.adopt_sockets(
                [originals.enter_context(listening_socket) for listening_socket in await listening_sockets(host, port)]
            )
        taken: int = self._sockets[0].getsockname()[1]
        return taken

    async def adopt_sockets(self, sockets: Iterable[socket.socket]) -> None:
        """Accept connections on duplicates of sockets that are already listening. This can raise OSError."""
        await self.renew()
        for listener in map(_duplicate_socket, sockets):
            listener.setblocking(False)
            self._sockets.append(listener)
            self._start_accepting(listener)

    async def renew(self) -> None:
        """Use a new TLS context for new connections. Accepting is not interrupted, and open connections stay."""
        if self._tls is not None:
            self._tls_options = {"ssl": self._tls(), "ssl_handshake_timeout": self._handshake_timeout_s}

    def stop(self) -> None:
        """Stop accepting connections. Open connections are not closed. This is idempotent."""
        while self._sockets:
            with self._sockets.pop() as listener:
                asyncio.get_running_loop().remove_reader(listener.fileno())

    async def close(self) -> None:
        self.stop()

    def _start_accepting(self, listener: socket.socket) -> None:
        if listener in self._sockets:
            asyncio.get_running_loop().add_reader(listener.fileno(), self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        for _ in range(ACCEPTS_MAX):
            try:
                arrival, _ = listener.accept()
            except BlockingIOError:
                return
            except ConnectionError:
                continue
            except OSError:
                asyncio.get_running_loop().remove_reader(listener.fileno())
                asyncio.get_running_loop().call_later(ACCEPT_PAUSE_S, self._start_accepting, listener)
                return
            self._connection_tasks.spawn(self._connect(arrival), contextvars.Context())

    async def _connect(self, arrival: socket.socket) -> None:
        current_listener.set(self._listener_profile)
        loop = asyncio.get_running_loop()
        with suppress(OSError):  # the client has gone, or its TLS handshake has failed
            arrival.setblocking(False)
            arrival.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            _enable_keepalive(arrival, self._listener_profile.keepalive_ms)
            await loop.connect_accepted_socket(self._make_protocol, arrival, **self._tls_options)


def _enable_keepalive(connection: socket.socket, idle_ms: int) -> None:
    """Have the kernel probe an idle connection, and close it if its other end has vanished.

    TCP_USER_TIMEOUT would also cover unacknowledged data, but it disconnects a live client that stops reading.
    """
    idle_option = getattr(socket, "TCP_KEEPIDLE", None) or getattr(socket, "TCP_KEEPALIVE")  # noqa: B009  macOS
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, idle_option, idle_ms // 1000)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_INTERVAL_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)


async def listening_sockets(host: str, port: int) -> list[socket.socket]:
    """Return non-blocking sockets that listen on ``host:port``. Connections wait in the backlog until a server takes
    over the sockets.
    """
    server = await asyncio.get_running_loop().create_server(
        asyncio.Protocol, start_serving=False, **_address_arguments(host, port)
    )
    try:
        with ExitStack() as on_failure:
            sockets = [on_failure.enter_context(_duplicate_socket(bound)) for bound in server.sockets]
            for listener in sockets:
                listener.setblocking(False)
                listener.listen(BACKLOG)
            on_failure.pop_all()
    finally:
        server.close()
    return sockets


async def wait_readable(*sockets: socket.socket) -> None:
    """Wait until one of the sockets has data or a pending connection."""
    loop = asyncio.get_running_loop()
    event = asyncio.Event()
    for listening_socket in sockets:
        loop.add_reader(listening_socket.fileno(), event.set)
    try:
        await event.wait()
    finally:
        for listening_socket in sockets:
            loop.remove_reader(listening_socket.fileno())


def _address_arguments(host: str, port: int) -> dict[str, Any]:
    """Return the address arguments for ``create_server``."""
    return {"sock": listen_on_all_addresses(port)} if is_wildcard(host) else {"host": host, "port": port}


def _duplicate_socket(listener: Any) -> socket.socket:
    """Duplicate a socket, or an event loop's wrapper of one."""
    return socket.socket(fileno=os.dup(listener.fileno()))


def listen_on_all_addresses(port: int) -> socket.socket:
    """Listen at all IPv4 and IPv6 addresses of this machine, whichever of the two wildcards is configured, as gRPC does
    at its ports. Raises OSError."""
    if socket.has_dualstack_ipv6():
        return socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("0.0.0.0", port))  # noqa: S104  that is what was asked for
