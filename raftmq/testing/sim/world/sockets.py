"""Simulated TCP connections from clients to the Kafka, AMQP and SQS listeners of a node.

Both ends are asyncio transports, so the listeners run unchanged. Bytes arrive in order, after the network's latency.
A connection is reset when the node's process dies, or when bytes meet a link that is cut.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from raftmq.testing.sim.world.process import Process

if TYPE_CHECKING:
    from raftmq.testing.sim.world.network import Network

ACCEPT_CHECK_S = 1.0
"""How often a client whose connection has not been accepted checks whether the node's process has died."""


class SimSocket(asyncio.Transport):
    """One end of a connection. Its send buffer is unlimited, so a writer is never paused."""

    def __init__(self, network: Network, process: Process, protocol: asyncio.BaseProtocol) -> None:
        super().__init__({"peername": ("127.0.0.1", 0)})
        assert isinstance(protocol, asyncio.Protocol)
        self._network = network
        self._process = process
        self._protocol = protocol
        self._peer_socket = self
        self._last_arrival = 0
        self._unread_events: deque[Callable[[], None]] = deque()
        self._is_reading = True
        self._is_closing = False

    def connect_to_peer(self, other: SimSocket) -> None:
        """Connect this socket to `other`, and notify the asyncio protocols of both ends."""
        self._peer_socket = other
        other._peer_socket = self
        for end in (self, other):
            end._process.post(end._protocol.connection_made, end)

    # -- sending -----------------------------------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if not self._is_closing:
            sent = bytes(data)
            self._send(lambda: self._peer_socket._protocol.data_received(sent))

    def close(self) -> None:
        self._close_and_notify_peer(self._peer_socket._eof_received)

    def abort(self) -> None:
        self._close_and_notify_peer(self._peer_socket._reset_received)

    def on_process_died(self) -> None:
        """Reset the connection, as the kernel does for a process that was killed."""
        self._send(self._peer_socket._reset_received)

    def is_closing(self) -> bool:
        return self._is_closing

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Ignore the limits, because nothing is buffered at this end."""

    def _close_and_notify_peer(self, notify: Callable[[], None]) -> None:
        if not self._is_closing:
            self._send(notify)
            self._report_connection_lost(None)

    def _report_connection_lost(self, error: Exception | None) -> None:
        self._is_closing = True
        self._process.post(self._protocol.connection_lost, error)

    def _send(self, event: Callable[[], None]) -> None:
        agenda = self._process.agenda
        other = self._peer_socket
        if self._network.find_cut(self._process.number, other._process.number):
            event = other._reset_received
            self._process.post(self._receive, self._reset_received)
        self._last_arrival = max(self._last_arrival, agenda.now + self._network.delay())
        agenda.after(self._last_arrival - agenda.now, other._process.post, other._receive, event)

    # -- receiving ---------------------------------------------------------------------------------------------------

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._process.post(self._read)

    def _receive(self, event: Callable[[], None]) -> None:
        self._unread_events.append(event)
        self._read()

    def _read(self) -> None:
        while self._unread_events and self._is_reading and not self._is_closing:
            self._unread_events.popleft()()

    def _eof_received(self) -> None:
        if not self._protocol.eof_received():
            self.close()

    def _reset_received(self) -> None:
        self._report_connection_lost(ConnectionResetError("the connection was reset"))


async def open_connection(
    network: Network, client: Process, node: int, port: int
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect like ``connect``, and return streams like ``asyncio.open_connection``."""
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    socket = await connect(network, client, node, port, protocol)
    return reader, asyncio.StreamWriter(socket, protocol, reader, client.loop)


async def connect(network: Network, client: Process, node: int, port: int, protocol: asyncio.Protocol) -> SimSocket:
    """Connect `client` to a listener of `node`.

    Raises ConnectionRefusedError if the node is down, does not listen at `port` yet, or is cut off and has closed it.
    """
    await asyncio.sleep(2 * network.delay() / 1_000_000)
    server = network.find(node)
    if server is None or not server.accepts_clients_at(port) or network.find_cut(client.number, node):
        raise ConnectionRefusedError(f"node {node} does not listen at port {port}")
    socket = SimSocket(network, client, protocol)
    accepted = asyncio.Event()

    def accept() -> None:
        far_end = SimSocket(network, server, server.listeners[port].accept())
        server.sockets.append(far_end)
        socket.connect_to_peer(far_end)
        client.post(accepted.set)

    server.post(accept)
    while not accepted.is_set():
        if network.find(node) is not server:
            raise ConnectionResetError(f"node {node} ended before it accepted the connection")
        with suppress(TimeoutError):
            await asyncio.wait_for(accepted.wait(), ACCEPT_CHECK_S)
    return socket
