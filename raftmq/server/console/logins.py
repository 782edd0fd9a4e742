"""Console sessions. A user logs in with a password or at an OpenID provider, and gets an HttpOnly session cookie."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from contextlib import contextmanager

from aiohttp import web

from raftmq.common import rpc_methods
from raftmq.common.auth.audit import LOGIN, AuditEvent, AuditLog
from raftmq.common.auth.authentication import LoginResult
from raftmq.common.auth.principals import Caller, CallerKind
from raftmq.common.auth.sessions import COOKIE_LIFETIME_S
from raftmq.errors import InvalidArgument, RaftmqError, Unauthenticated
from raftmq.server.console.accounts import AccountDescriber
from raftmq.server.console.gateway import CALL_MS, Gateway, error_response
from raftmq.server.console.openid import ATTEMPT_LIFETIME_S, LoginAttempt, Provider, parse_query_string
from raftmq.server.observe.authentication import (
    accepts_passwords,
    authenticate_request,
    caller_from_certificate,
    session_cookie_name,
)
from raftmq.server.observe.endpoints import NO_STORE
from raftmq.server.observe.http import read_body
from raftmq.server.observe.node_components import NodeParts
from raftmq.v1 import access_pb2

LOGIN_BYTES_MAX = 16 * 1024
ATTEMPTS_MAX = 8
"""The number of unfinished logins that a browser keeps, each in a cookie of its own."""


class Logins:
    """Handles the console's login, logout and session requests."""

    def __init__(self, observed: NodeParts, gateway: Gateway) -> None:
        self._node_parts = observed
        self._gateway = gateway
        permissions = observed.config.cluster.permissions
        entries = () if permissions is None else permissions.tokens
        self._openid_providers = {
            entry.issuer: Provider(entry.to_issuer(), entry.console) for entry in entries if entry.console
        }
        self._account_describer = None if permissions is None else AccountDescriber(permissions)

    async def describe_user(self, request: web.Request) -> web.Response:
        """Report the user that the browser is authenticated as, and whether it needs to log in.

        An invalid session cookie is deleted, because it would lock out a user who could log in or has a certificate.
        """
        name = self._session_cookie_name(request)
        try:
            caller = await authenticate_request(request, self._node_parts)
            rejection = None
        except Unauthenticated as error:
            caller = caller_from_certificate(request)
            rejection = error.message
        needs_login = self._node_parts.config.cluster.permissions is not None
        is_known = caller.kind is CallerKind.USER
        cluster = self._node_parts.config.cluster.cluster
        is_outside = needs_login and not is_known
        fields = {
            "user": caller.name,
            "needsLogin": is_outside,
            **({"endReason": rejection} if rejection else {}),
            "cluster": cluster,
            "providers": [
                {"issuer": provider.issuer, "name": provider.name} for provider in self._openid_providers.values()
            ],
            **({} if is_outside else {**self._nodes(), "account": self._describe_account(caller)}),
        }
        response = web.json_response(fields, headers=NO_STORE)
        if rejection is not None:
            _delete_cookie(response, name, request)
        return response

    def _describe_account(self, caller: Caller) -> dict[str, object] | None:
        node_core = self._node_parts.node_core
        authorizer = None if node_core is None else node_core.dispatcher.authorizer
        if self._account_describer is None or authorizer is None:
            return None
        return self._account_describer.describe(caller, authorizer.permissions)

    def _nodes(self) -> dict[str, object]:
        """Return this node's id and the console addresses of the others, for use when this node stops responding."""
        config = self._node_parts.config
        others = [node for node in config.cluster.nodes if node.id != config.node_id]
        return {
            "node": config.node_id,
            "others": [{"node": node.id, "host": node.host, "port": node.http_port} for node in others],
        }

    async def login(self, request: web.Request) -> web.Response:
        authenticator = self._gateway.calls().authenticator
        user, password = await _read_credentials(request)
        signed_in = await authenticator.sign_in_by_password(
            f"{user}:{password}".encode(),
            request.remote or "",
            is_encrypted=accepts_passwords(request),
            lifetime_s=COOKIE_LIFETIME_S,
        )
        return self._login_response(request, signed_in)

    async def start_openid(self, request: web.Request) -> web.Response:
        """Begin a login at a provider, and return the URL to which the page sends the browser."""
        prefix = self._attempt_cookie_prefix(request)
        issuer, redirect_url, page, prompt = await _read_json_fields(request, "issuer", "redirectUrl", "page", "prompt")
        attempt = LoginAttempt.new(issuer, redirect_url, page)
        with self._audit_login_failure(request, issuer):
            url = await self._require_openid_provider(request, attempt).authorization_url(
                attempt, must_prompt=prompt == "login"
            )
        response = web.json_response({"url": url}, headers=NO_STORE)
        unfinished = [name for name in request.cookies if name.startswith(prefix)]  # browsers send the oldest first
        for name in unfinished[: 1 - ATTEMPTS_MAX]:
            _delete_cookie(response, name, request)
        _set_cookie(
            response, prefix + _state_cookie_suffix(attempt.state), attempt.encode(), ATTEMPT_LIFETIME_S, request
        )
        return response

    async def finish_openid(self, request: web.Request) -> web.Response:
        """Complete a login with the parameters that the provider has appended to the console's URL."""
        authenticator = self._gateway.calls().authenticator
        [query] = await _read_json_fields(request, "query")
        cookie = self._attempt_cookie_prefix(request) + _state_cookie_suffix(parse_query_string(query).get("state", ""))
        with self._audit_login_failure(request):
            attempt = LoginAttempt.decode(request.cookies.get(cookie, ""))
        with self._audit_login_failure(request, attempt.issuer):
            provider = self._require_openid_provider(request, attempt)
            identity = await provider.complete_login(attempt, query, authenticator.verify_id_token)
            assert self._node_parts.node_core is not None, "the node is serving"
            await self._node_parts.node_core.controller.ensure_secret(CALL_MS)  # there is none before the first user
            await authenticator.ensure_session_key()
            caller = identity.caller
            signed_in = authenticator.sign_in_by_openid(caller, attempt.issuer, provider.client.session_ms // 1000)
        if (audit := self._audit_log()) is not None:
            resources = [f"issuer {attempt.issuer}", *sorted(f"group {group.name}" for group in caller.groups)]
            audit.log_change(AuditEvent(caller, LOGIN, resources, "OK", request.remote or "", identity.warning))
        # The session keeps only the groups that have roles, so this response is the page's only source for the others.
        details = {
            "groups": identity.group_names,
            "warning": identity.warning,
            "account": self._describe_account(caller),
        }
        response = self._login_response(request, signed_in, page=attempt.page, **details)
        _delete_cookie(response, cookie, request)
        return response

    def _audit_log(self) -> AuditLog | None:
        authorizer = self._gateway.calls().authorizer
        return None if authorizer is None else authorizer.audit

    @contextmanager
    def _audit_login_failure(self, request: web.Request, issuer: str = "") -> Iterator[None]:
        audit = self._audit_log()
        try:
            yield
        except RaftmqError as error:
            if audit is not None:
                audit.log_rejected_token(error, request.remote or "", issuer)
            raise

    def _require_openid_provider(self, request: web.Request, attempt: LoginAttempt) -> Provider:
        """Return the provider of a login, if the configuration and the connection allow that login."""
        if not accepts_passwords(request):  # a session is as secret as a password
            raise Unauthenticated("a login is accepted over TLS only: connect with TLS")
        provider = self._openid_providers.get(attempt.issuer)
        if provider is None:
            raise InvalidArgument("this node has no console login for that issuer", field="issuer")
        if attempt.redirect_url not in provider.client.redirect_urls:
            raise InvalidArgument(
                f"this address is not among the 'redirect_urls' for {provider.name}: open the console at "
                f"{provider.client.redirect_urls[0]}",
                field="redirectUrl",
            )
        return provider

    def _login_response(self, request: web.Request, signed_in: LoginResult, **fields: object) -> web.Response:
        response = web.json_response({"user": signed_in.caller.name, **fields}, headers=NO_STORE)
        remaining_s = self._gateway.calls().authenticator.remaining_ms(signed_in) // 1000
        _set_cookie(response, self._session_cookie_name(request), signed_in.token, remaining_s, request)
        return response

    async def logout(self, request: web.Request) -> web.Response:
        """Delete the session cookie, and revoke the session in the cluster, since it may have been copied."""
        name = self._session_cookie_name(request)
        calls = self._gateway.calls()
        token = request.cookies.get(name, "")
        response = web.json_response({}, headers=NO_STORE)
        try:
            caller = Caller.user(calls.authenticator.verify_session(token).name)
            await self._gateway.client(request, caller).call(
                rpc_methods.LOGOUT, access_pb2.LogoutRequest(token=token), CALL_MS
            )
        except Unauthenticated:
            pass  # there is no session, or it has ended
        except RaftmqError as error:
            error.message = (
                f"this browser is logged out; any copy of its session stays valid until it expires: {error.message}"
            )
            response = error_response(error)
        _delete_cookie(response, name, request)
        return response

    def _session_cookie_name(self, request: web.Request) -> str:
        """Return the name of the session cookie. Raises NotReady while the node starts."""
        return session_cookie_name(request, self._gateway.calls().authenticator.cluster_id)

    def _attempt_cookie_prefix(self, request: web.Request) -> str:
        return f"{self._session_cookie_name(request)}-login-"


def _state_cookie_suffix(state: str) -> str:
    """Return the part of a cookie's name that keeps the logins of several tabs apart."""
    return hashlib.sha256(state.encode()).hexdigest()[:12]


def _set_cookie(response: web.Response, cookie: str, value: str, lifetime_s: int, request: web.Request) -> None:
    response.set_cookie(
        cookie, value, path="/", secure=_is_https(request), httponly=True, samesite="Strict", max_age=lifetime_s
    )


def _delete_cookie(response: web.Response, cookie: str, request: web.Request) -> None:
    response.del_cookie(cookie, path="/", secure=_is_https(request), httponly=True, samesite="Strict")


def _is_https(request: web.Request) -> bool:
    """Return whether the browser uses HTTPS, possibly to a proxy that ends TLS. It must then never send the cookies
    without TLS."""
    return request.secure or request.headers.get("Origin", "").startswith("https://")


async def _read_json_fields(request: web.Request, *names: str) -> list[str]:
    """Return fields of the JSON object in the request's body. A missing field is empty."""
    try:
        fields = json.loads(await read_body(request, LOGIN_BYTES_MAX))
    except ValueError, RecursionError:
        fields = None
    if not isinstance(fields, dict) or not all(isinstance(fields.get(name, ""), str) for name in names):
        raise InvalidArgument(f"the request must be a JSON object with strings for: {', '.join(names)}")
    return [fields.get(name, "") for name in names]


async def _read_credentials(request: web.Request) -> tuple[str, str]:
    try:
        fields = json.loads(await read_body(request, LOGIN_BYTES_MAX))
        user = fields["user"]
        password = fields["password"]
    except ValueError, KeyError, TypeError, RecursionError:
        raise InvalidArgument("a login request must be a JSON object with a user and a password") from None
    if not isinstance(user, str) or not isinstance(password, str) or ":" in user:
        raise InvalidArgument("the user and the password must be strings, and the user must not contain ':'")
    return user, password
