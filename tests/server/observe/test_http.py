"""The responses of the HTTP listener, and its timeouts for slow clients."""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from structlog.testing import capture_logs

from raftmq.common.tls.node_credentials import PLAIN_TEXT
from raftmq.config import parse
from raftmq.node.net.interceptor import CallCounts
from raftmq.protocols.listener import Listener
from raftmq.server.observe import http
from raftmq.server.observe.http_listener import CONNECTIONS_MAX, HttpFrontEnd
from raftmq.server.observe.node_components import NodeParts
from tests.server.observe.asking import ask, get

CONFIG = parse("cluster: c\nnodes: [{id: 1, client_port: 1, peer_port: 2, http_port: 3, data: n1}]", base=Path()).node(
    1
)


async def page(_request: web.Request) -> web.Response:
    return web.Response(text="well\n")


async def broken(_request: web.Request) -> web.Response:
    raise ValueError("swordfish")


def serving(**pages: object) -> Listener:
    def add_routes(routes):
        for name, respond in {"page": page, "broken": broken, **pages}.items():
            routes.add_get(f"/{name}", respond)

    return Listener(HttpFrontEnd(NodeParts(CONFIG, CallCounts()), lambda: add_routes), PLAIN_TEXT)


@pytest.fixture
async def server() -> AsyncIterator[Listener]:
    server = serving()
    yield server
    await server.close(0)


@pytest.mark.parametrize("wildcard", ["::", "0.0.0.0", "*"])
async def test_wildcard_bind_listens_on_ipv4_and_ipv6(wildcard: str) -> None:
    server = serving()
    port = await server.start(wildcard, 0)
    families = ["127.0.0.1", "::1"] if socket.has_dualstack_ipv6() and _has_loopback_ipv6() else ["127.0.0.1"]
    second = serving()
    try:
        for address in families:
            _, writer = await asyncio.open_connection(address, port)
            writer.close()
        with pytest.raises(OSError, match="in use"):
            await second.start(wildcard, port)
    finally:
        await second.close(0)
        await server.close(0)


def _has_loopback_ipv6() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (get("/page?x=1"), b"200"),
        (b"GET /page HTTP/1.0\r\n\r\n", b"200"),  # as simple health checks ask
        (get("/"), b"404"),
        (get("/page/"), b"404"),
        (get("/page", "POST"), b"405"),
        (get("/../../etc/passwd"), b"404"),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", b"400"),
        (b"\x16\x03\x01\x02\x00\xff\xfe\r\n\r\n", b"400"),
        (get("/" + "x" * http.REQUEST_BYTES_MAX), b"400"),
        (b"x" * (4 * http.REQUEST_BYTES_MAX), b"400"),
    ],
)
async def test_http_requests_get_the_right_status_and_log_nothing(
    server: Listener, caplog: pytest.LogCaptureFixture, request_: bytes, status: bytes
) -> None:
    port = await server.start("127.0.0.1", 0)
    assert (await ask(port, request_)).split(b" ")[1] == status
    assert caplog.records == []  # or anybody could fill the node's log
    assert (await ask(port, get("/page"))).endswith(b"\r\n\r\nwell\n")


@pytest.mark.parametrize("value", ["secret" * 12_000, "secret\0"], ids=["too long", "malformed"])
async def test_http_error_response_does_not_echo_a_header(server: Listener, value: str) -> None:
    port = await server.start("127.0.0.1", 0)
    answer = await ask(port, f"GET /page HTTP/1.1\r\nHost: a\r\nCookie: {value}\r\n\r\n".encode())
    assert (answer.split(b" ")[1], b"secret" in answer) == (b"400", False)


async def test_header_size_limit_applies_per_request_and_excludes_the_body() -> None:
    async def size(request: web.Request) -> web.Response:
        return web.Response(text=f"{len(await http.read_body(request, http.BODY_BYTES_MAX))}\n")

    server = serving(size=size)
    body = b"x" * (2 * http.HEAD_BYTES_MAX)
    reader, writer = await asyncio.open_connection("127.0.0.1", await server.start("127.0.0.1", 0))
    start = b"GET /size HTTP/1.1\r\nHost: a\r\n"
    header = b"Other: %b\r\n" % (b"x" * 60_000)
    try:
        for _ in range(3):
            writer.write(start + header * 8 + b"Content-Length: %d\r\n\r\n%b" % (len(body), body))
            await reader.readuntil(b"\r\n\r\n%d\n" % len(body))
        writer.write(start + header * 30 + b"Connection: close\r\n\r\n")
        with contextlib.suppress(ConnectionError):
            assert await reader.read() == b""
    finally:
        writer.close()
        await server.close(0)


async def test_failing_http_handler_is_logged_and_returns_a_bare_500(server: Listener) -> None:
    port = await server.start("127.0.0.1", 0)
    with capture_logs() as logs:
        answer = await ask(port, get("/broken"))
    assert answer.startswith(b"HTTP/1.1 500 ")
    assert b"swordfish" not in answer
    assert [str(line["exc_info"]) for line in logs] == ["swordfish"]


async def test_incomplete_http_request_times_out(server: Listener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "REQUEST_TIMEOUT_S", 0.01)
    port = await server.start("127.0.0.1", 0)
    assert await ask(port, b"GET /page HTTP/1.1\r\n") == b""
    monkeypatch.undo()
    assert (await ask(port, get("/page"))).endswith(b"well\n")


async def test_idle_http_connections_do_not_lock_out_new_requests(server: Listener) -> None:
    """An orchestrator's health check must still get through."""
    port = await server.start("127.0.0.1", 0)
    silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(CONNECTIONS_MAX)]
    assert (await ask(port, get("/page"))).endswith(b"well\n")
    (oldest, _), (newest, writer) = silent[0], silent[-1]
    with contextlib.suppress(ConnectionResetError):
        assert await oldest.read() == b""
    writer.write(get("/page"))
    assert (await newest.read()).endswith(b"well\n")
    for _, writer in silent:
        writer.close()


async def test_http_request_above_the_concurrency_limit_gets_503(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "REQUESTS_MAX", 1)
    asked = asyncio.Event()
    may_answer = asyncio.Event()

    async def slow(_request: web.Request) -> web.Response:
        asked.set()
        await may_answer.wait()
        return web.Response(text="late\n")

    server = serving(slow=slow)
    port = await server.start("127.0.0.1", 0)
    first = asyncio.create_task(ask(port, get("/slow")))
    await asked.wait()
    assert b" 503 " in await ask(port, get("/page"))
    may_answer.set()
    assert (await first).endswith(b"late\n")
    await server.close(0)


async def test_liveness_probe_gets_the_usual_response_without_a_handler(
    server: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = await server.start("127.0.0.1", 0)
    usual = await ask(port, get("/healthz?query"))
    monkeypatch.delattr(http.HttpConnection, "begin")  # every handler fails now
    prompt = await ask(port, get("/healthz"))
    assert prompt.startswith(b"HTTP/1.1 200 OK\r\n")
    assert set(prompt.splitlines()) == {line for line in usual.splitlines() if not line.startswith(b"Date: ")}


@pytest.mark.parametrize(
    ("parts", "statuses"),
    [
        ([b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n", get("/healthz")], [b"200", b"200"]),
        ([b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n" + get("/none")], [b"200", b"404"]),
        ([b"GET /none?", get("/healthz")], [b"400"]),
        ([get("/healthz")[:-2], b"\r\n"], [b"200"]),
    ],
    ids=["kept alive", "pipelined", "inside another request", "in two parts"],
)
async def test_requests_that_resemble_a_liveness_probe_are_parsed_as_usual(
    server: Listener, parts: list[bytes], statuses: list[bytes]
) -> None:
    port = await server.start("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    for part in parts:
        writer.write(part)
        await ask(port, get("/page"))  # the server has read the part by then
    assert re.findall(rb"HTTP/1\.. (\d+) ", await reader.read()) == statuses
    writer.close()


async def test_http_listener_close_drops_connections_and_frees_the_port(server: Listener) -> None:
    port = await server.start("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    assert (await ask(port, get("/page"))).endswith(b"well\n")
    await server.close(0)
    await server.close(0)
    assert await reader.read() == b""
    writer.close()
    again = serving()
    assert await again.start("127.0.0.1", port) == port
    await again.close(0)
