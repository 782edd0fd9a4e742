"""The listening socket for connections from other nodes.

The port accepts TLS, plain text, or both while a cluster migrates from one to the other. The first byte of a connection
decides which. Probes (``transport/liveness_probe.py``, ``tls/diagnosis.py``) rely on the behaviour of gRPC's own
servers, so this port matches it: the start of a TLS handshake always gets a response, and plain text gets none if it is
not accepted.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from hyperframe.frame import GoAwayFrame

from raftmq.common.tls.node_credentials import Security
from raftmq.node.background_tasks import BackgroundTasks, log_task_failure
from raftmq.node.net.tcp import ACCEPT_PAUSE_S, listening_sockets, wait_readable
from raftmq.node.transport.wire import inbound
from raftmq.node.transport.wire.inbound import InboundConnection

_TLS_HANDSHAKE = b"\x16"
_TLS_ALERT = b"\x15\x03\x03\x00\x02\x02\x50"
"""A record with the fatal alert "internal error"."""


class Port:
    """The listening socket for peers, which accepts at most `connections_max` connections at a time. `begin` creates
    the handler for each new call."""

    def __init__(
        self, security: Security, connections_max: int, begin: Callable[[InboundConnection, int, str], None]
    ) -> None:
        self._security = security
        self._connections_max = connections_max
        self._accept_call = begin
        self._listening_sockets: list[socket.socket] = []
        self._accept_tasks = BackgroundTasks("peer port")
        self._connection_count = 0
        self._connection_tasks = BackgroundTasks("peer connection", log_task_failure)

    async def listen(self, address: str) -> int:
        """Listen on ``host:port`` and return the port. Raises OSError with the ``errno`` of the failure."""
        host, _, port = address.rpartition(":")
        try:
            self._listening_sockets = await listening_sockets(host.strip("[]"), int(port))
        except OSError as error:  # report an unknown name as an unavailable address
            number = errno.EADDRNOTAVAIL if isinstance(error, socket.gaierror) else error.errno or errno.EADDRINUSE
            raise OSError(number, f"cannot listen on {address}: {os.strerror(number)}") from None
        for listener in self._listening_sockets:
            self._accept_tasks.spawn(self._accept(listener))
        return int(self._listening_sockets[0].getsockname()[1])

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` in a task that is cancelled when the port closes."""
        return self._connection_tasks.spawn(work)

    async def close(self) -> None:
        """Stop listening, and only then close the connections, so that a peer's following probe is refused. This is
        idempotent."""
        await self._accept_tasks.close()
        for listener in self._listening_sockets:
            listener.close()
        await self._connection_tasks.close()
        await asyncio.sleep(0)  # the connections that they have closed are aborted in the next pass

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            await wait_readable(listener)
            try:
                arrival, (host, port, *_) = listener.accept()
            except BlockingIOError, ConnectionError:
                continue
            except OSError:
                await asyncio.sleep(ACCEPT_PAUSE_S)
                continue
            arrival.setblocking(False)
            if self._connection_count >= self._connections_max:
                # Send something first: a silently closed connection counts as proof that this process is dead.
                _reject_connection(
                    arrival, GoAwayFrame(0).serialize() if self._security.inbound_context() is None else _TLS_ALERT
                )
                continue
            self._connection_count += 1
            self.spawn(self._serve(arrival, f"{host.removeprefix('::ffff:')}:{port}"))

    async def _serve(self, arrival: socket.socket, address: str) -> None:
        connection = InboundConnection(address, self._accept_call)
        try:
            with suppress(OSError):  # includes TimeoutError and TLS errors
                async with asyncio.timeout(inbound.ARRIVAL_S):
                    await self._attach_socket(arrival, connection)
                await asyncio.wait((connection.ended,), timeout=inbound.ARRIVAL_S)
                if connection.is_ready:
                    await asyncio.wait((connection.ended,))
        finally:
            self._connection_count -= 1
            connection.close("this side has closed the connection")

    async def _attach_socket(self, arrival: socket.socket, connection: InboundConnection) -> None:
        """Attach an accepted socket to `connection`, with TLS or in plain text according to its first byte. If the
        socket fails or its plain text is not allowed, close it and raise OSError.
        """
        try:
            arrival.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if (context := self._security.inbound_context()) is not None:
                await wait_readable(arrival)
                if arrival.recv(1, socket.MSG_PEEK) != _TLS_HANDSHAKE:
                    if not self._security.accepts_both:
                        raise ConnectionError("the peer connected in plain text, but this node requires TLS")
                    context = None
        except BaseException:
            _reject_connection(arrival, b"")
            raise
        await connection.loop.connect_accepted_socket(lambda: connection, arrival, ssl=context)


def _reject_connection(arrival: socket.socket, last_words: bytes) -> None:
    with arrival, suppress(OSError):
        arrival.send(last_words)
        arrival.recv(65_536)  # closing with unread data would reset the connection
