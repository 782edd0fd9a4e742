"""Fixtures for two nodes, where the first knows the address of the second."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from raftmq.common.ids import NodeId
from raftmq.node.transport import peer_rpc_client

from .nodes import TIMEOUT_S, Node


@pytest.fixture(autouse=True)
def long_connect_timeout(monkeypatch):
    """These tests do not retry a call as a node would, so a stall of the machine must not time out its connection."""
    monkeypatch.setattr(peer_rpc_client, "CONNECT_TIMEOUT_S", TIMEOUT_S)


@pytest_asyncio.fixture
async def pair() -> AsyncIterator[tuple[Node, Node]]:
    one = await Node(1).start()
    two = await Node(2).start()
    one.transport.set_peers({NodeId(2): ("127.0.0.1", two.port)})
    yield one, two
    await one.stop()
    await two.stop()
