"""Tests a listener that creates its server when the first client connects."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable

import pytest
import uvloop
from structlog.testing import capture_logs

from raftmq.node.net import lazy_listener
from raftmq.node.net.lazy_listener import LazyListener
from raftmq.node.net.tcp import PortListener

HOST = "127.0.0.1"


class Greeter(PortListener):
    def __init__(self) -> None:
        super().__init__(lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), self._greet), None, 1)

    async def _greet(self, _reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"hello")
        writer.close()


async def read_greeting(port: int) -> bytes:
    reader, writer = await asyncio.open_connection(HOST, port)
    with contextlib.closing(writer), contextlib.suppress(ConnectionResetError):
        return await reader.read()
    return b""


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_lazy_listener_binds_its_port_at_once_and_creates_one_server_on_the_first_connection(
    loop: Callable[[], asyncio.AbstractEventLoop],
) -> None:
    made = []

    async def make() -> Greeter:
        made.append(await asyncio.to_thread(Greeter))
        return made[-1]

    async def run() -> None:
        listener = LazyListener(make)
        port = await listener.start(HOST, 0)
        with pytest.raises(OSError, match="in use"):
            await LazyListener(make).start(HOST, port)
        await listener.renew()
        assert made == []
        assert await asyncio.gather(*(read_greeting(port) for _ in range(5))) == [b"hello"] * 5
        assert (await read_greeting(port), len(made)) == (b"hello", 1)
        await listener.close()
        with pytest.raises(ConnectionRefusedError):
            await read_greeting(port)

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(run())


async def test_lazy_listener_retries_after_server_creation_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lazy_listener, "AGAIN_S", 0)
    failures = [ImportError("no such module")]

    async def make() -> Greeter:
        if failures:
            raise failures.pop()
        return Greeter()

    listener = LazyListener(make)
    port = await listener.start(HOST, 0)
    with capture_logs() as logs:
        assert [await read_greeting(port), await read_greeting(port)] == [b"", b"hello"]
    assert [(line["event"], line["port"]) for line in logs] == [("a port cannot be served", port)]
    await listener.close()


async def test_lazy_listener_closes_without_waiting_for_server_creation() -> None:
    asked = asyncio.Event()

    async def make() -> Greeter:
        asked.set()
        return await asyncio.Future()

    listener = LazyListener(make)
    port = await listener.start(HOST, 0)
    visitor = asyncio.create_task(read_greeting(port))
    await asked.wait()
    await listener.close()
    await listener.close()
    assert await visitor == b""


@pytest.mark.parametrize("turns", range(8))
async def test_lazy_listener_frees_its_port_whenever_it_is_closed(turns: int) -> None:
    async def make() -> Greeter:
        return Greeter()

    listener = LazyListener(make)
    port = await listener.start(HOST, 0)
    with socket.create_connection((HOST, port)):
        for _ in range(turns):
            await asyncio.sleep(0)
        await listener.close()
        with pytest.raises(ConnectionRefusedError):
            await read_greeting(port)
