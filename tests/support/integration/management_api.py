"""A client of RabbitMQ's management API, and a real node with TLS and ACLs that serves it."""

from __future__ import annotations

import base64
import json
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
from yarl import URL

from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.config import load
from tests.integration.clusters import end, free_ports
from tests.integration.workload import until_logged
from tests.support.cli.subprocesses import run

CONFIGURATION = """
cluster: shop
tls:
console: {console}
definitions: export.json
permissions: {{administrators: [root, admin]}}
limits: {{free_space_bytes: 0}}
nodes:
  - {{id: 1, host: 127.0.0.1, client_port: {}, peer_port: {}, http_port: {}, data: n1,
     listeners: {{apps: {{amqp_port: {}, tls: false, allow_plain_text_passwords: true}}}}}}
"""


@dataclass
class Node:
    url: str
    amqp_port: int = 0
    tls: ssl.SSLContext | bool = False
    login: str = "root:root"
    location: str = ""
    """The Location header of the last response."""

    async def request(
        self,
        path: str,
        login: str | None = None,
        method: str = "GET",
        body: object = None,
        headers: Mapping[str, str] | None = None,
    ) -> tuple[int, Any]:
        """Return the status and the parsed body. A `body` that is not bytes is sent as JSON."""
        login = self.login if login is None else login
        sent = {"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"} if login else {}
        sent |= {"Content-Type": "application/json", **(headers or {})}
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        url = URL(f"{self.url}/api/{path}", encoded=True)
        async with aiohttp.ClientSession() as session:
            response = await session.request(method, url, data=data, headers=sent, ssl=self.tls)
            self.location = response.headers.get("Location", "")
            return response.status, json.loads(await response.read() or "null")

    async def get(self, path: str, login: str | None = None) -> Any:
        status, body = await self.request(path, login)
        assert status == 200, body
        return body

    async def write(self, line: str, body: object = None, login: str | None = None) -> Any:
        """Send a request such as "PUT vhosts/live", which must succeed."""
        method, path = line.split()
        status, reply = await self.request(path, login, method, body)
        assert status in (200, 201, 204), (line, status, reply)
        return reply

    async def status(self, line: str, body: object = None, login: str | None = None, **headers: str) -> int:
        method, path = line.split()
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return (await self.request(path, login, method, body, named))[0]


@asynccontextmanager
async def secured_node(folder: Path, export: Mapping[str, Any], *, console: bool) -> AsyncIterator[Node]:
    """Run a node that loads RabbitMQ's definitions `export` at its start."""
    *_, http_port, amqp_port = ports = free_ports(4)
    (file := folder / "cluster.yml").write_text(CONFIGURATION.format(*ports, console=json.dumps(console)))
    (folder / "export.json").write_text(json.dumps(export))
    await run(folder, "certs", "create")
    cluster = LocalCluster(load(file), config_file=file)
    tls = ssl.create_default_context(cafile=cluster.config.node(NodeId(1)).tls_files.roots)
    try:
        await cluster.start_all()
        await cluster.wait_ready()
        await until_logged(cluster, NodeId(1), lambda log: "definitions applied" in log)
        yield Node(f"https://127.0.0.1:{http_port}", amqp_port, tls)
    finally:
        await end(cluster)
