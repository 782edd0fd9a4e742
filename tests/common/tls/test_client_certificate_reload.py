"""A running client picks up a certificate from a new CA. The test uses real sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import grpc
import pytest
from grpc import aio

from raftmq.client.net.connection import Address, NodeChannel
from raftmq.common import rpc_methods
from raftmq.common.tls.certificate_authority import Authority, CertificateUsage
from raftmq.common.tls.client import Credentials
from raftmq.errors import Unavailable, Unimplemented
from raftmq.v1 import broker_pb2

from .files import write_client

pytestmark = pytest.mark.extended


@asynccontextmanager
async def _node(authority: Authority, port: int = 0) -> AsyncIterator[int]:
    """Run a gRPC server without methods that accepts only this CA's clients."""
    pems = authority.issue("a node", ("127.0.0.1",), CertificateUsage.NODE)
    credentials = grpc.ssl_server_credentials([(pems.key, pems.certificate)], pems.roots, True)
    server = aio.server()
    port = server.add_secure_port(f"127.0.0.1:{port}", credentials)
    await server.start()
    yield port
    await server.stop(None)


async def _reach(channel: NodeChannel) -> None:
    """Ask until the node answers, as clients do."""
    while True:
        try:
            await channel.call(rpc_methods.GET_SERVER_INFO, broker_pb2.GetServerInfoRequest(), timeout_ms=5_000)
        except Unimplemented:
            return
        except Unavailable:
            await asyncio.sleep(0.01)


async def test_all_client_connections_pick_up_a_renewed_certificate(tmp_path: Path) -> None:
    old = Authority.create("old")
    new = Authority.create("new")
    credentials = Credentials(write_client(tmp_path / "me.pem", old))
    async with asyncio.timeout(60), AsyncExitStack() as after:
        async with AsyncExitStack() as before:
            ports = [await before.enter_async_context(_node(old)) for _ in range(3)]
            channels = [NodeChannel(Address("127.0.0.1", port), None, credentials) for port in ports]
            for channel in channels:
                after.push_async_callback(channel.close)
                await _reach(channel)
        write_client(tmp_path / "me.pem", new)
        for port in ports:
            await after.enter_async_context(_node(new, port))
        for channel in channels:
            await _reach(channel)
