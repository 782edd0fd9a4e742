"""Which origins may use the console's API."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from raftmq.config import parse
from raftmq.server.console.gateway import Gateway

NODE = "cluster: c\ninsecure: true\nnodes: [{id: 1, host: mq1, client_port: 1, peer_port: 2, http_port: 3, data: d}]\n"
SAME = {"Sec-Fetch-Site": "same-origin"}
CROSS = {"Sec-Fetch-Site": "cross-site"}
JSON = {"Content-Type": "application/json"}


async def rejection_text(host: str, headers: dict[str, str]) -> str:
    """Return why the request was rejected, or an empty string if it was accepted."""
    observed: Any = SimpleNamespace(config=parse(NODE).node(1))

    async def page(_request: web.Request) -> web.Response:
        return web.Response()

    request = make_mocked_request("POST", "/api/session", headers={"Host": host, **JSON, **headers})
    return (await Gateway(observed).with_request_checks(page)(request)).text or ""


@pytest.mark.parametrize(
    ("host", "headers", "refused"),
    [
        ("mq1:3", {"Origin": "http://mq1:3"}, ""),
        ("10.0.0.1:3", {"Origin": "http://10.0.0.1:3"}, ""),
        ("10.0.0.1:3", {}, ""),  # a program
        ("127.0.0.1:3", SAME | {"Origin": "https://mq.example"}, ""),  # a proxy that asks by the node's address
        ("mq.example", SAME | {"Origin": "https://mq.example"}, ""),  # one that hands on the browser's name
        ("mq1:3", CROSS | {"Origin": "https://mq.example"}, "cross-site requests"),
        ("mq1:3", {"Sec-Fetch-Site": "same-site", "Origin": "https://mq1:3"}, "cross-site requests"),
        ("mq1:3", {"Origin": "https://mq.example"}, "proxy_set_header"),  # nobody says that it is the same site
        ("mq1:3", SAME | {"Origin": "http://evil.example"}, "proxy_set_header"),  # its name may lead to the proxy
        ("mq1:3", SAME | {"Origin": "null"}, "proxy_set_header"),
        ("evil.example", SAME | {"Origin": "http://evil.example"}, "is not a host name of this node"),
        ("evil.example", SAME, "is not a host name of this node"),
        ("mq1:3", {"Content-Type": "text/plain"}, "must be application/json"),
    ],
)
async def test_console_api_rejects_foreign_origins_and_hosts(host: str, headers: dict[str, str], refused: str) -> None:
    text = await rejection_text(host, headers)
    assert refused in text if refused else not text
