"""The exchanges, bindings, policies and definitions of the management API."""

from __future__ import annotations

import json
from contextlib import suppress
from hashlib import blake2b
from operator import itemgetter
from urllib.parse import quote_plus

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.virtual_hosts import VirtualHost, prefix_of
from raftmq.core.metadata import virtual_hosts
from raftmq.core.metadata.cross_protocol_queues import AMQP
from raftmq.core.metadata.exchanges import SNS, Binding
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.policy_definitions import CLASSIC, QUORUM
from raftmq.core.metadata.queue_groups import find
from raftmq.core.metadata.streams import is_stream
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.amqp.declarations import BUILT_IN, Declaration, exchange_declaration_of
from raftmq.protocols.amqp.durable.durable_queues import effective_declaration
from raftmq.protocols.amqp.match_spellings import as_spelled, usual_match
from raftmq.protocols.amqp.wire import field_tables
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.server.management.cluster_view import ClusterView, Row
from raftmq.v1 import admin_pb2
from raftmq.version import __version__

PRODUCT = {"product_name": "raftmq", "product_version": __version__}


def _is_visible(view: ClusterView, resource: Resource, key: str) -> bool:
    return prefix_of(key) in view.vhosts and view.client.may_see(resource, key)


async def _amqp_queues(view: ClusterView) -> list[TopicRecord]:
    """Return the topics of the durable AMQP queues and streams that the caller may see."""
    return [
        topic
        async for key, topic in iterate_with_pauses(sorted(view.image.topics.items()))
        if (is_stream(topic.settings) or find(view.image, topic.topic_id, AMQP) is not None)
        and view.is_queue_in_scope(key)
        and view.client.may_see(Resource.TOPIC, key)
    ]


async def exchange_rows(view: ClusterView) -> list[Row]:
    """Return the exchanges, including the built-in ones, which the cluster creates only with their first binding."""
    rows = {
        (vhost.name, name): _exchange_row(vhost.name, Declaration(name, type=kind))
        async for vhost in iterate_with_pauses(view.vhosts.values())
        for name, kind in {"": "direct", **BUILT_IN}.items()
    }
    async for key, exchange in iterate_with_pauses(view.image.exchanges.items()):
        if _is_visible(view, Resource.EXCHANGE, key):
            row = _exchange_row(view.vhosts[prefix_of(key)].name, exchange_declaration_of(exchange))
            if exchange.alternate:
                alternate = exchange_declaration_of(view.image.exchanges[exchange.alternate])
                row["arguments"].setdefault("alternate-exchange", alternate.name)
            if exchange.policy is not None:
                row["policy"] = exchange.policy.name
            rows[row["vhost"], row["name"]] = row
    return sorted(rows.values(), key=itemgetter("vhost", "name"))


def _exchange_row(vhost: str, declared: Declaration) -> Row:
    flags = {name: getattr(declared, name) for name in ("name", "type", "durable", "auto_delete", "internal")}
    return {"vhost": vhost, **flags, "arguments": declared.all_arguments}


async def binding_rows(view: ClusterView) -> list[Row]:
    """Return the bindings whose source and destination the caller may see."""
    return await _durable_binding_rows(view) + await _transient_binding_rows(view)


async def _transient_binding_rows(view: ClusterView) -> list[Row]:
    """Return the bindings of transient queues, except of those whose generated name is a secret."""
    queues = view.amqp.node.queues
    rows = []
    async for exchange, binding in iterate_with_pauses(view.amqp.node.directory.bindings()):
        key = binding.topic
        if not _is_visible(view, Resource.TOPIC, key) or (declared := queues.transient_declaration(key)) is None:
            continue
        if (source := view.image.exchanges.get(exchange)) and _is_visible(view, Resource.EXCHANGE, exchange):
            vhost = view.vhosts[prefix_of(key)].name
            rows.append(_binding_row(vhost, exchange_declaration_of(source).name, declared.name, binding))
    return rows


async def _durable_binding_rows(view: ClusterView) -> list[Row]:
    image = view.image
    rows = list[Row]()
    async for topic in iterate_with_pauses(await _amqp_queues(view)):
        name = effective_declaration(topic).name
        rows.append(_binding_row(view.vhosts[prefix_of(topic.name)].name, "", name, Binding(name, routing_key=name)))
    async for key, exchange in iterate_with_pauses(sorted(image.exchanges.items())):
        if not _is_visible(view, Resource.EXCHANGE, key):
            continue
        vhost = view.vhosts[prefix_of(key)].name
        source = exchange_declaration_of(exchange).name
        async for binding in iterate_with_pauses(exchange.bindings):
            if binding.label.startswith(SNS):
                continue  # RabbitMQ's format cannot express its filter
            if binding.topic and _is_visible(view, Resource.TOPIC, binding.topic):
                rows.append(
                    _binding_row(vhost, source, effective_declaration(image.topics[binding.topic]).name, binding)
                )
            elif binding.exchange and _is_visible(view, Resource.EXCHANGE, binding.exchange):
                rows.append(
                    _binding_row(
                        vhost, source, exchange_declaration_of(image.exchanges[binding.exchange]).name, binding
                    )
                )
    return rows


def _binding_row(vhost: str, source: str, destination: str, binding: Binding) -> Row:
    key, arguments = routing_key_and_arguments(binding)
    return {
        "source": source,
        "vhost": vhost,
        "destination": destination,
        "destination_type": "queue" if binding.topic else "exchange",
        "routing_key": key,
        "arguments": as_spelled(binding, arguments),
        "properties_key": properties_key(key, arguments),
    }


def properties_key(routing_key: str, arguments: Row) -> str:
    """Return the text that tells a binding from the others between its source and its destination."""
    key = quote_plus(routing_key, errors="replace").replace("~", "%7E")
    if not arguments:
        return key or "~"
    return f"{key}~{blake2b(json.dumps(arguments, sort_keys=True, default=repr).encode(), digest_size=8).hexdigest()}"


def routing_key_and_arguments(binding: Binding) -> tuple[str, Row]:
    """Convert a stored binding back to its AMQP routing key and arguments (see ``declarations.build_binding``)."""
    key = binding.routing_key
    arguments = Row()
    with suppress(ValueError, TypeError, AttributeError, RecursionError):  # users can write any label
        label = json.loads(binding.label or "{}")
        key, arguments = str(label.get("key", key)), {**label.get("arguments", {})}
    if binding.headers:
        headers = {name: _decode_header_value(value) for name, value in binding.headers if name != "x-match"}
        arguments |= headers | {"x-match": usual_match(binding)}
    return key, arguments


def _decode_header_value(value: bytes) -> object:
    """Decode a header value from a stored binding of a headers exchange, for the JSON response.

    A header without a value becomes "undefined", as in RabbitMQ's exports.
    """
    if value.startswith(b"\0"):
        with suppress(AmqpError, ValueError, LookupError):
            return field_tables.decode_value(value[1:]) if value[1:] else ""
    return value.decode(errors="replace") or "undefined"


async def policy_rows(view: ClusterView, *, is_operator: bool = False) -> list[Row]:
    names = {vhost.name for vhost in view.vhosts.values()}
    return [
        {
            "vhost": policy.vhost,
            "name": policy.name,
            "pattern": policy.pattern,
            "apply-to": policy.apply_to,
            "definition": json.loads(policy.definition),
            "priority": policy.priority,
        }
        for policy in (await view.client.call(rpc_methods.LIST_POLICIES, admin_pb2.ListPoliciesRequest())).policies
        if policy.vhost in names and policy.is_operator == is_operator
    ]


def vhost_metadata(view: ClusterView, vhost: VirtualHost) -> Row:
    queue_type = virtual_hosts.default_queue_type(view.image, vhost) or CLASSIC
    return {"description": "", "tags": [], "default_queue_type": queue_type}


def _exported_arguments(view: ClusterView, topic: TopicRecord) -> Row:
    """Return a queue's arguments, with its type if an import would otherwise apply another default type."""
    arguments = effective_declaration(topic).original.all_arguments
    if virtual_hosts.default_queue_type(view.image, view.vhosts[prefix_of(topic.name)]) == QUORUM:
        arguments.setdefault("x-queue-type", CLASSIC)
    return arguments


async def parameter_rows(view: ClusterView) -> list[Row]:
    """Return the runtime parameters. Of RabbitMQ's kinds, raftmq has only operator policies."""
    return [
        {"vhost": row.pop("vhost"), "component": "operator_policy", "name": row.pop("name"), "value": row}
        for row in await policy_rows(view, is_operator=True)
    ]


async def definitions(view: ClusterView) -> Row:
    """Export the durable AMQP queues, exchanges, bindings and policies in RabbitMQ's format.

    Users are left out entirely. An import of users without their password hashes would lock them out.
    """
    queues = [
        {
            "name": effective_declaration(topic).name,
            "vhost": view.vhosts[prefix_of(topic.name)].name,
            "durable": True,
            "auto_delete": effective_declaration(topic).auto_delete,
            "arguments": _exported_arguments(view, topic),
        }
        async for topic in iterate_with_pauses(await _amqp_queues(view))
    ]
    bindings = [row for row in await _durable_binding_rows(view) if row["source"]]
    for row in bindings:
        del row["properties_key"]
    exchanges = [row for row in await exchange_rows(view) if row["name"] not in ("", *BUILT_IN)]
    for row in exchanges:
        row.pop("policy", None)
    return {
        **PRODUCT,
        **{name: [] for name in ("users", "permissions", "topic_permissions", "global_parameters")},
        "vhosts": [{"name": vhost.name, "metadata": vhost_metadata(view, vhost)} for vhost in view.vhosts.values()],
        "parameters": await parameter_rows(view),
        "policies": await policy_rows(view),
        "queues": queues,
        "exchanges": exchanges,
        "bindings": bindings,
    }


async def export_vhost_definitions(view: ClusterView) -> Row:
    """Export one virtual host without naming it, so that the file can be imported into any other."""
    exported = await definitions(view)
    lists = {name: exported[name] for name in ("parameters", "policies", "queues", "exchanges", "bindings")}
    async for row in iterate_with_pauses(row for rows in lists.values() for row in rows):
        del row["vhost"]
    return {**PRODUCT, "metadata": vhost_metadata(view, view.vhost), **lists}
