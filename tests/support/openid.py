"""A certificate for an OpenID provider on loopback, and a provider whose responses a test sets."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftmq.common.tls.certificate_authority import Authority, CertificateUsage


@contextmanager
def trusted_certificate(folder: Path) -> Iterator[Path]:
    """Yield a file with a key and a certificate for localhost, which this process and new nodes trust."""
    authority = Authority.create("provider")
    pair = authority.issue("localhost", ["localhost"], CertificateUsage.NODE)
    (folder / "provider-ca.pem").write_bytes(authority.certificate)
    (folder / "provider.pem").write_bytes(pair.key + pair.certificate)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SSL_CERT_FILE", str(folder / "provider-ca.pem"))
        patch.setenv("no_proxy", "*")
        yield folder / "provider.pem"


def server_context(certificate: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    return context


@dataclass
class Scripted:
    issuer: str = ""
    metadata: dict[str, Any] = field(default_factory=dict)
    answer: tuple[int, Any] = (200, {"id_token": "token", "access_token": "access"})
    """The status and body of the token endpoint."""
    user_info: tuple[int, Any] = (404, {})
    forms: list[dict[str, Any]] = field(default_factory=list)
    access_tokens: list[str] = field(default_factory=list)
    is_responsive: asyncio.Event = field(default_factory=asyncio.Event)

    async def respond(self, request: web.BaseRequest) -> web.Response:
        await self.is_responsive.wait()
        if not request.headers["User-Agent"].startswith("raftmq/"):  # as a firewall would
            return web.Response(status=403)
        if request.path == "/token":
            self.forms.append(dict(await request.post()))
            status, body = self.answer
        elif request.path == "/userinfo":
            self.access_tokens.append(request.headers["Authorization"])
            status, body = self.user_info
        else:
            paths = {"authorization": "auth?tenant=1", "token": "token", "userinfo": "userinfo"}
            endpoints = {f"{name}_endpoint": self.issuer + path for name, path in paths.items()}
            status = 200
            body = {"issuer": self.issuer} | endpoints | self.metadata
        return web.json_response(body, status=status, headers={"Location": self.issuer})


@asynccontextmanager
async def serving(certificate: Path, port: int | None = None) -> AsyncIterator[Scripted]:
    provider = Scripted()
    server = RawTestServer(provider.respond, port=port)
    await server.start_server(ssl=server_context(certificate))
    provider.issuer = f"https://localhost:{server.port}/"
    provider.is_responsive.set()
    try:
        yield provider
    finally:
        await server.close()
