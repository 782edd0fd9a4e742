"""The AMQP front end: the queues and routing of one node, and the connections to it."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftmq.protocols.amqp.connections.connection import AmqpConnection
from raftmq.protocols.amqp.node_services import AmqpNode
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.protocols.amqp.wire.errors import AmqpError, Code
from raftmq.protocols.listener import ConnectionRegistry, FrontEnd

REJECTED_MAX = 16
"""The number of extra sockets that are used to tell clients that the connection limit is reached. Further clients are
reset."""


class AmqpFrontEnd(FrontEnd):
    """Serves the AMQP clients of one node."""

    def __init__(self, context: AmqpContext, connections_max: int) -> None:
        spare = min(REJECTED_MAX, connections_max // 8)
        self.connections: ConnectionRegistry[AmqpConnection] = ConnectionRegistry("amqp", connections_max - spare)
        self._rejected_connections: ConnectionRegistry[AmqpConnection] = ConnectionRegistry("amqp", spare)
        self.node = AmqpNode(context, on_access_change=self._reauthorize)

    def accept(self) -> AmqpConnection:
        return AmqpConnection(self.node, self.connections, self._rejected_connections)

    def _reauthorize(self) -> None:
        for connection in self.connections:
            connection.reauthorize()

    async def close(self, grace_s: float) -> None:
        """Ask all clients to reconnect elsewhere, and requeue their messages before the leases expire."""
        connections = list(self.connections)
        for connection in connections:
            connection.close_with(
                AmqpError(Code.CONNECTION_FORCED, "this node is shutting down: reconnect to another node")
            )
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                if endings := {connection.ending for connection in connections if connection.ending is not None}:
                    await asyncio.wait(endings)
                await self.node.queues.delete(*self.node.queues.in_memory.values())
