"""Maps the paths of RabbitMQ's management API to their handlers, and authenticates each request.

A request is authenticated like any other on the HTTP port, and calls the broker as its user. Without TLS and ACLs,
the host name is checked to prevent DNS rebinding. Unlike the console, this API also accepts private names, because
tools in Kubernetes use the name of a service.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from urllib.parse import unquote

from aiohttp import web

from raftmq.common import rpc_methods
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.metadata.policy_definitions import DEFAULT_EXCHANGE
from raftmq.errors import NotFound, NotReady, PermissionDenied, RaftmqError
from raftmq.node.broker.security.quotas import client_name_for_host
from raftmq.node.client_context import ClientContext
from raftmq.node.scheduling.scheduler import Flow
from raftmq.server.console.gateway import JSON, STATUS
from raftmq.server.management import connections, health, queues, status, topology, users
from raftmq.server.management.cluster_view import ApiError, ClusterView, Row, require_one
from raftmq.server.management.pagination import encode_json, select_columns, sort_and_paginate
from raftmq.server.observe.authentication import authenticate_request
from raftmq.server.observe.endpoints import ASK_TO_SIGN_IN, NO_STORE
from raftmq.server.observe.host_names import HostNames, is_private
from raftmq.server.observe.node_components import NodeParts
from raftmq.v1 import admin_pb2

Rows = Callable[[ClusterView], Awaitable[list[Row]]]
Handler = Callable[..., Awaitable[object]]
"""A function of a `ClusterView` and the names in the path."""

_ERRORS = {400: "bad_request", 401: "not_authorized", 403: "not_authorized", 404: "Object Not Found"}


def _matching_rows(rows: list[Row], fields: tuple[str, ...], names: tuple[str, ...], **fixed: str) -> list[Row]:
    wanted = {field: "" if name == DEFAULT_EXCHANGE else name for field, name in zip(fields, names, strict=True)}
    return [row for row in rows if all(row[field] == value for field, value in (wanted | fixed).items())]


def _list_handler(rows: Rows, *fields: str, **fixed: str) -> Handler:
    """Return a handler for a list endpoint. It returns the objects whose `fields` equal the URL's path parameters, and
    whose other fields have the values in `fixed`.
    """

    async def handle(view: ClusterView, *names: str) -> object:
        return await sort_and_paginate(_matching_rows(await rows(view), fields, names, **fixed), view.query)

    return handle


def _child_list_handler(rows: Callable[[ClusterView, str], Awaitable[list[Row]]]) -> Handler:
    """Return a handler that lists what belongs to the object that the URL names."""

    async def handle(view: ClusterView, name: str) -> object:
        return await sort_and_paginate(await rows(view, name), view.query)

    return handle


def _single_object_handler(rows: Rows, kind: str, *fields: str) -> Handler:
    """Return a handler for the object whose `fields`, by default its name, equal the URL's path parameters."""

    async def handle(view: ClusterView, *names: str) -> object:
        return require_one(_matching_rows(await rows(view), fields or ("name",) * len(names), names), kind)

    return handle


async def _empty_list(view: ClusterView, *_names: str) -> object:
    """List a kind of object that raftmq does not have, so that tools which take an inventory keep working."""
    return await sort_and_paginate([], view.query)


async def _cluster_name(view: ClusterView) -> Row:
    return {"name": view.parts.config.cluster.cluster}


async def _who_am_i(view: ClusterView) -> Row:
    return {"name": view.client.caller.name, "tags": []}


_BINDINGS = topology.binding_rows
_OPERATOR_POLICIES = partial(topology.policy_rows, is_operator=True)
_EMPTY_LISTS = (
    "topic-permissions", "users/NAME/topic-permissions", "vhosts/VHOST/topic-permissions", "user-limits",
    "user-limits/NAME", "vhost-limits", "vhost-limits/VHOST", "global-parameters",
    "deprecated-features", "deprecated-features/used",
)  # fmt: skip
_LISTS: Mapping[str, Handler] = {
    "queues": queues.list_queues,
    "exchanges": _list_handler(topology.exchange_rows),
    "bindings": _list_handler(_BINDINGS),
    "policies": _list_handler(topology.policy_rows),
    "operator-policies": _list_handler(_OPERATOR_POLICIES),
    "consumers": _list_handler(connections.consumer_rows),
}
ROUTES: Mapping[str, Handler] = {
    **_LISTS,
    **{f"{path}/VHOST": handler for path, handler in _LISTS.items()},
    "definitions": topology.definitions,
    "definitions/VHOST": topology.export_vhost_definitions,
    "overview": status.overview,
    "feature-flags": _list_handler(status.feature_flags),
    "cluster-name": _cluster_name,
    "whoami": _who_am_i,
    "nodes": _list_handler(status.node_rows),
    "nodes/NAME": _single_object_handler(status.node_rows, "node"),
    "vhosts": _list_handler(status.vhost_rows),
    "vhosts/VHOST": _single_object_handler(status.vhost_rows, "virtual host"),
    "connections": _list_handler(connections.connection_rows),
    "connections/NAME": _single_object_handler(connections.connection_rows, "connection"),
    "connections/username/NAME": _list_handler(connections.connection_rows, "user"),
    "connections/NAME/channels": _child_list_handler(connections.channel_rows),
    "vhosts/VHOST/connections": _list_handler(connections.connection_rows),
    "channels": _list_handler(connections.channel_rows),
    "channels/NAME": connections.get_channel,
    "vhosts/VHOST/channels": _list_handler(connections.channel_rows),
    "users": _list_handler(users.user_rows),
    "users/without-permissions": _list_handler(users.users_without_permissions),
    "users/NAME": _single_object_handler(users.user_rows, "user"),
    "users/NAME/permissions": _child_list_handler(users.permission_rows),
    "permissions": _list_handler(users.permission_rows),
    "permissions/VHOST/NAME": _single_object_handler(users.permission_rows, "permission", "user"),
    "vhosts/VHOST/permissions": _list_handler(users.permission_rows),
    "parameters": _list_handler(topology.parameter_rows),
    "parameters/NAME": _list_handler(topology.parameter_rows, "component"),
    "parameters/NAME/VHOST": _list_handler(topology.parameter_rows, "component"),
    "parameters/NAME/VHOST/NAME": _single_object_handler(topology.parameter_rows, "parameter", "component", "name"),
    **dict.fromkeys(_EMPTY_LISTS, _empty_list),
    "queues/VHOST/NAME": queues.get_queue,
    "queues/VHOST/NAME/bindings": _list_handler(_BINDINGS, "destination", destination_type="queue"),
    "exchanges/VHOST/NAME": _single_object_handler(topology.exchange_rows, "exchange"),
    "exchanges/VHOST/NAME/bindings/source": _list_handler(_BINDINGS, "source"),
    "exchanges/VHOST/NAME/bindings/destination": _list_handler(_BINDINGS, "destination", destination_type="exchange"),
    "bindings/VHOST/e/NAME/q/NAME": _list_handler(_BINDINGS, "source", "destination", destination_type="queue"),
    "bindings/VHOST/e/NAME/e/NAME": _list_handler(_BINDINGS, "source", "destination", destination_type="exchange"),
    "policies/VHOST/NAME": _single_object_handler(topology.policy_rows, "policy"),
    "operator-policies/VHOST/NAME": _single_object_handler(_OPERATOR_POLICIES, "operator policy"),
    "aliveness-test/VHOST": health.check_aliveness,
    "healthchecks/node": health.check_readiness,
    "health/checks/virtual-hosts": health.check_readiness,
    "health/checks/is-in-service": health.check_readiness,
    "health/checks/ready-to-serve-clients": health.check_readiness,
    "health/checks/alarms": health.check_disk_alarms,
    "health/checks/local-alarms": partial(health.check_disk_alarms, is_local=True),
    "health/checks/node-is-quorum-critical": health.check_quorum_critical,
    "health/checks/port-listener/NAME": health.check_port_listener,
    "health/checks/protocol-listener/NAME": health.check_protocol_listener,
    "health/checks/certificate-expiration/NAME/NAME": health.check_certificate_expiration,
}
"""The handlers by their path below /api. VHOST and NAME stand for one percent-encoded segment."""


class ManagementApi:
    """Serves the management API on one node."""

    def __init__(self, parts: NodeParts) -> None:
        self._node_parts = parts
        self._host_names = HostNames(parts)

    def add_routes(self, routes: web.UrlDispatcher) -> None:
        for first in dict.fromkeys(path.partition("/")[0] for path in ROUTES):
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
        headers = {**NO_STORE, "X-Content-Type-Options": "nosniff"}
        try:
            code, body = 200, await self._dispatch_to_handler(request)
        except ApiError as error:
            code = error.status
            body = error.body
        except RaftmqError as error:
            code = STATUS.get(error.code, 500)
            body = {"error": _ERRORS.get(code, error.reason.lower()), "reason": str(error)}
        if code == HTTPStatus.UNAUTHORIZED:
            headers["WWW-Authenticate"] = ASK_TO_SIGN_IN
        elif code == HTTPStatus.METHOD_NOT_ALLOWED:
            headers["Allow"] = "GET, HEAD"
        return web.Response(status=code, text=await encode_json(body), content_type=JSON, headers=headers)

    async def _dispatch_to_handler(self, request: web.Request) -> object:
        if request.method not in ("GET", "HEAD"):
            raise ApiError(405, error="method_not_allowed", reason="the method must be GET: this API is read-only")
        self._check_host_header(request)
        view = await self._view(request)
        segments = [unquote(segment) for segment in request.rel_url.raw_path.strip("/").split("/")[1:] if segment]
        for path, handler in ROUTES.items():
            words = path.split("/")
            pairs = list(zip(words, segments, strict=False))
            if len(words) == len(segments) and all(word in (given, "VHOST", "NAME") for word, given in pairs):
                if "VHOST" in words:
                    view = _narrow_to_vhost(view, segments[words.index("VHOST")])
                result = await handler(view, *(given for word, given in pairs if word == "NAME"))
                return (
                    select_columns(result, view.query) if isinstance(result, dict) and "items" not in result else result
                )
        raise NotFound("raftmq does not support this path of the management API")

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
        return ClusterView(parts, core, client, core.controller.image, vhosts, request.query)


def _narrow_to_vhost(view: ClusterView, name: str) -> ClusterView:
    """Narrow the view to one virtual host. Raises NotFound, also if the caller may not use it."""
    vhost = VirtualHost(name)
    if view.vhosts.get(vhost.prefix) != vhost:
        raise NotFound(f"there is no virtual host {name[:100]!r}")
    return replace(view, vhosts={vhost.prefix: vhost})
