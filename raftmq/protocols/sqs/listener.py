"""Listens for clients of Amazon SQS. What answers them is loaded when the first one comes: aiohttp alone is over 10 MB.
While the cluster accepts TLS and plain text, so does this port."""

from __future__ import annotations

import asyncio
from importlib import import_module
from typing import TYPE_CHECKING

from raftmq.common.tls.node import Security
from raftmq.node.net.lazy_listener import LazyDoor
from raftmq.node.net.tls_sniffing import PlainTextClients
from raftmq.protocols.sqs.context import Parts

if TYPE_CHECKING:
    from raftmq.protocols.sqs.handler import SqsPort


class SqsDoor:
    """`listen_at`: host and port."""

    def __init__(
        self,
        parts: Parts,
        listen_at: tuple[str, int],
        connections_max: int,
        security: Security,
        plain_text: PlainTextClients,
    ) -> None:
        self._parts = parts
        self._listen_at = listen_at
        self._connections_max = connections_max
        self._door = LazyDoor(self._load, security, connections_max, plain_text)

    async def start(self) -> None:
        """Raises OSError."""
        await self._door.open(*self._listen_at)

    async def renew(self) -> None:
        """Take new certificates into use, for new connections."""
        await self._door.renew()

    async def close(self, grace_s: float) -> None:
        """Answer the requests under way; polls that wait, with no messages."""
        if (port := await self._door.close()) is not None:
            await port.close(grace_s)

    async def _load(self) -> SqsPort:
        await asyncio.to_thread(import_module, "raftmq.protocols.sqs.handler")
        from raftmq.protocols.sqs.handler import SqsPort

        return SqsPort(self._parts, self._connections_max)
