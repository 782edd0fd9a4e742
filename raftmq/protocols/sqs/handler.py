"""The node's port for SQS and SNS: from a request of HTTP to an operation, and back. While the cluster
accepts TLS and plain text, so does this port.

    head ──> may anybody be behind it? ──> body ──> who calls? ──> operation and parameters ──> result, or refusal
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import partial

import structlog
from aiohttp import web

from raftmq.common.auth.audit import client_address
from raftmq.errors import RaftmqError
from raftmq.node.broker.security.quotas import client_at
from raftmq.node.net.lazy_listener import Accepting
from raftmq.node.net.listener import MakeContext
from raftmq.protocols.sqs import query
from raftmq.protocols.sqs.auth import Callers, target_of
from raftmq.protocols.sqs.call import REGION, Call
from raftmq.protocols.sqs.connections import HANDSHAKE_S, Connection, Connections
from raftmq.protocols.sqs.context import Parts
from raftmq.protocols.sqs.errors import Refusal, refusal_of, shown
from raftmq.protocols.sqs.fields import Json, json_object, text
from raftmq.protocols.sqs.operations import OPERATIONS
from raftmq.protocols.sqs.records import new_id
from raftmq.protocols.sqs.sns import operations as sns

_log = structlog.get_logger(__name__)

TARGET = "AmazonSQS."
_HOST = re.compile(r"[A-Za-z0-9._:\[\]-]{1,261}")
_REGION = re.compile(r"/[0-9]{8}/([a-z0-9-]{1,40})/")
_encode = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, check_circular=False).encode


class SqsPort:
    """What is behind ``door.SqsDoor``."""

    def __init__(self, parts: Parts, connections_max: int) -> None:
        self._parts = parts
        self._connections = Connections(parts, self._answer, connections_max)
        self._callers = Callers(parts)

    def server(self, tls: MakeContext | None) -> Accepting:
        return Accepting(lambda: Connection(self._connections), tls, HANDSHAKE_S)

    async def close(self, grace_s: float) -> None:
        """Answer the requests under way; polls that wait, with no messages."""
        self._parts.end_polls()
        await self._connections.close(grace_s)

    async def _answer(self, request: web.BaseRequest, connection: Connection) -> web.Response:
        client_address.set(connection.host)  # for the audit log
        name, outcome = "", "OK"
        service = None if "X-Amz-Target" in request.headers else query.SQS  # None: the JSON protocol
        try:
            _expect_no_browser(request)
            signed = await self._callers.before_body(request, connection)
            body = await connection.read(request)
            caller = await self._callers.caller(signed, connection, body)
            self._connections.is_busy(connection)
            if service is None:
                name, ask = _asked(request, body)
            else:
                service, name, ask = _asked_in_form(request, body)
            del body
            if name == "ReceiveMessage":
                connection.expect_room(0)
            call = Call(self._parts, caller, caller.name or client_at(connection.host), *_place(request))
            answer = (sns.OPERATIONS if service is query.SNS else OPERATIONS)[name](call, ask)
            result = await (self._callers.while_known(signed, answer) if name == "ReceiveMessage" else answer)
            response = _response(result) if service is None else _in_xml(partial(query.answer, service, name, result))
        except Exception as error:  # noqa: BLE001  one request must cost neither the others nor the node
            refusal = _refusal(error)
            if service is query.SNS:
                refusal = sns.retold(error if isinstance(error, RaftmqError) else refusal, name)
            outcome, status = refusal.name, refusal.status
            response = _refused(refusal) if service is None else _in_xml(partial(query.error, service, refusal), status)
        self._parts.requests[name, outcome] += 1
        return response


def _expect_no_browser(request: web.BaseRequest) -> None:
    """Raises Refusal. Any page that somebody looks at could send requests to an open cluster on that machine."""
    if "Origin" in request.headers or "Sec-Fetch-Site" in request.headers:
        raise Refusal("AccessDenied", "This port does not answer browsers.", 403)


def _asked_in_form(request: web.BaseRequest, body: bytes) -> tuple[query.Service, str, Json]:
    """As ``_asked``, in the query protocol. Older SDKs name a queue by sending to its address."""
    path, parameters = target_of(request)
    ask = query.read(parameters, body)
    if request.method not in ("GET", "POST") or not (name := text(ask, "Action")):
        raise Refusal("MissingAction", "This port speaks Amazon SQS and SNS: a request has X-Amz-Target, or an Action.")
    if name in sns.OPERATIONS:
        return query.SNS, name, ask
    if ask.get("Version") == query.SNS.version:
        raise sns.not_offered(name)
    if name not in OPERATIONS:
        raise Refusal("InvalidAction", f"The action {shown(name)} is not valid for this endpoint.")
    return query.SQS, name, {"QueueUrl": path.decode(errors="replace").strip("/")} | ask


def _asked(request: web.BaseRequest, body: bytes) -> tuple[str, Json]:
    """The name of an operation that there is, and its parameters. Raises Refusal."""
    target = request.headers.get("X-Amz-Target", "")
    if request.method != "POST" or not target:
        raise Refusal("MissingAction", "This port speaks Amazon SQS: a POST with the header X-Amz-Target.")
    name = target.removeprefix(TARGET)
    if name == target or name not in OPERATIONS:
        raise Refusal("InvalidAction", f"The action {shown(target)} is not valid for this endpoint.")
    if (ask := json_object(body or b"{}")) is None:
        raise Refusal("SerializationException", "The request's body is no JSON object, or has far too many values.")
    return name, ask


def _place(request: web.BaseRequest) -> tuple[str, str]:
    """The address and the region that the client believes to talk to. Both are only told to itself again."""
    headers = request.headers
    host = headers.get("Host", "")
    scheme = "https" if request.secure or headers.get("X-Forwarded-Proto") == "https" else "http"
    region = _REGION.search(headers.get("Authorization", ""))
    return f"{scheme}://{host if _HOST.fullmatch(host) else 'localhost'}", region[1] if region else REGION


def _refusal(error: Exception) -> Refusal:
    if isinstance(error, Refusal | RaftmqError):
        return refusal_of(error)
    if not isinstance(error, ConnectionError):
        _log.error("the sqs port failed with a bug", exc_info=error)
    return Refusal("InternalFailure", "This request failed; the node's log says why.", 500)


def _response(said: Json, status: int = 200) -> web.Response:
    headers = {
        "Content-Type": "application/x-amz-json-1.0", "Server": "raftmq",
        "x-amzn-RequestId": new_id(),
    }  # fmt: skip
    return web.Response(body=_encode(said).encode(errors="replace"), status=status, headers=headers)


def _refused(refusal: Refusal) -> web.Response:
    response = _response({"__type": f"com.amazonaws.sqs#{refusal.name}", "message": refusal.text}, refusal.status)
    response.headers["x-amzn-query-error"] = f"{refusal.code};{'Sender' if refusal.status < 500 else 'Receiver'}"
    return response


def _in_xml(document: Callable[[str], bytes], status: int = 200) -> web.Response:
    """`document`: makes it with the request's id."""
    request_id = new_id()
    headers = {"Content-Type": query.CONTENT_TYPE, "Server": "raftmq", "x-amzn-RequestId": request_id}
    return web.Response(body=document(request_id), status=status, headers=headers)
