"""Serves RabbitMQ's management API: checks and authenticates each request, and reports errors as RabbitMQ does.

A request is authenticated like any other on the HTTP port, and calls the broker as its user. Without TLS and ACLs,
the host name is checked to prevent DNS rebinding. Unlike the console, this API also accepts private names, because
tools in Kubernetes use the name of a service. A write from a browser must also pass all of the console's checks.
"""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import replace
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote

from aiohttp import web

from raftmq.common import rpc_methods
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.metadata.policy_definitions import DEFAULT_EXCHANGE
from raftmq.errors import MessageTooLarge, NotFound, NotReady, PermissionDenied, RaftmqError
from raftmq.node.broker.security.quotas import client_name_for_host
from raftmq.node.client_context import ClientContext
from raftmq.node.scheduling.scheduler import Flow
from raftmq.protocols.amqp.wire.errors import AmqpError, Code
from raftmq.server.console.gateway import STATUS
from raftmq.server.management.cluster_view import ApiError, ClusterView
from raftmq.server.management.pagination import encode_json, select_columns
from raftmq.server.management.routes import ROUTES, Route, find_routes
from raftmq.server.management.write_requests import Reply
from raftmq.server.observe.authentication import authenticate_request
from raftmq.server.observe.cross_site import JSON, reject_cross_site
from raftmq.server.observe.endpoints import ASK_TO_SIGN_IN, NO_STORE
from raftmq.server.observe.host_names import HostNames, is_private
from raftmq.server.observe.http import reserved_body
from raftmq.server.observe.node_components import NodeParts
from raftmq.v1 import admin_pb2

_ERRORS = {400: "bad_request", 401: "not_authorized", 403: "not_authorized", 404: "Object Not Found"}
_AMQP_STATUS = {
    Code.ACCESS_REFUSED: 403, Code.NOT_FOUND: 404, Code.CONNECTION_FORCED: 503, Code.RESOURCE_ERROR: 503,
    Code.NOT_ALLOWED: 503, Code.INTERNAL_ERROR: 500,
}  # fmt: skip
"""The HTTP status for AMQP's reply codes. All others give 400."""
_READ_ONLY = (
    "this port serves only reads, because it does not serve the console: set 'console: true' in cluster.yml, and "
    "restart the node"
)


class ManagementApi:
    """Serves the management API on one listener."""

    def __init__(self, parts: NodeParts, *, takes_writes: bool) -> None:
        self._node_parts = parts
        self._takes_writes = takes_writes
        self._host_names = HostNames(parts)

    def add_routes(self, routes: web.UrlDispatcher) -> None:
        for first in dict.fromkeys(path.partition("/")[0] for paths in ROUTES.values() for path in paths):
            routes.add_route("*", f"/api/{first}", self._respond)
            routes.add_route("*", f"/api/{first}/{{rest:.*}}", self._respond)
        # Unknown paths get a JSON error too. The console has /api/session, and uses POST for the rest.
        for method in ("GET", "HEAD", "PUT", "DELETE"):
            routes.add_route(method, "/api/{unknown:(?!session$).*}", self._respond)

    async def _respond(self, request: web.Request) -> web.Response:
        if (core := self._node_parts.node_core) is None:
            return await self._build_response(request)
        host = request.remote or ""
        return await Flow(core.scheduler, client_name_for_host(host), f"http {host}").run(self._build_response(request))

    async def _build_response(self, request: web.Request) -> web.Response:
        try:
            reply = await self._dispatch_to_handler(request)
        except ApiError as error:
            reply = Reply(error.status, error.body)
        except AmqpError as error:
            reply = _error_reply(_AMQP_STATUS.get(error.code, 400), error.code.name, str(error).partition(" - ")[2])
        except RaftmqError as error:
            status = 413 if isinstance(error, MessageTooLarge) else STATUS.get(error.code, 500)
            reply = _error_reply(status, error.reason, str(error))
        headers = {**NO_STORE, "X-Content-Type-Options": "nosniff", **reply.headers}
        if reply.status == HTTPStatus.UNAUTHORIZED:
            headers["WWW-Authenticate"] = ASK_TO_SIGN_IN
        if reply.body is None:
            return web.Response(status=reply.status, headers=headers)
        return web.Response(status=reply.status, text=await encode_json(reply.body), content_type=JSON, headers=headers)

    async def _dispatch_to_handler(self, request: web.Request) -> Reply:
        method = "GET" if request.method == "HEAD" else request.method
        if method != "GET" and not self._takes_writes:
            return _method_not_allowed(_READ_ONLY, ["GET"])
        self._check_host_header(request)
        if method != "GET":
            may_be_rebound = self._node_parts.config.cluster.permissions is None and "Origin" in request.headers
            reject_cross_site(request, self._host_names if may_be_rebound else None)  # Browsers send it with writes.
        view = await self._view(request)
        if not (routes := find_routes(_path_segments(request.rel_url.raw_path, is_write=method != "GET"))):
            raise NotFound("raftmq does not support this path of the management API")
        if (route := routes.get(method)) is None:
            return _method_not_allowed(f"raftmq does not support {method[:20]} for this path", [*routes])
        if method == "GET":
            result = await _handle(route, view)
            is_object = isinstance(result, dict) and "items" not in result
            return Reply(HTTPStatus.OK, select_columns(result, view.query) if is_object else result)
        async with reserved_body(request, view.client.node.budget) as body:
            reply: Reply = await _handle(route, replace(view, body=body))
            return reply

    def _check_host_header(self, request: web.Request) -> None:
        """Raise PermissionDenied if the request may come from another web site's page, through DNS rebinding."""
        if request.secure or self._node_parts.config.cluster.permissions is not None:
            return
        if not (self._host_names.is_own(request.host) or is_private(request.host)):
            raise PermissionDenied(
                f"{request.host[:100]!r} is not a host name of this node. Without TLS, use an IP address, a host from "
                "cluster.yml, a name without dots, or one that ends in .svc, .local or .internal"
            )

    async def _view(self, request: web.Request) -> ClusterView:
        """Authenticate the request, and return the caller's view of the cluster.

        The call that lists the caller's virtual hosts also rejects a caller who has not logged in.
        """
        parts = self._node_parts
        core = self._node_parts.node_core
        if core is None or not parts.is_serving:
            raise NotReady("this node is still starting: try again in a moment")
        client = ClientContext(
            core.access, parts.counts, request.remote or "", await authenticate_request(request, parts)
        )
        usable = await client.call(rpc_methods.LIST_VIRTUAL_HOSTS, admin_pb2.ListVirtualHostsRequest())
        vhosts = {vhost.prefix: VirtualHost(vhost.name) for vhost in usable.virtual_hosts}
        address = request.get_extra_info("peername")
        return ClusterView(parts, core, client, core.controller.image, vhosts, request.query, address=address)


def _path_segments(raw_path: str, *, is_write: bool) -> list[str]:
    """Split a path below /api. A write must not skip an empty name, because the rest would name another object."""
    segments = [unquote(segment) for segment in raw_path.strip("/").split("/")[1:]]
    match segments:
        case ["exchanges", vhost, "", "publish"] if vhost:
            return ["exchanges", vhost, DEFAULT_EXCHANGE, "publish"]
        case _ if is_write and "" in segments:
            raise NotFound("a name in the path is empty")
    return [segment for segment in segments if segment]


def _handle(route: Route, view: ClusterView) -> Awaitable[Any]:
    return route.handler(view if route.vhost is None else _narrow_to_vhost(view, route.vhost), *route.names)


def _narrow_to_vhost(view: ClusterView, name: str) -> ClusterView:
    """Narrow the view to one virtual host. Raises NotFound, also if the caller may not use it."""
    vhost = VirtualHost(name)
    if view.vhosts.get(vhost.prefix) != vhost:
        raise NotFound(f"there is no virtual host {name[:100]!r}")
    return replace(view, vhosts={vhost.prefix: vhost})


def _error_reply(status: int, name: str, reason: str) -> Reply:
    return Reply(status, {"error": _ERRORS.get(status, name.lower()), "reason": reason})


def _method_not_allowed(reason: str, allowed: list[str]) -> Reply:
    allow = ", ".join(allowed).replace("GET", "GET, HEAD")
    return replace(_error_reply(HTTPStatus.METHOD_NOT_ALLOWED, "method_not_allowed", reason), headers={"Allow": allow})
