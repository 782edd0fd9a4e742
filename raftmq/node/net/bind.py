"""Binds a gRPC server to its port, and reports the system's reason if that fails."""

from __future__ import annotations

import errno
import os
import socket

import grpc
from grpc import aio

from raftmq.node.net.tls_sniffing import PlainTextClients, SharedPort

_LOOPBACK = "127.0.0.1:0"


class Listener:
    """The listening port of a gRPC server. If `clients` is given, the port accepts plain text as well as TLS, and
    records in `clients` the hosts that connect in plain text.
    """

    def __init__(
        self,
        address: str,
        connections_max: int,
        credentials: grpc.ServerCredentials | None,
        clients: PlainTextClients | None = None,
    ) -> None:
        self._connections_max = connections_max
        self._address = address
        self._credentials = credentials
        self._plain_text_clients = clients
        self._shared_port: SharedPort | None = None

    async def start(self, server: aio.Server) -> int:
        """Start `server` on the address and return the port. Raises OSError with the ``errno`` of the failure."""
        if self._plain_text_clients is None:
            port = listen(server, self._address, self._credentials)
            await server.start()
            return port
        secured = listen(server, _LOOPBACK, self._credentials)
        plain = listen(server, _LOOPBACK)
        self._shared_port = SharedPort(secured, plain, self._connections_max, self._plain_text_clients)
        await server.start()
        host, _, wanted = self._address.rpartition(":")
        try:
            return await self._shared_port.listen(host.strip("[]"), int(wanted))
        except BaseException:
            await server.stop(None)
            raise

    def close(self) -> None:
        """Stop accepting connections on a port that serves both TLS and plain text. This is idempotent."""
        if self._shared_port is not None:
            self._shared_port.close()


def listen(server: aio.Server, address: str, credentials: grpc.ServerCredentials | None = None) -> int:
    """Add `address` to `server` and return the port. Without `credentials` it uses plain text. Raises OSError with the
    ``errno`` of the failure."""
    try:
        if credentials is None:
            return int(server.add_insecure_port(address))
        return int(server.add_secure_port(address, credentials))
    except RuntimeError:
        number = _bind_errno(address)
        raise OSError(number, f"cannot listen on {address}: {os.strerror(number)}") from None


def _bind_errno(address: str) -> int:
    """Return the ``errno`` for binding to `address`, which gRPC writes only to its own log."""
    host, _, port = address.rpartition(":")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((host.strip("[]"), int(port)), family=family).close()
    except socket.gaierror:
        return errno.EADDRNOTAVAIL  # a name that is not known yet
    except OSError as error:
        return error.errno or errno.EADDRINUSE
    return errno.EADDRINUSE  # it was in use a moment ago
