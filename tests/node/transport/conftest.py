"""Two nodes, the first of which knows the second."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest_asyncio

from raftmq.common.ids import NodeId

from .nodes import Node


@pytest_asyncio.fixture
async def pair() -> AsyncIterator[tuple[Node, Node]]:
    one, two = await Node(1).start(), await Node(2).start()
    one.transport.set_peers({NodeId(2): ("127.0.0.1", two.port)})
    yield one, two
    await one.stop()
    await two.stop()
