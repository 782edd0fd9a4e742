"""The SQS and SNS front end. Its HTTP server is loaded for the first client, because aiohttp alone takes over 10 MB."""

from __future__ import annotations

import asyncio
from importlib import import_module
from typing import TYPE_CHECKING

from raftmq.protocols.listener import ConnectionRegistry, FrontEnd
from raftmq.protocols.sqs.shared_state import SqsContext

if TYPE_CHECKING:
    from raftmq.protocols.sqs.handler import RequestHandler
    from raftmq.protocols.sqs.http_server import SqsConnection


class SqsFrontEnd(FrontEnd):
    """Serves the SQS and SNS clients of one node."""

    def __init__(self, context: SqsContext, connections_max: int) -> None:
        self.context = context
        self.connections: ConnectionRegistry[SqsConnection] = ConnectionRegistry("sqs", connections_max)
        self._handler: RequestHandler | None = None

    async def load(self) -> None:
        await asyncio.to_thread(import_module, "raftmq.protocols.sqs.handler")
        from raftmq.protocols.sqs.handler import RequestHandler

        self._handler = RequestHandler(self.context, self.connections)

    def accept(self) -> asyncio.BaseProtocol:
        assert self._handler is not None, "it is loaded before the first connection"
        return self._handler.http.accept()

    async def close(self, grace_s: float) -> None:
        """Finish the requests in flight. Long polls return without messages."""
        if self._handler is not None:
            self.context.end_long_polls()
            await self._handler.http.close(grace_s)
