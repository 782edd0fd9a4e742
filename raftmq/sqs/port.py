"""The node's port for clients of Amazon SQS: from a request of HTTP to an operation, and back. While the cluster
accepts TLS and plain text, so does this port.

    head ──> may anybody be behind it? ──> body ──> who calls? ──> operation and parameters ──> result, or refusal
"""

from __future__ import annotations

import json
import os
import re

import structlog
from aiohttp import web

from raftmq.access.audit import client_address
from raftmq.access.callers import Caller
from raftmq.errors import RaftmqError
from raftmq.rpc.door import MakeContext
from raftmq.rpc.stream_listener import PortListener
from raftmq.sqs.call import REGION, Call
from raftmq.sqs.connections import HANDSHAKE_S, Connection, Connections
from raftmq.sqs.fields import Json, json_object
from raftmq.sqs.operations import OPERATIONS
from raftmq.sqs.parts import Parts
from raftmq.sqs.records import as_uuid
from raftmq.sqs.refusals import Refusal, refusal_of, shown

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

    def server(self, tls: MakeContext | None) -> PortListener:
        return PortListener(lambda: Connection(self._connections), tls, HANDSHAKE_S)

    async def close(self, grace_s: float) -> None:
        """Answer the requests under way; polls that wait, with no messages."""
        self._parts.end_polls()
        await self._connections.close(grace_s)

    # -- who calls ---------------------------------------------------------------------------------------------------

    def _expect_somebody(self, request: web.BaseRequest, connection: Connection) -> None:
        """Raises Refusal for a request whose head shows that it is not let in, so that its body is not read."""
        if "Origin" in request.headers or "Sec-Fetch-Site" in request.headers:
            # Any page that somebody looks at could send requests to an open cluster on that machine.
            raise Refusal("AccessDenied", "This port does not answer browsers.", 403)
        if not self._parts.calls.admits(connection.certified):
            raise Refusal("MissingAuthenticationToken", "This cluster asks who is calling.", 403)

    async def _caller(self, request: web.BaseRequest, connection: Connection, body: bytes) -> Caller:
        """Who has sent `request`. Raises Refusal and RaftmqError."""
        return connection.certified

    # -- requests ----------------------------------------------------------------------------------------------------

    async def _answer(self, request: web.BaseRequest, connection: Connection) -> web.Response:
        client_address.set(connection.host)  # for the audit log
        name, outcome = "", "OK"
        try:
            self._expect_somebody(request, connection)
            body = await connection.read(request)
            caller = await self._caller(request, connection, body)
            self._connections.is_busy(connection)
            name, ask = _asked(request, body)
            del body
            if name == "ReceiveMessage":
                connection.expect_room(0)
            payer = caller.name or f"@{connection.host}"
            response = _response(await OPERATIONS[name](Call(self._parts, caller, payer, *_place(request)), ask))
        except Exception as error:  # noqa: BLE001  one request must cost neither the others nor the node
            refusal = _refusal(error)
            outcome, response = refusal.name, _refused(refusal)
        self._parts.requests[name, outcome] += 1
        return response


def _asked(request: web.BaseRequest, body: bytes) -> tuple[str, Json]:
    """The name of an operation that there is, and its parameters. Raises Refusal."""
    target = request.headers.get("X-Amz-Target", "")
    if request.method != "POST" or not target:
        raise Refusal("MissingAction", "This port speaks Amazon SQS: a POST with the header X-Amz-Target.")
    name = target.removeprefix(TARGET)
    if name == target or name not in OPERATIONS:
        raise Refusal("InvalidAction", f"The action {shown(target)} is not valid for this endpoint.")
    if (ask := json_object(body or b"{}")) is None:
        raise Refusal("SerializationException", "The request's body is no JSON object.")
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
        "x-amzn-RequestId": as_uuid(os.urandom(16).hex()),
    }  # fmt: skip
    return web.Response(body=_encode(said).encode(errors="replace"), status=status, headers=headers)


def _refused(refusal: Refusal) -> web.Response:
    response = _response({"__type": f"com.amazonaws.sqs#{refusal.name}", "message": refusal.text}, refusal.status)
    response.headers["x-amzn-query-error"] = f"{refusal.code};{'Sender' if refusal.status < 500 else 'Receiver'}"
    return response
