"""The connection limit, the keepalive and the rejection of clients that all front ends share."""

from __future__ import annotations

import asyncio
import socket
import sys
from contextlib import closing

import pytest
from structlog.testing import capture_logs

from raftmq.common.tls.node_credentials import PLAIN_TEXT
from raftmq.node.broker.dispatch.connection_table import ConnectionTable
from raftmq.node.net.listener_info import ListenerProfile
from raftmq.node.net.tcp import PortListener
from raftmq.node.scheduling.scheduler import Scheduler
from raftmq.protocols.listener import ConnectionRegistry, FrontEnd, Listener


class FakeConnection:
    is_aborted = False

    def abort(self) -> None:
        self.is_aborted = True


async def test_listener_at_its_connection_limit_closes_the_longest_idle_one_to_admit_another() -> None:
    registry = ConnectionRegistry[FakeConnection]("sqs", 3)
    busy, recent, oldest, new = connections = [FakeConnection() for _ in range(4)]
    for connection in (busy, recent, oldest):
        assert registry.admit(connection, "10.0.0.1")
    for connection in (busy, oldest, recent):
        registry.mark_idle(connection)
    registry.mark_busy(busy)
    assert registry.admit(new, "10.0.0.1")
    assert [connection for connection in connections if connection.is_aborted] == [oldest]
    assert list(registry) == [busy, recent, new]


async def test_connection_limit_without_idle_connections_rejects_and_warns_once() -> None:
    registry = ConnectionRegistry[FakeConnection]("amqp", 1)
    first = FakeConnection()
    assert registry.admit(first, "10.0.0.1")
    with capture_logs() as logged:
        for number in range(2, 100):
            late = FakeConnection()
            assert not registry.admit(late, f"10.0.0.{number}")
            assert late.is_aborted
    (line,) = logged
    assert (line["log_level"], line["protocol"], line["limit"], line["host"]) == ("warning", "amqp", 1, "10.0.0.2")
    registry.discard(first)
    assert registry.admit(FakeConnection(), "10.0.0.1")


@pytest.mark.skipif(sys.platform != "linux", reason="other systems name the socket options differently")
async def test_accepted_connection_is_probed_after_the_configured_silence_for_a_minute() -> None:
    accepted = asyncio.get_running_loop().create_future()

    class Server(asyncio.Protocol):
        def connection_made(self, transport):
            accepted.set_result(transport)

    listener = PortListener(Server, None, 1.0, ListenerProfile(keepalive_ms=7_000))
    with socket.create_connection(("127.0.0.1", await listener.start("127.0.0.1", 0))):
        transport = await accepted
        option = transport.get_extra_info("socket").getsockopt
        assert option(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert option(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 7
        assert option(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL) * option(socket.IPPROTO_TCP, socket.TCP_KEEPCNT) == 60
        transport.abort()
    await listener.close()


class Greeter(FrontEnd, asyncio.Protocol):
    connections = ConnectionRegistry("kafka", 1)

    def accept(self) -> asyncio.BaseProtocol:
        return self

    def connection_made(self, transport):
        transport.write(b"hello")
        transport.close()

    async def close(self, grace_s: float) -> None:
        pass


async def until(condition) -> None:
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0)


async def read_greeting(port: int) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        return await reader.read()


@pytest.mark.parametrize("was_used", [False, True])
async def test_port_is_closed_while_clients_are_refused_and_reopens_once_it_is_free(was_used, monkeypatch) -> None:
    monkeypatch.setattr("raftmq.protocols.listener.REOPEN_PAUSE_S", 0)
    connections = ConnectionTable(Scheduler())
    listener = Listener(Greeter(), PLAIN_TEXT)
    port = await listener.start("127.0.0.1", 0)
    following = asyncio.create_task(listener.close_ports_while_rejecting(connections))
    if was_used:
        await read_greeting(port)
    connections.set_rejection_reason("cut off")
    await until(lambda: not listener.is_open)
    with pytest.raises(ConnectionRefusedError):
        await read_greeting(port)
    with socket.create_server(("127.0.0.1", port)), capture_logs() as logged:
        connections.set_rejection_reason("")
        await until(lambda: bool(logged))
        assert not listener.is_open
    await until(lambda: listener.is_open)
    assert await read_greeting(port) == b"hello"
    following.cancel()
    await listener.close(0)
