"""A client that cannot connect gets an error that explains why.

These tests use real sockets. tests/integration/test_mutual_tls.py covers the errors of secured clusters.
"""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path
from typing import cast

import grpc
import pytest
from grpc import aio

import raftmq
from raftmq.common.tls.certificate_authority import Authority, CertificateUsage
from raftmq.common.tls.diagnosis import find_tls_problem
from raftmq.errors import TlsFailed, WrongPort

from .files import write_client

AUTHORITY = Authority.create("tests")


def _serving(names: tuple[str, ...], days: float = 9) -> grpc.ServerCredentials:
    pems = AUTHORITY.issue("a node", names, CertificateUsage.NODE, days)
    return grpc.ssl_server_credentials([(pems.key, pems.certificate)])


class _Console(asyncio.Protocol):
    """Responds to any input as an HTTP server does."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._transport.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        self._transport.close()


class _Kafka(_Console):
    """Answers requests of Kafka's protocol, and closes for all else."""

    def data_received(self, data: bytes) -> None:
        if len(data) == 4 + int.from_bytes(data[:4], "big"):
            self._transport.write(data)
        self._transport.close()


class _ProxyWithoutBackend(_Console):
    """Closes the connection on any input, as a proxy does when its node is down."""

    def data_received(self, data: bytes) -> None:
        self._transport.close()


@pytest.mark.parametrize("tls", [False, True])
@pytest.mark.parametrize("port", [_Console, _Kafka])
async def test_connecting_to_an_http_or_kafka_port_raises_wrong_port(
    tmp_path: Path, port: type[asyncio.Protocol], tls: bool
) -> None:
    context = None
    mine = None
    if tls:
        mine = write_client(tmp_path / "me.pem", AUTHORITY)
        pair = AUTHORITY.issue("n", ("127.0.0.1",), CertificateUsage.NODE)
        (tmp_path / "pair.pem").write_bytes(pair.key + pair.certificate)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(tmp_path / "pair.pem")
    server = await asyncio.get_running_loop().create_server(port, "127.0.0.1", 0, ssl=context)
    async with server:
        with pytest.raises(WrongPort, match="client_port"):
            async with raftmq.connect(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", tls=mine):
                pass


async def test_port_that_closes_silently_is_not_diagnosed_as_the_wrong_port() -> None:
    server = await asyncio.get_running_loop().create_server(_ProxyWithoutBackend, "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        assert await asyncio.to_thread(find_tls_problem, "127.0.0.1", port, None) == ""


@pytest.mark.parametrize(
    "credentials, reason",
    [
        (None, "does not speak TLS at this port"),
        (_serving(("127.0.0.1",), days=-0.01), "certificate has expired"),
        (_serving(("elsewhere.test",)), "not valid for '127.0.0.1'"),
    ],
    ids=["plain text", "expired", "another name"],
)
async def test_tls_error_says_whether_the_server_is_plaintext_expired_or_has_the_wrong_hostname(
    tmp_path: Path, credentials: grpc.ServerCredentials | None, reason
) -> None:
    server = aio.server()
    if credentials is None:
        port = server.add_insecure_port("127.0.0.1:0")
    else:
        port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    try:
        with pytest.raises(TlsFailed, match=reason):
            async with raftmq.connect(f"127.0.0.1:{port}", tls=write_client(tmp_path / "me.pem", AUTHORITY)):
                pass
    finally:
        await server.stop(None)
