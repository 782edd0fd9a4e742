"""Lets a node see a client's source port although Toxiproxy stands between them.

    client ──> entrance ──> Toxiproxy ──> exit ──> node

The entrance sends the client's port ahead of its data. The exit takes it off again, and dials the node from that port
of another loopback address. ``application.sessions`` needs the port to tell whose call a node is serving.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import closing, suppress

from raftmq.testing.cluster_launcher import HOST

_EXIT_HOST = "127.0.0.3"
_PORT = struct.Struct(">H")
_CHUNK_BYTES = 64 * 1024
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)

_Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class PortRelay:
    """The entrance and the exit around one proxy. The proxy listens at `proxy_port`, and dials `exit_port`."""

    def __init__(self, entrance_port: int, proxy_port: int, exit_port: int, node_port: int) -> None:
        self._entrance_port = entrance_port
        self.proxy_port = proxy_port
        self.exit_port = exit_port
        self._node_port = node_port
        self._servers: list[asyncio.Server] = []

    async def open(self) -> None:
        """Accept connections, unless the relay already does. Raises OSError if a port is taken."""
        if not self._servers:
            self._servers.append(await asyncio.start_server(self._relay_to_proxy, HOST, self._entrance_port))
            self._servers.append(await asyncio.start_server(self._relay_to_node, HOST, self.exit_port))

    def close(self) -> None:
        """Refuse new connections. Open ones end when the proxy closes them."""
        while self._servers:
            self._servers.pop().close()

    async def _relay_to_proxy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            onward = await asyncio.open_connection(HOST, self.proxy_port)
            onward[1].write(_PORT.pack(writer.get_extra_info("peername")[1]))
            await _pipe_both_ways((reader, writer), onward)

    async def _relay_to_node(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError), socket.socket() as onward:
            (port,) = _PORT.unpack(await reader.readexactly(_PORT.size))
            onward.setblocking(False)
            onward.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # the port may lead to another node too
            onward.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            onward.bind((_EXIT_HOST, port))
            await asyncio.get_running_loop().sock_connect(onward, (HOST, self._node_port))
            await _pipe_both_ways((reader, writer), await asyncio.open_connection(sock=onward.dup()))


async def _pipe_both_ways(first: _Connection, other: _Connection) -> None:
    """Copy the data in both directions until the connections end."""
    with closing(first[1]), closing(other[1]):
        await asyncio.gather(_pipe_one_way(first[0], other[1]), _pipe_one_way(other[0], first[1]))


async def _pipe_one_way(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Pass on the data, and then the close or the reset that ends it."""
    try:
        while data := await reader.read(_CHUNK_BYTES):
            writer.write(data)
            await writer.drain()
    except OSError:
        if not writer.is_closing():
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            writer.transport.abort()
    writer.close()
