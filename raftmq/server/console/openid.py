"""The console's side of OpenID Connect: the authorization code flow with PKCE (RFC 7636).

    page ──POST /api/openid/start───> a node: stores an `LoginAttempt` in a cookie, and returns the provider's URL
    browser ──> provider ──> the console's page, with ?code=...&state=...
    page ──POST /api/openid/finish──> any node: exchanges the code for the user's claims, and sets the session cookie

Nodes keep nothing between the two requests, so a load balancer may send them anywhere. The provider redirects to the
static page, and both requests come from that page. So they pass the same cross-site checks as any other call, and the
node itself never redirects. The provider's tokens never reach the browser.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import json
import re
import secrets
import ssl
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import astuple, replace
from http import HTTPStatus
from typing import Any
from urllib.parse import parse_qsl, quote_plus, urlsplit

import aiohttp
import structlog
from yarl import URL

from raftmq.common.auth.jwt_tokens import FETCH_TIMEOUT_S, REQUEST_HEADERS, warn_if_groups_unknown
from raftmq.common.auth.token_identity import (
    Claims,
    Identity,
    Issuer,
    identity_of,
    lacks_groups,
    lacks_user_name_claims,
    with_user_info,
)
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.secret_files import read_secret_file
from raftmq.config.token_issuers import ConsoleLogin
from raftmq.errors import Overloaded, Unauthenticated, Unavailable

ATTEMPT_LIFETIME_S = 15 * 60
"""The time that a user has at the provider."""
DISCOVERY_KEPT_S = 60.0
LOGINS_MAX = 8
"""The number of requests that may wait for one provider. A provider that hangs must not fill the HTTP port."""
RESPONSE_BYTES_MAX = 256 * 1024
REASON_CHARACTERS_MAX = 300
NOT_THIS_BROWSER = "the login has expired, or did not begin in this browser tab: log in again"
_PAGE = re.compile(r"#/[!#-\[\]-~]{0,1500}")
"""Matches a route of the console that fits in the cookie. As a URL fragment, it cannot lead to another site."""
_ACCESS_TOKEN = re.compile(r"[!-~]+")
"""Matches what can be sent in a header."""

VerifyIdToken = Callable[[str, Issuer, str, str], Awaitable[Claims]]

_log = structlog.get_logger(__name__)


@frozen
class LoginAttempt:
    """A login in progress, which the browser keeps in an HttpOnly cookie.

    The state, the nonce and the code verifier are derived from `secret` by a one-way function. Someone who sees the
    URLs of a login therefore cannot complete it, and cannot make another browser complete theirs. The cookie needs no
    signature: its owner could get any valid content by starting a login, and the content is checked again at the end.
    """

    secret: str
    issuer: str
    redirect_url: str
    page: str
    """The route to return to, such as "#/queues", or ""."""

    @classmethod
    def new(cls, issuer: str, redirect_url: str, page: str) -> LoginAttempt:
        return cls(secrets.token_urlsafe(32), issuer, redirect_url, page if _PAGE.fullmatch(page) else "")

    def encode(self) -> str:
        return _encode_base64url(json.dumps(astuple(self)).encode())

    @classmethod
    def decode(cls, cookie: str) -> LoginAttempt:
        """Parse the result of `encode`. Raises Unauthenticated if the cookie is missing or damaged."""
        try:
            fields = json.loads(base64.urlsafe_b64decode(cookie + "=="))
        except ValueError, RecursionError:
            fields = None
        match fields:
            case [str(secret), str(issuer), str(redirect_url), str(page)] if secret.isascii():
                return cls(secret, issuer, redirect_url, page if _PAGE.fullmatch(page) else "")
        raise Unauthenticated(NOT_THIS_BROWSER)

    @property
    def state(self) -> str:
        return self._derive_from_secret("state")

    @property
    def nonce(self) -> str:
        return self._derive_from_secret("nonce")

    @property
    def code_verifier(self) -> str:
        return self._derive_from_secret("code_verifier")

    def _derive_from_secret(self, purpose: str) -> str:
        return _encode_base64url(hmac.digest(self.secret.encode(), f"{purpose} {self.issuer}".encode(), "sha256"))


@frozen
class _ProviderMetadata:
    """What the login needs from a provider's metadata (OpenID Connect Discovery, section 3)."""

    authorization_endpoint: URL
    token_endpoint: URL
    userinfo_endpoint: URL | None
    sends_issuer: bool
    """Whether authorization responses name their issuer (RFC 9207)."""
    wants_secret_in_body: bool
    read_at: float


class Provider:
    """One OpenID provider. Its methods raise Unavailable if it cannot be used, or Overloaded."""

    def __init__(self, issuer: Issuer, client: ConsoleLogin) -> None:
        self.issuer = issuer.issuer
        self.client = client
        self.name = client.name or urlsplit(self.issuer).hostname or self.issuer
        self._issuer_config = issuer
        self._cached_metadata: _ProviderMetadata | None = None
        self._tls_context: ssl.SSLContext | None = None
        self._logins_in_flight = 0

    async def authorization_url(self, attempt: LoginAttempt, *, must_prompt: bool) -> str:
        """Return the URL at which the user logs in. `must_prompt` makes the provider ignore its own session."""
        parameters = {
            "response_type": "code",
            "client_id": self.client.client_id,
            "redirect_uri": attempt.redirect_url,
            "scope": " ".join(dict.fromkeys(("openid", *self.client.scopes))),
            "state": attempt.state,
            "nonce": attempt.nonce,
            "code_challenge": _encode_base64url(hashlib.sha256(attempt.code_verifier.encode()).digest()),
            "code_challenge_method": "S256",
            **({"prompt": "login"} if must_prompt else {}),
        }
        return str((await self._discover()).authorization_endpoint.update_query(parameters))

    async def complete_login(self, attempt: LoginAttempt, query: str, verify: VerifyIdToken) -> Identity:
        """Complete a login with the `query` of the provider's redirect.

        Raises Unauthenticated if the redirect belongs to another login, or if the provider does not vouch for a user.
        """
        id_token, access_token = await self._exchange_code(attempt, query)
        claims = await verify(id_token, self._issuer_config, self.client.client_id, attempt.nonce)
        warning = ""
        needs_name = lacks_user_name_claims(claims, self._issuer_config)
        if needs_name or lacks_groups(claims, self._issuer_config):
            try:
                claims = await self._add_user_info(claims, access_token)
            except Unavailable:
                if needs_name:
                    raise
                warning = "the ID token has no groups, and the request to the provider's UserInfo endpoint failed"
        identity = identity_of(claims, self._issuer_config, may_be_service=False)
        identity = replace(identity, warning=identity.warning or warning)
        warn_if_groups_unknown(identity, self._issuer_config)
        return identity

    async def _add_user_info(self, claims: Claims, access_token: object) -> Claims:
        """With this flow, a provider may leave the claims of scopes out of the ID token (OpenID Connect Core, 5.4)."""
        endpoint = (await self._discover()).userinfo_endpoint
        if endpoint is None:
            return claims
        if not isinstance(access_token, str) or not _ACCESS_TOKEN.fullmatch(access_token):
            raise self._unavailable_error("it has sent no access token for its UserInfo endpoint")
        status, user_info = await self._request("GET", endpoint, headers={"Authorization": f"Bearer {access_token}"})
        if status != HTTPStatus.OK or not user_info:
            raise self._unavailable_error(f"its UserInfo endpoint answers with status {status} and no claims in JSON")
        return with_user_info(claims, user_info)

    async def _exchange_code(self, attempt: LoginAttempt, query: str) -> tuple[str, object]:
        """Return the ID token, which is not verified yet, and the access token."""
        given = parse_query_string(query)
        if not hmac.compare_digest(given.get("state", "").encode(), attempt.state.encode()):
            raise Unauthenticated(NOT_THIS_BROWSER)
        discovery = await self._discover()
        if given.get("iss", "" if discovery.sends_issuer else self.issuer) != self.issuer:
            raise Unauthenticated(f"the response to the login does not come from {self.name}")
        if "error" in given or "code" not in given:
            raise self._login_rejected_error(given)
        form = {
            "grant_type": "authorization_code",
            "code": given["code"],
            "redirect_uri": attempt.redirect_url,
            "code_verifier": attempt.code_verifier,
        }
        headers = {}
        secret = await self._client_secret()
        if secret and not discovery.wants_secret_in_body:  # RFC 6749, section 2.3.1
            credential = f"{quote_plus(self.client.client_id)}:{quote_plus(secret)}".encode()
            headers["Authorization"] = f"Basic {base64.b64encode(credential).decode()}"
        else:
            form |= {"client_id": self.client.client_id, **({"client_secret": secret} if secret else {})}
        status, answer = await self._request("POST", discovery.token_endpoint, data=form, headers=headers)
        if "error" in answer and status < HTTPStatus.INTERNAL_SERVER_ERROR:
            raise self._login_rejected_error(answer)
        token = answer.get("id_token")
        if status != HTTPStatus.OK or not isinstance(token, str) or not token.isascii():
            raise self._unavailable_error(f"it answers with status {status} and no ID token")
        return token, answer.get("access_token")

    async def _client_secret(self) -> str:
        path = self.client.client_secret_file
        try:
            return "" if path is None else (await asyncio.to_thread(read_secret_file, path)).strip()
        except OSError as error:
            raise self._unavailable_error("this node cannot read its 'client_secret_file'", error) from None

    async def _discover(self) -> _ProviderMetadata:
        """Return the provider's metadata. It is not kept for long, so that users learn here of a provider's outage."""
        if self._cached_metadata is not None and time.monotonic() - self._cached_metadata.read_at < DISCOVERY_KEPT_S:
            return self._cached_metadata
        status, document = await self._request(
            "GET", f"{self.issuer.removesuffix('/')}/.well-known/openid-configuration"
        )
        if status != HTTPStatus.OK:
            raise self._unavailable_error(f"it answers the request for its metadata with status {status}")
        if (named := document.get("issuer")) != self.issuer:
            raise self._unavailable_error(
                f"it calls itself {str(named)[:REASON_CHARACTERS_MAX]!r}, not {self.issuer!r}"
            )
        methods = document.get("token_endpoint_auth_methods_supported")
        self._cached_metadata = _ProviderMetadata(
            self._require_https_endpoint(document, "authorization_endpoint"),
            self._require_https_endpoint(document, "token_endpoint"),
            self._require_https_endpoint(document, "userinfo_endpoint") if document.get("userinfo_endpoint") else None,
            sends_issuer=document.get("authorization_response_iss_parameter_supported") is True,
            wants_secret_in_body=isinstance(methods, list) and "client_secret_basic" not in methods,
            read_at=time.monotonic(),
        )
        return self._cached_metadata

    def _require_https_endpoint(self, metadata: dict[str, Any], name: str) -> URL:
        try:
            url = URL(metadata[name])
        except KeyError, TypeError, ValueError:
            url = URL()
        if url.scheme != "https" or not url.host or url.user or url.password:
            raise self._unavailable_error(f"its '{name}' is not an https address")
        return url

    async def _request(self, method: str, url: str | URL, **options: Any) -> tuple[int, dict[str, Any]]:
        """Return the status and the JSON object of a response. Any other body gives an empty object."""
        body = bytearray()
        timeout = aiohttp.ClientTimeout(FETCH_TIMEOUT_S)
        try:
            with self._limit_concurrent_logins():
                self._tls_context = self._tls_context or await asyncio.to_thread(ssl.create_default_context)
                async with (
                    aiohttp.ClientSession(headers=REQUEST_HEADERS, timeout=timeout, trust_env=True) as session,
                    session.request(method, url, ssl=self._tls_context, allow_redirects=False, **options) as response,
                ):
                    async for chunk in response.content.iter_any():
                        body += chunk
                        if len(body) > RESPONSE_BYTES_MAX:
                            raise self._unavailable_error(f"its response has more than {RESPONSE_BYTES_MAX} bytes")
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise self._unavailable_error("this node cannot reach it", error) from None
        try:
            document = json.loads(body)
        except ValueError, RecursionError:
            document = None
        return response.status, document if isinstance(document, dict) else {}

    @contextmanager
    def _limit_concurrent_logins(self) -> Iterator[None]:
        if self._logins_in_flight >= LOGINS_MAX:
            raise Overloaded(f"too many logins are waiting for {self.name}: try again in a moment")
        self._logins_in_flight += 1
        try:
            yield
        finally:
            self._logins_in_flight -= 1

    def _login_rejected_error(self, answer: dict[str, Any]) -> Unauthenticated:
        reason = ": ".join(str(answer[key]) for key in ("error", "error_description") if key in answer)
        return Unauthenticated(f"{self.name} has refused the login: {reason[:REASON_CHARACTERS_MAX] or 'no code'}")

    def _unavailable_error(self, reason: str, cause: Exception | None = None) -> Unavailable:
        """Log a failure and return its error. Only the log has the `cause`, which may name internal hosts and files."""
        self._cached_metadata = None
        detail = "" if cause is None else str(cause) or type(cause).__name__
        _log.warning("login provider cannot be used", issuer=self.issuer, reason=reason, cause=detail)
        return Unavailable(f"logging in with {self.name} is not possible now, because {reason}")


def parse_query_string(query: str) -> dict[str, str]:
    return dict(parse_qsl(query if query.isascii() else ""))


def _encode_base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
