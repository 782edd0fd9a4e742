"""The HTTP gateway to ``raftmq.v1``: ``POST /api/SERVICE/METHOD``, with the request in protobuf's JSON mapping."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus

from aiohttp import web
from google.protobuf import json_format
from google.protobuf.message import Message

from raftmq.common.auth.principals import Caller
from raftmq.common.rpc import AnyMethod
from raftmq.errors import InvalidArgument, MessageTooLarge, NotReady, RaftmqError, Unimplemented
from raftmq.node.broker import CallDispatcher
from raftmq.node.broker.dispatch.overload import work_class_of
from raftmq.node.client_context import ClientContext
from raftmq.node.scheduling.scheduler import Flow
from raftmq.node.wiring import NodeCore
from raftmq.server.observe.authentication import authenticate_request
from raftmq.server.observe.cross_site import JSON, reject_cross_site
from raftmq.server.observe.endpoints import ASK_TO_SIGN_IN, NO_STORE
from raftmq.server.observe.host_names import HostNames
from raftmq.server.observe.http import reserved_body
from raftmq.server.observe.node_components import NodeParts

CALL_MS = 30_000
DEPTH_MAX = 32
ITEMS_MAX = 200_000
"""The maximum number of commas in a request. A record has about four, so 4 MiB of 64-byte records stay below it."""
SHORT_BYTES = 16 * 1024
"""Longer requests are parsed in a thread, because protobuf parses JSON in Python and takes seconds per megabyte."""
BRIEF = "return=minimal"
"""The ``Prefer`` header (RFC 7240) of a client that reads a missing field as 0, false or empty."""
STATUS = {
    "INVALID_ARGUMENT": 400, "FAILED_PRECONDITION": 400, "OUT_OF_RANGE": 400, "UNAUTHENTICATED": 401,
    "PERMISSION_DENIED": 403, "NOT_FOUND": 404, "ALREADY_EXISTS": 409, "ABORTED": 409, "RESOURCE_EXHAUSTED": 429,
    "CANCELLED": 499, "UNIMPLEMENTED": 501, "UNAVAILABLE": 503, "DEADLINE_EXCEEDED": 504,
}  # fmt: skip
"""The HTTP status for each gRPC code, as in Google's APIs. All other codes give 500."""


Respond = Callable[[web.Request], Awaitable[web.Response]]


class Gateway:
    """Serves the broker's unary RPC methods over HTTP, and rejects cross-site requests."""

    def __init__(self, observed: NodeParts) -> None:
        self._node_parts = observed
        # With one thread, long requests delay only each other and not the node's other work.
        self._json_parser_pool = ThreadPoolExecutor(1, thread_name_prefix="raftmq-json")
        self._own_names = HostNames(observed) if observed.config.cluster.permissions is None else None

    def calls(self) -> CallDispatcher:
        """Return the dispatcher that executes broker calls on this node, or raise NotReady while the node is
        starting.
        """
        return self._serving_node().dispatcher

    def _serving_node(self) -> NodeCore:
        if self._node_parts.node_core is None or not self._node_parts.is_serving:
            raise NotReady("this node is still starting: try again in a moment")
        return self._node_parts.node_core

    def client(self, request: web.Request, caller: Caller) -> ClientContext:
        """Return the context for calling the broker's methods on behalf of `caller`, the sender of the HTTP request."""
        return ClientContext(self._serving_node().access, self._node_parts.counts, request.remote or "", caller)

    def with_request_checks(self, page: Respond) -> Respond:
        """Wrap `page` to reject cross-site requests, and to return errors as JSON with code, reason, message and
        field."""

        async def answer(request: web.Request) -> web.Response:
            try:
                reject_cross_site(request, self._own_names)
                return await page(request)
            except RaftmqError as error:
                answered = error_response(error)
                if answered.status == HTTPStatus.UNAUTHORIZED and "Sec-Fetch-Site" not in request.headers:
                    # Programs send their password only when challenged. A browser would show its own login dialog.
                    answered.headers["WWW-Authenticate"] = ASK_TO_SIGN_IN
                return answered

        return answer

    async def respond(self, request: web.Request) -> web.Response:
        name = f"{request.match_info['service']}.{request.match_info['method']}"
        calls = self.calls()
        full = f"/raftmq.v1.{name.replace('.', '/')}"
        entry = calls.methods.get(full)
        if entry is None:
            kind = "is a streaming method: use gRPC" if full in calls.streams else "does not exist"
            raise Unimplemented(f"{name[:100]} {kind}")
        client = self.client(request, await authenticate_request(request, self._node_parts))
        if not client.is_admitted:
            calls.check(entry.method, None, client.caller)
        flow = Flow(calls.scheduler, client.quota_principal, f"http {client.host}")
        return await flow.run(self._call_rpc_method(request, client, entry.method), work_class_of(entry.method))

    async def _call_rpc_method(self, request: web.Request, client: ClientContext, method: AnyMethod) -> web.Response:
        async with reserved_body(request, client.node.budget) as body:
            message = await self._parse_body(body, method.request())
            response = await client.call(method, message, CALL_MS)
        # Programs get every field. The console polls often, and knows the default of a missing field.
        is_whole = request.headers.get("Prefer") != BRIEF
        text = json_format.MessageToJson(
            response, indent=None, ensure_ascii=False, always_print_fields_with_no_presence=is_whole
        )
        return web.Response(text=text, content_type=JSON, headers=NO_STORE)

    async def _parse_body(self, body: bytes, message: Message) -> Message:
        """Parse the JSON in `body` into the protobuf `message`. Raise InvalidArgument if it is invalid or has too many
        items.
        """
        if body.count(b",") > ITEMS_MAX:
            raise InvalidArgument(f"the body has more than {ITEMS_MAX} items: send fewer at a time, or use gRPC")
        if len(body) <= SHORT_BYTES:
            return _parse_json_to_proto(body, message)
        return await asyncio.get_running_loop().run_in_executor(
            self._json_parser_pool, _parse_json_to_proto, body, message
        )


def _parse_json_to_proto(body: bytes, message: Message) -> Message:
    try:
        return json_format.Parse(body.decode() or "{}", message, max_recursion_depth=DEPTH_MAX)
    except (json_format.ParseError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidArgument(f"the body is not a valid request for this method: {error}") from None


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
