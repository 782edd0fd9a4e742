"""Handles an SQS or SNS request, in the JSON protocol or the query protocol.

headers ──> admission check ──> body ──> signature check ──> operation ──> result or error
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
from raftmq.node.client_context import THROTTLED_PER_S, reject_if_overloaded
from raftmq.node.net.rejection_limit import RejectionLimit
from raftmq.node.scheduling.scheduler import WorkClass, switch_work_class
from raftmq.protocols.listener import ConnectionRegistry
from raftmq.protocols.sqs import query_protocol
from raftmq.protocols.sqs.auth import RequestAuthenticator, raw_path_and_query
from raftmq.protocols.sqs.errors import SqsError, format_value, to_sqs_error
from raftmq.protocols.sqs.http_server import HttpServer, SqsConnection
from raftmq.protocols.sqs.operations import OPERATIONS
from raftmq.protocols.sqs.record_mapping import TRACE_MAX, new_id
from raftmq.protocols.sqs.request_parameters import Json, parse_json_object, text
from raftmq.protocols.sqs.session import REGION, SqsSession
from raftmq.protocols.sqs.shared_state import SqsContext
from raftmq.protocols.sqs.sns import operations as sns

_log = structlog.get_logger(__name__)

TARGET = "AmazonSQS."
_RELEASING = frozenset(
    {"DeleteMessage", "DeleteMessageBatch", "ChangeMessageVisibility", "ChangeMessageVisibilityBatch"}
)
"""The operations that go before new work on a busy node, and are never throttled."""
_HOST = re.compile(r"[A-Za-z0-9._:\[\]-]{1,261}")
_PATH = re.compile(r"/[A-Za-z0-9._~%/-]{0,255}")
_QUEUE_PATH = re.compile(r"/[0-9]{12}/[^/]*/?$")
"""Some SDKs send a request to the queue's URL, which adds this to the endpoint."""
_REGION = re.compile(r"/[0-9]{8}/([a-z0-9-]{1,40})/")
_encode = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, check_circular=False).encode


class RequestHandler:
    """Authenticates each HTTP request, runs its operation and encodes the result."""

    def __init__(self, context: SqsContext, connections: ConnectionRegistry[SqsConnection]) -> None:
        self.http = HttpServer(context, self._handle, connections)
        self._context = context
        self._authenticator = RequestAuthenticator(context)
        self._rejection_limit = RejectionLimit(THROTTLED_PER_S)

    async def _handle(self, request: web.BaseRequest, connection: SqsConnection) -> web.Response:
        client_address.set(connection.host)  # for the audit log
        name = ""
        outcome = "OK"
        service = None if "X-Amz-Target" in request.headers else query_protocol.SQS  # None: the JSON protocol
        try:
            _reject_browsers(request)
            signed = await self._authenticator.check_headers(request, connection)
            body = await connection.read(request)
            caller = await self._authenticator.caller(signed, connection, body)
            self.http.mark_busy(connection)
            if service is None:
                name, params = _parse_json_request(request, body)
            else:
                service, name, params = _parse_query_request(request, body)
            del body
            if name in _RELEASING:
                await switch_work_class(WorkClass.RELEASING)
            else:
                reject_if_overloaded(self._rejection_limit)
            session = SqsSession(
                self._context, caller, connection.host, *_endpoint_and_region(request), _trace_header(request)
            )
            connection.flow.set_user(session.quota_principal)
            activity = session.activity = connection.activity
            activity.user, activity.client_name = caller.name, request.headers.get("User-Agent", "")
            session.invocation_id = request.headers.get("amz-sdk-invocation-id", "")
            operation = (sns.OPERATIONS if service is query_protocol.SNS else OPERATIONS)[name](session, params)
            result = await (
                self._authenticator.run_until_revoked(signed, operation) if name == "ReceiveMessage" else operation
            )
            response = (
                _json_response(result)
                if service is None
                else _xml_response(partial(query_protocol.render_result, service, name, result))
            )
        except Exception as error:  # noqa: BLE001  a bug must fail only this request
            sqs_error = _exception_to_sqs_error(error)
            if service is query_protocol.SNS:
                sqs_error = sns.to_sns_error(error if isinstance(error, RaftmqError) else sqs_error, name)
            outcome = sqs_error.name
            status = sqs_error.status
            response = (
                _error_response(sqs_error)
                if service is None
                else _xml_response(partial(query_protocol.render_error, service, sqs_error), status)
            )
        self._context.requests[name, outcome] += 1
        return response


def _reject_browsers(request: web.BaseRequest) -> None:
    """Raise SqsError for a request from a browser.

    Any web page could otherwise reach an unsecured cluster on the same machine.
    """
    if "Origin" in request.headers or "Sec-Fetch-Site" in request.headers:
        raise SqsError("AccessDenied", "This endpoint does not accept requests from web browsers.", 403)


def _parse_query_request(request: web.BaseRequest, body: bytes) -> tuple[query_protocol.Service, str, Json]:
    """Return the service, operation and parameters of a query request. Older SDKs name a queue by the request's URL."""
    path, parameters = raw_path_and_query(request)
    params = query_protocol.read(parameters, body)
    if request.method not in ("GET", "POST") or not (name := text(params, "Action")):
        raise SqsError(
            "MissingAction", "An SQS or SNS request must have an X-Amz-Target header or an Action parameter."
        )
    if name in sns.OPERATIONS:
        return query_protocol.SNS, name, params
    if params.get("Version") == query_protocol.SNS.version:
        raise sns.unsupported_action_error(name)
    if name not in OPERATIONS:
        raise SqsError("InvalidAction", f"The action {format_value(name)} is not valid for this endpoint.")
    return query_protocol.SQS, name, {"QueueUrl": path.decode(errors="replace").strip("/")} | params


def _parse_json_request(request: web.BaseRequest, body: bytes) -> tuple[str, Json]:
    """Return the operation and parameters of a JSON request. Raise SqsError if it is unknown or malformed."""
    target = request.headers.get("X-Amz-Target", "")
    if request.method != "POST" or not target:
        raise SqsError("MissingAction", "An SQS JSON request must be a POST with an X-Amz-Target header.")
    name = target.removeprefix(TARGET)
    if name == target or name not in OPERATIONS:
        raise SqsError("InvalidAction", f"The action {format_value(target)} is not valid for this endpoint.")
    if (params := parse_json_object(body or b"{}")) is None:
        raise SqsError("SerializationException", "The request body is not a JSON object, or has too many values.")
    return name, params


def _endpoint_and_region(request: web.BaseRequest) -> tuple[str, str]:
    """Return the endpoint and region that the client used. They are only echoed back to that client."""
    headers = request.headers
    host = headers.get("Host", "")
    scheme = "https" if request.secure or headers.get("X-Forwarded-Proto") == "https" else "http"
    region = _REGION.search(headers.get("Authorization", ""))
    address = f"{scheme}://{host if _HOST.fullmatch(host) else 'localhost'}{_endpoint_path(request)}"
    return address, region[1] if region else REGION


def _endpoint_path(request: web.BaseRequest) -> str:
    """Return the path under which a proxy serves this listener, without a trailing slash.

    A proxy either forwards the path, or removes it and names it in X-Forwarded-Prefix.
    """
    path = request.headers.get("X-Forwarded-Prefix") or _QUEUE_PATH.sub("", request.raw_path.partition("?")[0])
    return path.rstrip("/") if _PATH.fullmatch(path) else ""


def _trace_header(request: web.BaseRequest) -> str:
    """Return the request's trace header, or an empty string if it has no valid one."""
    trace = request.headers.get("X-Amzn-Trace-Id", "")
    return trace if len(trace) <= TRACE_MAX and trace.isascii() and trace.isprintable() else ""


def _exception_to_sqs_error(error: Exception) -> SqsError:
    if isinstance(error, SqsError | RaftmqError):
        return to_sqs_error(error)
    if not isinstance(error, ConnectionError):
        _log.error("the sqs port failed with a bug", exc_info=error)
    return SqsError("InternalFailure", "The request failed. See the node's log for the cause.", 500)


def _json_response(result: Json, status: int = 200) -> web.Response:
    headers = {
        "Content-Type": "application/x-amz-json-1.0",
        "Server": "raftmq",
        "x-amzn-RequestId": new_id(),
    }
    return web.Response(body=_encode(result).encode(errors="replace"), status=status, headers=headers)


def _error_response(sqs_error: SqsError) -> web.Response:
    response = _json_response(
        {"__type": f"com.amazonaws.sqs#{sqs_error.name}", "message": sqs_error.text}, sqs_error.status
    )
    response.headers["x-amzn-query-error"] = f"{sqs_error.code};{'Sender' if sqs_error.status < 500 else 'Receiver'}"
    return response


def _xml_response(document: Callable[[str], bytes], status: int = 200) -> web.Response:
    """Build an XML response. `document` renders the body for a request id."""
    request_id = new_id()
    headers = {"Content-Type": query_protocol.CONTENT_TYPE, "Server": "raftmq", "x-amzn-RequestId": request_id}
    return web.Response(body=document(request_id), status=status, headers=headers)
