"""The node's HTTP listener. It is open from before the disk is opened until after it is closed.

The pages are loaded for the first client, because aiohttp and the Prometheus library take 15 MB, and a third as long to
import as everything else.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftmq.node.net.lazy_listener import LazyPort
from raftmq.node.net.tls_sniffing import PlainTextClients
from raftmq.server.listeners import ClientListener, client_listeners
from raftmq.server.observe.node_components import NodeParts

if TYPE_CHECKING:
    from raftmq.server.observe.endpoints import AddRoutes, Pages

CONNECTIONS_MAX = 128
"""The maximum number of open connections. Beyond it, the connection that has been idle longest is closed."""


class HttpPort:
    def __init__(
        self,
        observed: NodeParts,
        further: Callable[[], AddRoutes] | None = None,
        plain_text: PlainTextClients | None = None,
        listener: ClientListener | None = None,
        api: Callable[[], AddRoutes] | None = None,
    ) -> None:
        """Create the HTTP listener. Unauthorized clients see only what load balancers need.
        `further` runs on a thread, loads additional pages and returns a function that adds their routes. For
        `plain_text`, see `ClientPort`. The port is that of `listener`, by default the node's own. `api` is like
        `further`, for routes that are served even without the console."""
        self._listener = listener or client_listeners(observed.config, observed.security)[0]
        self._observed = observed
        self._further = further
        self._api = api
        self._port = LazyPort(
            lambda: asyncio.to_thread(self._load),
            self._listener.security,
            2 * CONNECTIONS_MAX,
            plain_text,
            allow_anonymous=True,
        )

    async def start(self) -> int:
        """Listen, and return the port. Raises OSError."""
        return await self._port.open(self._listener.host, self._listener.ports["http_port"])

    async def renew(self) -> None:
        await self._port.renew()

    async def close(self) -> None:
        if (pages := await self._port.close()) is not None:
            pages.close()

    def _load(self) -> Pages:
        """Import and build the pages. This runs on a thread, because it would block the event loop for too long."""
        from raftmq.server.observe.endpoints import Pages

        further, api = (None if load is None else load() for load in (self._further, self._api))
        return Pages(self._observed, further, self._listener.profile, api)
