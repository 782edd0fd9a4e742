"""The node's HTTP listener. It starts before the node opens its storage, and stops after the storage is closed.

The pages are loaded for the first client, because aiohttp and the Prometheus library take 15 MB, and a third as long to
import as everything else.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftmq.protocols.listener import ConnectionRegistry, FrontEnd
from raftmq.server.observe import health
from raftmq.server.observe.node_components import NodeParts

if TYPE_CHECKING:
    from raftmq.server.observe.endpoints import AddRoutes, MonitoringEndpoints
    from raftmq.server.observe.http import HttpConnection, HttpServer

CONNECTIONS_MAX = 128
"""The maximum number of open connections. Beyond it, the connection that has been idle longest is closed."""


class HttpFrontEnd(FrontEnd):
    """Serves health checks, metrics and the console. Unauthorized clients see only what load balancers need.

    `further` runs on a thread, loads additional pages and returns a function that adds their routes. `api` does
    the same for routes that are served even without the console.
    """

    allows_anonymous = True
    spare_connections = CONNECTIONS_MAX

    def __init__(
        self,
        observed: NodeParts,
        further: Callable[[], AddRoutes] | None = None,
        api: Callable[[], AddRoutes] | None = None,
    ) -> None:
        self.connections: ConnectionRegistry[HttpConnection] = ConnectionRegistry("http", CONNECTIONS_MAX)
        self._node_parts = observed
        self._load_console_routes = further
        self._load_management_routes = api
        self._pages: MonitoringEndpoints | None = None
        self._server: HttpServer | None = None

    async def load(self) -> None:
        self._pages = await asyncio.to_thread(self._build_endpoints)
        from raftmq.server.observe.http import HttpServer

        self._server = await HttpServer.create(self._pages.application(), self.connections)

    def accept(self) -> asyncio.BaseProtocol:
        assert self._server is not None, "it is loaded before the first connection"
        return self._server.accept(lambda: health.live(self._node_parts.state()))

    async def close(self, grace_s: float) -> None:
        """Close all connections without waiting: the node has stopped by now, so it cannot answer anything."""
        if self._server is not None:
            await self._server.close()
        if self._pages is not None:
            self._pages.close()

    def _build_endpoints(self) -> MonitoringEndpoints:
        """Import and build the HTTP handlers. This would block the event loop for too long, so it runs on a thread."""
        from raftmq.server.observe.endpoints import MonitoringEndpoints

        further, api = (
            None if load is None else load() for load in (self._load_console_routes, self._load_management_routes)
        )
        return MonitoringEndpoints(self._node_parts, further, api)
