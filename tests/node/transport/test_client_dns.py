"""How soon a client resolves a name again after its address changes, as when a pod restarts.

For nodes, see ``test_resolver.py``.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import AsyncIterator

import pytest
from grpc import ChannelConnectivity, aio

from raftmq.client.net.connection import CHANNEL_OPTIONS

pytestmark = pytest.mark.extended

GRPC_WOULD_WAIT_S = 30.0
A_RECORD = 1


class FakeDnsServer(asyncio.DatagramProtocol):
    """A DNS server that has the same address for every name."""

    def __init__(self) -> None:
        self.address = "127.0.0.1"
        self.asked_at: list[float] = []
        self._transport: asyncio.DatagramTransport | None = None

    def connection_made(self, transport: asyncio.DatagramTransport) -> None:  # type: ignore[override]
        self._transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str | object, int]) -> None:
        end = data.index(0, 12) + 5  # after the name: its type and its class
        answer = b""
        if data[end - 4 : end - 2] == struct.pack(">H", A_RECORD):
            self.asked_at.append(asyncio.get_running_loop().time())
            answer = struct.pack(">HHHIH", 0xC00C, A_RECORD, 1, 0, 4) + socket.inet_aton(self.address)
        assert self._transport is not None
        counts = struct.pack(">HHHHH", 0x8180, 1, 1 if answer else 0, 0, 0)
        self._transport.sendto(data[:2] + counts + data[12:end] + answer, addr)


@pytest.fixture
async def dns_server() -> AsyncIterator[tuple[FakeDnsServer, int]]:
    transport, dns_server = await asyncio.get_running_loop().create_datagram_endpoint(
        FakeDnsServer, local_addr=("127.0.0.1", 0)
    )
    yield dns_server, transport.get_extra_info("sockname")[1]
    transport.close()


async def test_client_resolves_a_changed_dns_name_sooner_than_the_grpc_default(
    dns_server: tuple[FakeDnsServer, int],
) -> None:
    server = aio.server()
    port = server.add_insecure_port("127.0.0.2:0")
    await server.start()
    dns, dns_port = dns_server
    async with aio.insecure_channel(
        f"dns://127.0.0.1:{dns_port}/node-1.test:{port}", options=CHANNEL_OPTIONS
    ) as channel:
        state = channel.get_state(try_to_connect=True)
        while state is not ChannelConnectivity.READY:
            if state is ChannelConnectivity.TRANSIENT_FAILURE:
                dns.address = "127.0.0.2"
            await channel.wait_for_state_change(state)
            state = channel.get_state(try_to_connect=True)
    await server.stop(grace=None)
    first = dns.asked_at[0]
    second = dns.asked_at[-1]
    assert 0 < second - first < GRPC_WOULD_WAIT_S - 1
