"""Tests the toxiproxy-server behaviour that experiments rely on, which must hold in each of its versions."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftmq.testing.chaos.faults import proxy_probe
from raftmq.testing.chaos.proxies import HOLD, Proxies, Stream, Toxic, why_missing
from raftmq.testing.cluster_launcher import HOST, free_ports

pytestmark = [pytest.mark.integration, pytest.mark.skipif(why_missing() is not None, reason=str(why_missing()))]
BOTH: tuple[Stream, ...] = ("upstream", "downstream")


@pytest.fixture
async def proxies(tmp_path: Path) -> AsyncIterator[Proxies]:
    """One proxy, ``echo``, in front of an echo server."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            while data := await reader.read(65536):
                writer.write(data)

    async with await asyncio.start_server(echo, HOST, 0) as server:
        (port,) = free_ports(1)
        found = await Proxies.start({"echo": (port, server.sockets[0].getsockname()[1])}, tmp_path / "log")
        try:
            yield found
        finally:
            await found.stop()


async def connected(proxies: Proxies) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """A connection that has carried something both ways."""
    reader, writer = await asyncio.open_connection(HOST, proxies.listen["echo"])
    writer.write(b"hello")
    assert await reader.readexactly(5) == b"hello"
    return reader, writer


@pytest.mark.parametrize("stream", BOTH)
async def test_proxy_delivers_held_bytes_in_order_after_release(proxies: Proxies, stream: Stream) -> None:
    reader, writer = await connected(proxies)
    held = [Toxic("echo", HOLD, stream, {})]
    await proxies.add(held)
    sent = b"".join(number.to_bytes(4) for number in range(50_000))
    writer.write(sent)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.read(1), 0.2)
    await proxies.remove(held)
    assert await reader.readexactly(len(sent)) == sent
    writer.close()


async def test_toxiproxy_toxic_that_buffers_traffic_can_be_removed_after_its_connection_died(proxies: Proxies) -> None:
    _, writer = await connected(proxies)
    held = [Toxic("echo", HOLD, stream, {}) for stream in BOTH]
    await proxies.add(held)
    writer.write(bytes(100_000))
    await writer.drain()
    writer.transport.abort()
    await proxies.remove(held)
    assert await proxies.active_toxics("echo") == {}
    _, another = await connected(proxies)
    another.close()


async def test_black_hole_proxy_passes_no_bytes(proxies: Proxies) -> None:
    await proxies.add([Toxic("echo", "timeout", "upstream", {"timeout": 0})])
    seen = await proxy_probe.probe_port(proxies.listen["echo"], 0.2)
    assert (seen.connected, seen.bytes) == (True, 0)
