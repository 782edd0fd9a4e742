"""Which probe results prove that a process is gone, tested on real sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest_asyncio

from raftmq.node.transport.liveness_probe import ProbeResult, probe

from .nodes import TIMEOUT_S, Node

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@pytest_asyncio.fixture
async def node() -> AsyncIterator[Node]:
    node = await Node(1).start()
    yield node
    await node.stop()


async def listen(handler: Handler) -> tuple[asyncio.Server, int]:
    server = await asyncio.start_server(handler, "127.0.0.1", 0)
    return server, server.sockets[0].getsockname()[1]


async def test_peer_liveness_probe_reports_a_running_node_as_alive(node: Node) -> None:
    assert await probe("127.0.0.1", node.port, TIMEOUT_S) is ProbeResult.ALIVE


async def test_peer_liveness_probe_reports_a_host_alive_if_any_of_its_addresses_answers(node: Node) -> None:
    """``localhost`` may be two addresses, of which the node listens on one."""
    assert await probe("localhost", node.port, TIMEOUT_S) is ProbeResult.ALIVE


async def test_peer_liveness_probe_reports_the_process_dead_on_a_refused_connection(node: Node) -> None:
    await node.stop()
    assert await probe("127.0.0.1", node.port, TIMEOUT_S) is ProbeResult.GONE
    assert await probe("localhost", node.port, TIMEOUT_S) is ProbeResult.GONE


async def test_peer_liveness_probe_reports_the_process_dead_if_closed_before_the_http2_preface() -> None:
    """A proxy does this when its upstream refuses the connection."""

    async def close(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    server, port = await listen(close)
    assert await probe("127.0.0.1", port, TIMEOUT_S) is ProbeResult.GONE
    server.close()


async def test_peer_liveness_probe_reports_the_process_dead_if_reset_before_the_http2_preface() -> None:
    async def reset(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.transport.abort()

    server, port = await listen(reset)
    assert await probe("127.0.0.1", port, TIMEOUT_S) is ProbeResult.GONE
    server.close()


async def test_peer_liveness_probe_reports_unknown_for_a_silent_server() -> None:
    began = asyncio.Event()
    ended = asyncio.Event()

    async def stay_silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        began.set()
        await reader.read()
        writer.close()
        ended.set()

    server, port = await listen(stay_silent)
    while not began.is_set():  # on a busy machine the time may be over before there is a connection
        assert await probe("127.0.0.1", port, timeout_s=0.05) is ProbeResult.UNKNOWN
    await asyncio.wait_for(ended.wait(), TIMEOUT_S)  # the probe has left nothing open
    server.close()


async def test_peer_liveness_probe_reports_unknown_for_an_unresolvable_host() -> None:
    assert await probe("no-such-host.invalid", 1, TIMEOUT_S) is ProbeResult.UNKNOWN
