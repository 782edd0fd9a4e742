"""Console sessions. A user logs in with a name and a password, and gets an HttpOnly session cookie."""

from __future__ import annotations

import json

from aiohttp import web

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import Caller, CallerKind
from raftmq.common.auth.sessions import COOKIE_LIFETIME_S
from raftmq.errors import InvalidArgument, RaftmqError, Unauthenticated
from raftmq.server.console.gateway import CALL_MS, Gateway, error_response
from raftmq.server.observe.authentication import accepts_passwords, by_connection, caller_of, session_cookie
from raftmq.server.observe.endpoints import NO_STORE
from raftmq.server.observe.http import read_body
from raftmq.server.observe.node_components import NodeParts
from raftmq.v1 import access_pb2

LOGIN_BYTES_MAX = 8 * 1024


class Logins:
    """Handles the console's login, logout and session requests."""

    def __init__(self, observed: NodeParts, gateway: Gateway) -> None:
        self._observed = observed
        self._gateway = gateway

    async def who(self, request: web.Request) -> web.Response:
        """Report the user that the browser is authenticated as, and whether it needs to log in.

        An invalid session cookie is deleted, because it would lock out a user who could log in or has a certificate.
        """
        name = self._cookie(request)
        try:
            caller, is_over = await caller_of(request, self._observed), False
        except Unauthenticated:
            caller, is_over = by_connection(request), True
        needs_login = self._observed.config.cluster.permissions is not None
        is_known = caller.kind is CallerKind.USER
        cluster = self._observed.config.cluster.cluster
        is_outside = needs_login and not is_known
        fields = {
            "user": caller.name,
            "needsLogin": is_outside,
            "cluster": cluster,
            **({} if is_outside else self._nodes()),
        }
        response = web.json_response(fields, headers=NO_STORE)
        if is_over:
            _forget(response, name, request)
        return response

    def _nodes(self) -> dict[str, object]:
        """Return this node's id and the console addresses of the others, for use when this node stops responding."""
        config = self._observed.config
        others = [node for node in config.cluster.nodes if node.id != config.node_id]
        return {
            "node": config.node_id,
            "others": [{"node": one.id, "host": one.host, "port": one.http_port} for one in others],
        }

    async def login(self, request: web.Request) -> web.Response:
        name, authenticator = self._cookie(request), self._gateway.calls().authenticator
        user, password = await _credentials(request)
        signed_in = await authenticator.sign_in_by_password(
            f"{user}:{password}".encode(),
            request.remote or "",
            is_encrypted=accepts_passwords(request),
            lifetime_s=COOKIE_LIFETIME_S,
        )
        response = web.json_response({"user": signed_in.caller.name}, headers=NO_STORE)
        response.set_cookie(
            name,
            signed_in.token,
            httponly=True,
            samesite="Strict",
            secure=request.secure,
            path="/",
            max_age=authenticator.remaining_ms(signed_in) // 1000,
        )
        return response

    async def logout(self, request: web.Request) -> web.Response:
        """Delete the session cookie, and revoke the session in the cluster, since it may have been copied."""
        name, calls = self._cookie(request), self._gateway.calls()
        token, response = request.cookies.get(name, ""), web.json_response({}, headers=NO_STORE)
        try:
            caller = Caller.user(calls.authenticator.session(token).name)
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
        _forget(response, name, request)
        return response

    def _cookie(self, request: web.Request) -> str:
        """Return the name of the session cookie. Raises NotReady while the node starts."""
        return session_cookie(request, self._gateway.calls().authenticator.cluster_id)


def _forget(response: web.Response, cookie: str, request: web.Request) -> None:
    response.del_cookie(cookie, path="/", secure=request.secure, httponly=True, samesite="Strict")


async def _credentials(request: web.Request) -> tuple[str, str]:
    try:
        fields = json.loads(await read_body(request, LOGIN_BYTES_MAX))
        user, password = fields["user"], fields["password"]
    except (ValueError, KeyError, TypeError, RecursionError):
        raise InvalidArgument("a login request must be a JSON object with a user and a password") from None
    if not isinstance(user, str) or not isinstance(password, str) or ":" in user:
        raise InvalidArgument("the user and the password must be strings, and the user must not contain ':'")
    return user, password
