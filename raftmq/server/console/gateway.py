"""Methods of ``raftmq.v1`` over HTTP: ``POST /api/SERVICE/METHOD`` with the request as JSON, as protobuf maps it."""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from urllib.parse import urlsplit

from aiohttp import web
from google.protobuf import json_format
from google.protobuf.message import Message

from raftmq.errors import InvalidArgument, MessageTooLarge, NotReady, PermissionDenied, RaftmqError, Unimplemented
from raftmq.node.broker import CallDispatcher
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.security.authorizer import full_name
from raftmq.node.broker.security.quotas import client_at
from raftmq.node.replica.resources import Share
from raftmq.server.observe.http import BODY_BYTES_MAX, read_body
from raftmq.server.observe.observed import NodeParts
from raftmq.server.observe.pages import ASK_TO_SIGN_IN, NO_STORE
from raftmq.server.observe.visitors import caller_of

CALL_MS = 30_000
DEPTH_MAX = 32
ITEMS_MAX = 200_000
"""Commas in a request: a record has about four, and so 4 MiB of records of 64 bytes are below this."""
SHORT_BYTES = 16 * 1024
"""Protobuf reads JSON in Python, a megabyte in seconds. What is longer is read in a thread of its own."""
JSON = "application/json"
BRIEF = "return=minimal"
"""What a client prefers that takes a missing field for 0, false, or an empty text or list (RFC 7240)."""
STATUS = {
    "INVALID_ARGUMENT": 400, "FAILED_PRECONDITION": 400, "OUT_OF_RANGE": 400, "UNAUTHENTICATED": 401,
    "PERMISSION_DENIED": 403, "NOT_FOUND": 404, "ALREADY_EXISTS": 409, "ABORTED": 409, "RESOURCE_EXHAUSTED": 429,
    "CANCELLED": 499, "UNIMPLEMENTED": 501, "UNAVAILABLE": 503, "DEADLINE_EXCEEDED": 504,
}  # fmt: skip
"""HTTP status by gRPC code, as Google's APIs map them; of others: 500."""


Respond = Callable[[web.Request], Awaitable[web.Response]]


class Gateway:
    def __init__(self, observed: NodeParts) -> None:
        self._observed = observed
        # One thread: long requests wait for each other, and not the node's work for them.
        self._reader = ThreadPoolExecutor(1, thread_name_prefix="raftmq-json")
        config = observed.config
        self._names = {"localhost", socket.gethostname().lower(), config.client_address.host.lower()}
        self._names |= {node.host.lower() for node in config.cluster.nodes}

    def calls(self) -> CallDispatcher:
        """Raises NotReady while the node starts."""
        if self._observed.node_core is None or not self._observed.is_serving:
            raise NotReady("this node is still starting: try again in a moment")
        return self._observed.node_core.dispatcher

    def checked(self, page: Respond) -> Respond:
        """`page`, for what no other site has sent. An error is JSON, too: code, reason, message, field."""

        async def answer(request: web.Request) -> web.Response:
            try:
                self._check_origin(request)
                return await page(request)
            except RaftmqError as error:
                answered = error_response(error)
                if answered.status == HTTPStatus.UNAUTHORIZED and "Sec-Fetch-Site" not in request.headers:
                    # A program waits to be asked for its password. A browser would ask its user, beside the page.
                    answered.headers["WWW-Authenticate"] = ASK_TO_SIGN_IN
                return answered

        return answer

    async def respond(self, request: web.Request) -> web.Response:
        name = f"{request.match_info['service']}.{request.match_info['method']}"
        calls, full = self.calls(), full_name(name)
        method = calls.methods.get(full)
        if method is None:
            kind = "has streams: use gRPC" if full in calls.streams else "does not exist"
            raise Unimplemented(f"{name[:100]} {kind}")
        caller = await caller_of(request, self._observed)
        if not calls.admits(caller):
            calls.check(full, None, caller)
        quota_principal = caller.name or client_at(request.remote or "")
        with Share(calls.budget, request.content_length or 0) as share:
            body = await read_body(request, BODY_BYTES_MAX, share.take)
            message = await self._parsed(body, method.request_class())
            context = CallContext.starting(CALL_MS, caller)
            response = await calls.call_for_client(self._observed.counts, full, message, context, quota_principal)
        # Programs find each field there. The console's own pages ask often, and know what a missing one means.
        is_whole = request.headers.get("Prefer") != BRIEF
        text = json_format.MessageToJson(
            response, indent=None, ensure_ascii=False, always_print_fields_with_no_presence=is_whole
        )
        return web.Response(text=text, content_type=JSON, headers=NO_STORE)

    async def _parsed(self, body: bytes, message: Message) -> Message:
        """`message`, filled with what the JSON in `body` says. Raises InvalidArgument."""
        if body.count(b",") > ITEMS_MAX:
            raise InvalidArgument(f"the body has more than {ITEMS_MAX} items: send fewer at a time, or use gRPC")
        if len(body) <= SHORT_BYTES:
            return _parse(body, message)
        return await asyncio.get_running_loop().run_in_executor(self._reader, _parse, body, message)

    def _check_origin(self, request: web.Request) -> None:
        """Raise PermissionDenied for what another site has a browser send.

        A page of another site may send a request here, with the user's session or from the user's own machine. It
        cannot make one of this content type without asking first, which is never answered; and its browser names the
        site. Where no login protects the cluster, a site could also give its own name this machine's address: so the
        name has to be one of this node's.

        Behind a proxy, the page has the proxy's name. By https a browser calls nobody by that name who has no
        certificate for it: so who passes this on is the site itself, and no site that only gave its name our address.
        """
        if request.method == "POST" and request.content_type != JSON:
            raise InvalidArgument(f"send {JSON}", field="Content-Type")
        origin, site = urlsplit(request.headers.get("Origin", "")), request.headers.get("Sec-Fetch-Site", "none")
        if site not in ("same-origin", "none"):
            raise PermissionDenied("another site's page may not do this")
        if site == "same-origin" and origin.scheme == "https":
            return
        if origin.geturl() and origin.netloc != request.host:
            raise PermissionDenied(
                "another site's page may not do this. Where the console is behind a proxy, have people call it by "
                "https, or hand on the name that they ask for (nginx: proxy_set_header Host $http_host)"
            )
        if self._observed.config.cluster.permissions is None and not self._is_own_name(request.host):
            raise PermissionDenied(
                f"this node does not go by the name {request.host[:100]!r}: use its address, or https if it is a proxy"
            )

    def _is_own_name(self, host: str) -> bool:
        name = (urlsplit(f"//{host}").hostname or "").lower()
        if name in self._names or name.endswith(".localhost"):
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True


def _parse(body: bytes, message: Message) -> Message:
    try:
        return json_format.Parse(body.decode() or "{}", message, max_recursion_depth=DEPTH_MAX)
    except (json_format.ParseError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidArgument(f"the body is no such request: {error}") from None


def error_response(error: RaftmqError) -> web.Response:
    fields: Mapping[str, object] = {
        "code": error.code,
        "reason": error.reason,
        "message": str(error),
        "field": error.field,
        "outcome": error.outcome.value,
        "metadata": error.metadata,
    }
    status = 413 if isinstance(error, MessageTooLarge) else STATUS.get(error.code, 500)
    return web.json_response(fields, status=status, headers=NO_STORE)
