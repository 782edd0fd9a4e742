"""How far a TCP connection has got, as the kernel knows it, and access to the sockets that gRPC keeps to itself.

A node's own buffers would show a slow client's progress only in steps of megabytes.
"""

from __future__ import annotations

import os
import socket
import stat
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import NamedTuple

from raftmq.node.net.tls_sniffing import peer_host

_TCP_INFO = struct.Struct("=120xQQ")
"""Linux's ``struct tcp_info`` up to the fields ``tcpi_bytes_acked`` and ``tcpi_bytes_received``."""
LISTING_S = 1.0
"""How long a listing of the process's sockets is used."""
STEP_BYTES = 4_096
"""Less than this is not progress on a gRPC connection, because pings are sent there too."""


class TcpProgress(NamedTuple):
    """The bytes that the other end's kernel has taken, and that have arrived. They are None if that is unknown."""

    sent_bytes: int | None = None
    received_bytes: int | None = None


def progress_of(connection: socket.socket | None) -> TcpProgress:
    if connection is not None:
        with suppress(OSError):  # it is closed
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            return TcpProgress(*_TCP_INFO.unpack(info))
    return TcpProgress()


class GrpcSockets:
    """Finds the socket of a gRPC peer among the files of this process. gRPC can neither report a connection's progress
    nor close it, and it keeps an unread response even if its call is cancelled.
    """

    def __init__(self) -> None:
        self._descriptors: dict[str, list[int]] = {}
        self._listed_s = -LISTING_S

    def sent_steps(self, peer: str) -> int | None:
        with self._socket_of(peer) as connection:
            sent_bytes = progress_of(connection).sent_bytes
        return None if sent_bytes is None else sent_bytes // STEP_BYTES

    def shut_down(self, peer: str) -> None:
        """End the connection with all its calls. gRPC notices that, and closes the socket."""
        with self._socket_of(peer) as connection, suppress(OSError):
            if connection is not None:
                connection.shutdown(socket.SHUT_RDWR)

    @contextmanager
    def _socket_of(self, peer: str) -> Iterator[socket.socket | None]:
        """Yield None if there is none, or if the peer has connected to several ports from the same one."""
        if time.monotonic() - self._listed_s >= LISTING_S:
            self._list_sockets()
        descriptors = self._descriptors.get(peer, ())
        with _duplicate(descriptors[0] if len(descriptors) == 1 else -1) as connection:
            yield connection if _peer_name(connection) == peer else None  # the number may have been reused

    def _list_sockets(self) -> None:
        self._listed_s = time.monotonic()
        self._descriptors = {}
        with suppress(OSError):  # the process has run out of file descriptors
            for descriptor in map(int, os.listdir("/proc/self/fd")):
                with _duplicate(descriptor) as connection:
                    self._descriptors.setdefault(_peer_name(connection), []).append(descriptor)


@contextmanager
def _duplicate(descriptor: int) -> Iterator[socket.socket | None]:
    """Yield a duplicate of a descriptor if it is a socket. Closing that of a file would release the process's locks."""
    connection = None
    with suppress(OSError):
        if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            connection = socket.fromfd(descriptor, socket.AF_INET6, socket.SOCK_STREAM)  # the longest addresses
    with connection or nullcontext():
        yield connection


def _peer_name(connection: socket.socket | None) -> str:
    """Return the other end of a socket in gRPC's format, or "" if it is not connected over IP."""
    with suppress(OSError):
        if connection is not None and isinstance(address := connection.getpeername(), tuple):
            return f"{peer_host(str(address[0]))}:{address[1]}"
    return ""
