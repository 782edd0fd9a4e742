"""The node's http port. It listens from before the node's disk is open until after it is closed, but its pages are
loaded for its first visitor: aiohttp and Prometheus's library take 15 MB, and as long to import as a third of all else.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftmq.node.net.lazy_listener import LazyDoor
from raftmq.node.net.tls_sniffing import PlainTextClients
from raftmq.server.observe.observed import NodeParts

if TYPE_CHECKING:
    from raftmq.server.observe.pages import AddRoutes, Pages

CONNECTIONS_MAX = 128
"""Open at the same time. Of more, the connection that has been silent for longest ends."""


class HttpPort:
    def __init__(
        self,
        observed: NodeParts,
        further: Callable[[], AddRoutes] | None = None,
        plain_text: PlainTextClients | None = None,
    ) -> None:
        """Strangers get no more than load balancers need. `further`: loads other pages, on a thread, and returns what
        adds their routes. `plain_text`: see `Door`."""
        self._observed = observed
        self._further = further
        self._door = LazyDoor(
            lambda: asyncio.to_thread(self._load), observed.security, 2 * CONNECTIONS_MAX, plain_text,
            for_strangers=True,
        )  # fmt: skip

    async def start(self) -> int:
        """Listen, and return the port. Raises OSError."""
        address = self._observed.config.http_bind
        return await self._door.open(address.host, address.port)

    async def renew(self) -> None:
        await self._door.renew()

    async def close(self) -> None:
        if (pages := await self._door.close()) is not None:
            pages.close()

    def _load(self) -> Pages:
        """Takes longer than the event loop may stand still."""
        from raftmq.server.observe.pages import Pages

        return Pages(self._observed, None if self._further is None else self._further())
