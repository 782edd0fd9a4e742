"""Opens a connection to a peer along a given path, and checks whether a path works.

A path with several relays is a tunnel within a tunnel, so each relay connects only to the next node, and directly.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from dataclasses import replace

from raftmq.common.ids import NodeId
from raftmq.common.tls.diagnosis import client_hello, is_plain_text_answer
from raftmq.common.tls.node_credentials import PLAIN_TEXT, Security
from raftmq.errors import RaftmqError
from raftmq.internal.v1 import peer_pb2
from raftmq.node.transport.peer_rpc_client import BULK_PINGS
from raftmq.node.transport.route_table import DIRECT, Path
from raftmq.node.transport.tunnel import open_tunnel
from raftmq.node.transport.wire.http2_connection import KeepaliveSettings
from raftmq.node.transport.wire.outbound import (
    OutboundConnection,
    call_unary,
    close_connection,
    dial,
    perform_handshakes,
)

CHECK_PATH = "/raftmq.internal.v1.Peer/CheckPath"
CHECK_TIMEOUT_S = 1.5
PADDING = bytes(10_000)
"""A check sends more than a jumbo frame each way, because handshakes also pass a link that drops large packets."""


class PathDialer:
    """`find_address` returns the ``host:port`` of a peer, and raises ConnectionError for any other node."""

    def __init__(self, cluster_id: str, security: Security, find_address: Callable[[NodeId], str]) -> None:
        self._cluster_id = cluster_id
        self._security = security
        self._find_address = find_address

    async def dial(self, node: NodeId, path: Path, pings: KeepaliveSettings, timeout_s: float) -> OutboundConnection:
        """Connect to `node`, allowing `timeout_s` for each link on the way. Raises OSError."""
        async with asyncio.timeout(timeout_s * (len(path) + 1)):
            return await self._dial(node, path, pings)

    async def check(self, node: NodeId, path: Path, slack: float) -> bool:
        """Return whether `node` answers along `path`. `slack` is the factor by which to lengthen the timeouts."""
        request = peer_pb2.CheckPathRequest(cluster_id=self._cluster_id, to_node=node, padding=PADDING)
        try:
            connection = await self.dial(node, path, BULK_PINGS, CHECK_TIMEOUT_S * slack)
            try:
                async with asyncio.timeout(CHECK_TIMEOUT_S * slack):
                    await call_unary(connection, CHECK_PATH, request.SerializeToString())
            finally:
                await close_connection(connection)
        except OSError, RaftmqError:
            return False
        return True

    async def _dial(self, node: NodeId, path: Path, pings: KeepaliveSettings) -> OutboundConnection:
        address = self._find_address(node)
        security = self._security
        if path == DIRECT:
            return await dial(address, node, security, pings)
        if security.accepts_both and await self._needs_plain_text(node, path, pings):
            security = PLAIN_TEXT
        return await perform_handshakes(await self._open_tunnel(node, path, pings), address, node, security, pings)

    async def _open_tunnel(self, node: NodeId, path: Path, pings: KeepaliveSettings) -> socket.socket:
        relay = await self._dial(path[-1], path[:-1], replace(BULK_PINGS, slack=pings.slack))
        return await open_tunnel(relay, self._cluster_id, node)

    async def _needs_plain_text(self, node: NodeId, path: Path, pings: KeepaliveSettings) -> bool:
        """Return whether `node` does not speak TLS yet, while the cluster migrates to it."""
        reader, writer = await asyncio.open_connection(sock=await self._open_tunnel(node, path, pings))
        try:
            writer.write(client_hello())
            return is_plain_text_answer(await reader.read(1))
        finally:
            writer.transport.abort()
