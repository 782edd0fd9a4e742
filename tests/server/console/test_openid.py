"""The console's requests to an OpenID provider, including responses that a real one would not give."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from raftmq.common.auth.acl_rules import EVERYONE
from raftmq.common.auth.roles import Role, rules_of
from raftmq.common.auth.token_groups import token_groups
from raftmq.common.auth.token_identity import Identity, Issuer
from raftmq.config.token_issuers import ConsoleLogin
from raftmq.errors import Overloaded, Unauthenticated, Unavailable
from raftmq.server.console.openid import LOGINS_MAX, RESPONSE_BYTES_MAX, LoginAttempt, Provider
from tests.support.openid import Scripted, serving, trusted_certificate

pytestmark = pytest.mark.extended

CONSOLE = "https://mq.test/"
GROUPS = token_groups("issuer", [("platform", rules_of(Role.ADMINISTRATOR, EVERYONE))])
EMAIL = {"email": "ada@example.com", "email_verified": True}
COMPLETE = EMAIL | {"groups": ["platform"]}


def client(scripted: Scripted, **settings: Any) -> tuple[Provider, LoginAttempt]:
    login = ConsoleLogin(client_id="console", redirect_urls=(CONSOLE,), **settings)
    issuer = Issuer(scripted.issuer, "raftmq", "", "email", groups=GROUPS, fallback_claim="sub")
    return Provider(issuer, login), LoginAttempt.new(scripted.issuer, CONSOLE, "#/queues")


async def finish(
    scripted: Scripted, settings: dict[str, Any] | None = None, claims: dict[str, Any] = COMPLETE, **given: str
) -> Identity:
    """Complete a login whose ID token has these `claims`."""

    async def verify(token: str, *_: object) -> dict[str, Any]:
        assert token == "token"
        return {"sub": "1", "exp": 1} | claims

    provider, attempt = client(scripted, **settings or {})
    return await provider.complete_login(attempt, urlencode({"state": attempt.state, "code": "code"} | given), verify)


@pytest.fixture
async def scripted(tmp_path: Path) -> AsyncIterator[Scripted]:
    with trusted_certificate(tmp_path) as pem:
        async with serving(pem) as provider:
            yield provider


@pytest.mark.parametrize("claims", [{}, EMAIL, {"email": "ada@example.com"}, {"email": None, "groups": []}], ids=str)
async def test_openid_user_info_supplies_claims_missing_from_the_id_token(
    scripted: Scripted, claims: dict[str, Any]
) -> None:
    scripted.user_info = 200, {"sub": "1"} | COMPLETE
    identity = await finish(scripted, claims=claims)
    assert (identity.name, identity.groups, identity.warning) == ("ada@example.com", {GROUPS["platform"]}, "")
    assert scripted.access_tokens == ["Bearer access"]


async def test_user_info_is_not_needed_for_a_complete_id_token_and_never_overrides_it(scripted: Scripted) -> None:
    scripted.user_info = 200, {"sub": "1", "email": "other@example.com"}
    await finish(scripted)
    assert scripted.access_tokens == []
    assert (await finish(scripted, claims=EMAIL)).name == "ada@example.com"


@pytest.mark.parametrize(
    ("claims", "user_info", "reason"),
    [
        ({}, EMAIL | {"sub": "2"}, "is about another user"),
        ({}, EMAIL | {"sub": None}, "is about another user"),
        ({}, {}, "the token has no claim"),  # a person does not get a name from the fallback claim
        ({}, EMAIL | {"email_verified": False}, "has not verified the user's email address"),
        ({"email": "ada@example.com"}, {"email_verified": False}, "has not verified the user's email address"),
        ({"email_verified": True}, EMAIL | {"email_verified": False}, "has not verified the user's email address"),
        (EMAIL | {"email_verified": False}, EMAIL, "has not verified the user's email address"),
        ({}, {"email": "ada@example.com"}, "has no claim 'email_verified'"),
        ({"email": "boss@example.com"}, EMAIL, "has no claim 'email_verified'"),
        (EMAIL | {"email_verified": None}, EMAIL, "has not verified the user's email address"),
    ],
)
async def test_login_fails_for_mismatched_or_unverified_user_info(
    scripted: Scripted, claims: dict[str, Any], user_info: dict[str, Any], reason: str
) -> None:
    scripted.user_info = 200, {"sub": "1"} | user_info
    with pytest.raises(Unauthenticated, match=reason):
        await finish(scripted, claims=claims)


@pytest.mark.parametrize("user_info", [(503, {"error": "busy"}), (401, {}), (307, {}), (200, "a signed token")])
async def test_openid_user_info_outage_fails_a_login_only_if_the_id_token_lacks_the_user_name(
    scripted: Scripted, user_info: tuple[int, Any]
) -> None:
    scripted.user_info = user_info
    with pytest.raises(Unavailable):
        await finish(scripted, claims={"email": "ada@example.com"})
    identity = await finish(scripted, claims=EMAIL)
    assert (identity.name, identity.groups, "UserInfo" in identity.warning) == ("ada@example.com", set(), True)


async def test_login_works_without_a_user_info_endpoint(scripted: Scripted) -> None:
    scripted.metadata["userinfo_endpoint"] = None
    identity = await finish(scripted, claims=EMAIL)
    assert (identity.name, identity.warning) == ("ada@example.com", "")


async def test_authorization_url_contains_neither_secret_nor_pkce_verifier(scripted: Scripted) -> None:
    provider, attempt = client(scripted)
    url = await provider.authorization_url(attempt, must_prompt=False)
    assert url.startswith(f"{scripted.issuer}auth?tenant=1&")
    assert [part in url for part in (attempt.state, attempt.nonce, "S256")] == [True] * 3
    assert [part in url for part in (attempt.secret, attempt.code_verifier, "prompt")] == [False] * 3


async def test_token_request_supports_public_clients_and_client_secret_post(scripted: Scripted, tmp_path: Path) -> None:
    await finish(scripted)
    scripted.metadata["token_endpoint_auth_methods_supported"] = ["client_secret_post"]
    with pytest.raises(Unavailable):
        await finish(scripted, {"client_secret_file": tmp_path / "secret"})
    (tmp_path / "secret").write_text("s3\n")
    await finish(scripted, {"client_secret_file": tmp_path / "secret"})
    sent = [(form["client_id"], form.get("client_secret")) for form in scripted.forms]
    assert sent == [("console", None), ("console", "s3")]


async def test_authorization_code_of_another_login_or_issuer_is_not_redeemed(scripted: Scripted) -> None:
    for given in ({"state": ""}, {"state": "ü"}, {"iss": "https://other.test/"}, {"code": ""}, {"error": "denied"}):
        with pytest.raises(Unauthenticated):
            await finish(scripted, **given)
    scripted.metadata["authorization_response_iss_parameter_supported"] = True
    with pytest.raises(Unauthenticated):
        await finish(scripted)
    assert scripted.forms == []


async def test_openid_metadata_must_have_the_right_issuer_and_https_endpoints(scripted: Scripted) -> None:
    wrong = {"issuer": "https://other.test/", "authorization_endpoint": "javascript:1", "token_endpoint": None}
    for scripted.metadata in (*({key: value} for key, value in wrong.items()), {"token_endpoint": "http://localhost"}):
        provider, attempt = client(scripted)
        with pytest.raises(Unavailable):
            await provider.authorization_url(attempt, must_prompt=False)


async def test_token_endpoint_rejection_is_distinguished_from_an_outage(scripted: Scripted) -> None:
    scripted.answer = 400, {"error": "invalid_grant"}
    with pytest.raises(Unauthenticated):
        await finish(scripted)
    outages = (503, {"error": "busy"}), (307, {}), (200, []), (200, {"id_token": "x" * RESPONSE_BYTES_MAX})
    for scripted.answer in outages:
        with pytest.raises(Unavailable):
            await finish(scripted)
    assert len(scripted.forms) == 1 + len(outages)


async def test_concurrent_logins_at_a_hanging_provider_are_limited(scripted: Scripted) -> None:
    provider, attempt = client(scripted)
    scripted.is_responsive.clear()
    logins = [
        asyncio.create_task(provider.authorization_url(attempt, must_prompt=False)) for _ in range(LOGINS_MAX + 1)
    ]
    with pytest.raises(Overloaded):
        await logins.pop()
    scripted.is_responsive.set()
    assert len(set(await asyncio.gather(*logins))) == 1


@pytest.mark.parametrize("page", ["https://other.test/", "//other.test", "#/" + "x" * 2000, "#/a b", ""])
def test_console_login_discards_a_return_url_that_is_not_a_console_page(page: str) -> None:
    assert LoginAttempt.new("issuer", CONSOLE, page).page == ""
    assert LoginAttempt.decode(LoginAttempt("secret", "issuer", CONSOLE, page).encode()).page == ""


@pytest.mark.parametrize("cookie", ["", "ü", "A", "bnVsbA", "WzEsMiwzLDRd"])
def test_corrupt_login_cookie_is_rejected(cookie: str) -> None:
    with pytest.raises(Unauthenticated):
        LoginAttempt.decode(cookie)
