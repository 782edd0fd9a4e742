"""The console's requests to an OpenID provider, with answers that a real one would not give."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftmq.common.tls.certificate_authority import Authority, Use
from raftmq.config.token_issuers import ConsoleLogin
from raftmq.errors import Overloaded, Unauthenticated, Unavailable
from raftmq.server.console.openid import LOGINS_MAX, RESPONSE_BYTES_MAX, Attempt, Provider

CONSOLE = "https://mq.test/"


@dataclass
class Scripted:
    """A provider whose answers a test can change."""

    issuer: str = ""
    metadata: dict[str, Any] = field(default_factory=dict)
    answer: tuple[int, Any] = (200, {"id_token": "token"})
    forms: list[dict[str, Any]] = field(default_factory=list)
    is_responsive: asyncio.Event = field(default_factory=asyncio.Event)

    async def respond(self, request: web.BaseRequest) -> web.Response:
        await self.is_responsive.wait()
        if request.method == "GET":
            endpoints = {"authorization_endpoint": f"{self.issuer}auth?tenant=1", "token_endpoint": f"{self.issuer}t"}
            return web.json_response({"issuer": self.issuer} | endpoints | self.metadata)
        self.forms.append(dict(await request.post()))
        return web.json_response(self.answer[1], status=self.answer[0], headers={"Location": self.issuer})

    def client(self, **settings: Any) -> tuple[Provider, Attempt]:
        login = ConsoleLogin(client_id="console", redirect_urls=(CONSOLE,), **settings)
        return Provider(self.issuer, login), Attempt.new(self.issuer, CONSOLE, "#/queues")

    async def finish(self, settings: dict[str, Any] | None = None, **given: str) -> str:
        provider, attempt = self.client(**settings or {})
        return await provider.id_token(attempt, urlencode({"state": attempt.state, "code": "code"} | given))


@pytest.fixture
async def scripted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scripted]:
    authority, made = Authority.create("provider"), Scripted()
    pair = authority.issue("localhost", ["localhost"], Use.NODE)
    (tmp_path / "ca.pem").write_bytes(authority.certificate)
    (tmp_path / "pair.pem").write_bytes(pair.key + pair.certificate)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    monkeypatch.setenv("no_proxy", "*")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pair.pem")
    server = RawTestServer(made.respond)
    await server.start_server(ssl=context)
    made.issuer = f"https://localhost:{server.port}/"
    made.is_responsive.set()
    yield made
    await server.close()


async def test_the_browser_sees_neither_the_secret_nor_the_verifier_in_a_url(scripted: Scripted) -> None:
    provider, attempt = scripted.client()
    url = await provider.authorization_url(attempt, must_prompt=False)
    assert url.startswith(f"{scripted.issuer}auth?tenant=1&")
    assert [part in url for part in (attempt.state, attempt.nonce, "S256")] == [True] * 3
    assert [part in url for part in (attempt.secret, attempt.code_verifier, "prompt")] == [False] * 3


async def test_a_public_client_and_a_secret_in_the_body(scripted: Scripted, tmp_path: Path) -> None:
    assert await scripted.finish() == "token"
    scripted.metadata["token_endpoint_auth_methods_supported"] = ["client_secret_post"]
    with pytest.raises(Unavailable):
        await scripted.finish({"client_secret_file": tmp_path / "secret"})
    (tmp_path / "secret").write_text("s3\n")
    await scripted.finish({"client_secret_file": tmp_path / "secret"})
    sent = [(form["client_id"], form.get("client_secret")) for form in scripted.forms]
    assert sent == [("console", None), ("console", "s3")]


async def test_the_code_of_another_login_or_issuer_is_not_sent_to_the_provider(scripted: Scripted) -> None:
    for given in ({"state": ""}, {"state": "ü"}, {"iss": "https://other.test/"}, {"code": ""}, {"error": "denied"}):
        with pytest.raises(Unauthenticated):
            await scripted.finish(**given)
    scripted.metadata["authorization_response_iss_parameter_supported"] = True
    with pytest.raises(Unauthenticated):
        await scripted.finish()
    assert scripted.forms == []


async def test_metadata_must_name_the_issuer_and_https_endpoints(scripted: Scripted) -> None:
    wrong = {"issuer": "https://other.test/", "authorization_endpoint": "javascript:1", "token_endpoint": None}
    for scripted.metadata in (*({key: value} for key, value in wrong.items()), {"token_endpoint": "http://localhost"}):
        provider, attempt = scripted.client()
        with pytest.raises(Unavailable):
            await provider.authorization_url(attempt, must_prompt=False)


async def test_a_rejection_differs_from_an_outage(scripted: Scripted) -> None:
    scripted.answer = 400, {"error": "invalid_grant"}
    with pytest.raises(Unauthenticated):
        await scripted.finish()
    outages = (503, {"error": "busy"}), (307, {}), (200, []), (200, {"id_token": "x" * RESPONSE_BYTES_MAX})
    for scripted.answer in outages:
        with pytest.raises(Unavailable):
            await scripted.finish()
    assert len(scripted.forms) == 1 + len(outages)


async def test_a_provider_that_hangs_holds_only_a_few_requests(scripted: Scripted) -> None:
    provider, attempt = scripted.client()
    scripted.is_responsive.clear()
    logins = [
        asyncio.create_task(provider.authorization_url(attempt, must_prompt=False)) for _ in range(LOGINS_MAX + 1)
    ]
    with pytest.raises(Overloaded):
        await logins.pop()
    scripted.is_responsive.set()
    assert len(set(await asyncio.gather(*logins))) == 1


@pytest.mark.parametrize("page", ["https://other.test/", "//other.test", "#/" + "x" * 2000, "#/a b", ""])
def test_a_login_returns_only_to_a_route_of_the_console(page: str) -> None:
    assert Attempt.new("issuer", CONSOLE, page).page == ""
    assert Attempt.decode(Attempt("secret", "issuer", CONSOLE, page).encode()).page == ""


@pytest.mark.parametrize("cookie", ["", "ü", "A", "bnVsbA", "WzEsMiwzLDRd"])
def test_a_damaged_cookie_is_no_login(cookie: str) -> None:
    with pytest.raises(Unauthenticated):
        Attempt.decode(cookie)
