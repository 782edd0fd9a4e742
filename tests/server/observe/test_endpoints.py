"""A node's HTTP port during a migration from plaintext to TLS, and its request size limit."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

import pytest
from aiohttp import web

from raftmq.common.tls.node_credentials import PLAIN_TEXT, NodeTls
from raftmq.config import parse
from raftmq.config.certificates import CertificateDirectory, make
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.net.tls_sniffing import PlainTextClients
from raftmq.protocols.listener import Listener
from raftmq.server.observe.http import BODY_BYTES_MAX
from raftmq.server.observe.http_listener import HttpFrontEnd
from raftmq.server.observe.node_components import NodeParts
from raftmq.testing.cluster_launcher import free_ports
from tests.server.observe.asking import ask, get

pytestmark = pytest.mark.extended

PLAIN = "cluster: c\nnodes: [{{id: 1, client_port: {}, peer_port: {}, http_port: {}, data: n1}}]"
TEXT = """
cluster: c
tls: {{allow_plain_text: true}}
nodes: [{{id: 1, client_port: {}, peer_port: {}, http_port: {}, data: n1}}]
"""


async def test_health_checks_work_with_and_without_tls(tmp_path: Path) -> None:
    cluster = parse(TEXT.format(*free_ports(3)), base=tmp_path)
    config = cluster.node(1)
    assert cluster.tls is not None
    assert config.tls_files is not None
    make(CertificateDirectory(cluster, cluster.tls))
    security = NodeTls(config.tls_files, 1, "c", accepts_both=True)
    clients = PlainTextClients()
    pages = Listener(HttpFrontEnd(NodeParts(config, CallCounts(), security=security)), security, clients)
    port = await pages.start("127.0.0.1", 0)
    context = ssl.create_default_context(cafile=cluster.tls.ca)
    try:
        for tls, noted in ((context, []), (None, ["127.0.0.1"]), (context, ["127.0.0.1"])):
            reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls)
            writer.write(get("/healthz"))
            assert (await reader.read()).startswith(b"HTTP/1.1 200")
            writer.close()
            assert clients.hosts() == noted, "who has yet to change to https"
            await pages.renew()
    finally:
        await pages.close(0)


async def test_http_request_body_above_the_limit_is_rejected(tmp_path: Path) -> None:
    async def size(request: web.Request) -> web.Response:
        return web.Response(text=str(len(await request.read())))

    config = parse(PLAIN.format(*free_ports(3)), base=tmp_path).node(1)
    front_end = HttpFrontEnd(NodeParts(config, CallCounts()), lambda: lambda routes: routes.add_post("/size", size))
    pages = Listener(front_end, PLAIN_TEXT)
    port = await pages.start("127.0.0.1", 0)
    try:
        for length, status in ((BODY_BYTES_MAX, b"200"), (BODY_BYTES_MAX + 1, b"413")):
            head = get("/size", "POST").replace(b"\r\n\r\n", b"\r\nContent-Length: %d\r\n\r\n" % length)
            assert (await ask(port, head + bytes(length))).split(b" ")[1] == status
    finally:
        await pages.close(0)
