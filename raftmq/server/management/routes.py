"""Maps the methods and paths of RabbitMQ's management API to their handlers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from raftmq.common.frozen_dataclass import frozen
from raftmq.core.metadata.policy_definitions import DEFAULT_EXCHANGE
from raftmq.server.management import (
    connections,
    definition_writes,
    health,
    messages,
    queues,
    status,
    topology,
    topology_writes,
    users,
)
from raftmq.server.management.cluster_view import ClusterView, Row, require_one
from raftmq.server.management.pagination import sort_and_paginate

Rows = Callable[[ClusterView], Awaitable[list[Row]]]
Handler = Callable[..., Awaitable[object]]
"""A function of a `ClusterView` and the names in the path. That of a write returns a ``Reply``."""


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
    name = view.client.caller.name
    permissions = view.parts.config.cluster.permissions
    return {"name": name, "tags": ["administrator"] * (permissions is not None and name in permissions.administrators)}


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


def _binding_routes(handler: Handler, rest: str = "") -> dict[str, Handler]:
    return {f"bindings/VHOST/e/NAME/{kind[0]}/NAME{rest}": partial(handler, kind) for kind in ("queue", "exchange")}


_READS: Mapping[str, Handler] = {
    **_LISTS,
    "queues/detailed": queues.list_queues,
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
    **_binding_routes(topology_writes.find_binding, "/NAME"),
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
ROUTES: Mapping[str, Mapping[str, Handler]] = {
    "GET": _READS,
    "PUT": {
        "vhosts/NAME": definition_writes.put_vhost,
        "users/NAME": definition_writes.put_user,
        "permissions/VHOST/NAME": definition_writes.put_permission,
        "policies/VHOST/NAME": definition_writes.put_policy,
        "operator-policies/VHOST/NAME": partial(definition_writes.put_policy, is_operator=True),
        "queues/VHOST/NAME": topology_writes.declare_queue,
        "exchanges/VHOST/NAME": topology_writes.declare_exchange,
    },
    "POST": {
        "definitions": definition_writes.import_definitions,
        "definitions/VHOST": partial(definition_writes.import_definitions, is_for_one_vhost=True),
        "users/bulk-delete": definition_writes.delete_users,
        **_binding_routes(topology_writes.bind),
        "exchanges/VHOST/NAME/publish": messages.publish,
        "queues/VHOST/NAME/get": messages.get,
    },
    "DELETE": {
        "vhosts/VHOST": definition_writes.delete_vhost,
        "vhost-limits/VHOST/NAME": definition_writes.delete_limit,
        "users/NAME": definition_writes.delete_user,
        "permissions/VHOST/NAME": definition_writes.delete_permission,
        "policies/VHOST/NAME": definition_writes.delete_policy,
        "operator-policies/VHOST/NAME": partial(definition_writes.delete_policy, is_operator=True),
        "queues/VHOST/NAME": topology_writes.delete_queue,
        "queues/VHOST/NAME/contents": topology_writes.purge_queue,
        "exchanges/VHOST/NAME": topology_writes.delete_exchange,
        **_binding_routes(topology_writes.unbind, "/NAME"),
        "connections/NAME": connections.close_connection,
    },
}
"""The handlers by their method and their path below /api. VHOST and NAME stand for one percent-encoded segment."""


@frozen
class Route:
    """A handler, with what the request's path has in place of VHOST and of each NAME."""

    handler: Handler
    vhost: str | None
    names: list[str]


def find_routes(segments: Sequence[str]) -> dict[str, Route]:
    """Return the first matching route of each method that a path has."""
    found = {}
    for method, handlers in ROUTES.items():
        for path, handler in handlers.items():
            words = path.split("/")
            pairs = list(zip(words, segments, strict=False))
            if len(words) == len(segments) and all(word in (given, "VHOST", "NAME") for word, given in pairs):
                names = [given for word, given in pairs if word == "NAME"]
                found[method] = Route(handler, dict(pairs).get("VHOST"), names)
                break
    return found
