"""The node's port for RabbitMQ's clients. While the cluster accepts TLS and plain text, so does this port."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftmq.common.tls.node import Security
from raftmq.node.net.listener import Door, MakeContext
from raftmq.node.net.tcp import PortListener
from raftmq.node.net.tls_sniffing import PlainTextClients
from raftmq.protocols.amqp.connection import HANDSHAKE_S, Connection
from raftmq.protocols.amqp.errors import Code, Refusal
from raftmq.protocols.amqp.vhost import VirtualHost


class AmqpPort:
    """`listen_at`: host and port."""

    def __init__(
        self,
        host: VirtualHost,
        listen_at: tuple[str, int],
        connections_max: int,
        security: Security,
        plain_text: PlainTextClients,
    ) -> None:
        self._host = host
        self._listen_at = listen_at

        def serve(tls: MakeContext | None) -> PortListener:
            return PortListener(lambda: Connection(host, connections_max), tls, HANDSHAKE_S)

        self._door = Door(serve, security, connections_max, plain_text)

    async def start(self) -> None:
        """Raises OSError."""
        await self._door.open(*self._listen_at)

    async def renew(self) -> None:
        """Take new certificates into use, for new connections."""
        await self._door.renew()

    async def close(self, grace_s: float) -> None:
        """Tell all clients to go on elsewhere, and put their messages back: those need not wait for their leases."""
        for listener in self._door.servers:
            listener.stop()
        connections = list(self._host.connections)
        for connection in connections:
            connection.refuse(Refusal(Code.CONNECTION_FORCED, "this node is shutting down: go on through another one"))
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                if endings := {connection.ending for connection in connections if connection.ending is not None}:
                    await asyncio.wait(endings)
                await self._host.queues.delete(*self._host.queues.in_memory.values())
        self._door.shut()
