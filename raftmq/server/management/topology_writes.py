"""Declares and deletes queues, exchanges and bindings for the management API, as an AMQP client would."""

from __future__ import annotations

from http import HTTPStatus
from urllib.parse import quote, unquote_plus

from pydantic import BaseModel

from raftmq.common.auth.acl_rules import Resource
from raftmq.core.metadata import queue_groups
from raftmq.core.metadata.cross_protocol_queues import AMQP, was_created_by
from raftmq.core.metadata.exchanges import LABEL_BYTES_MAX, ExchangeKind
from raftmq.core.metadata.feature_gates import IGNORED_ARGUMENTS
from raftmq.core.metadata.policy_definitions import DEFAULT_EXCHANGE
from raftmq.errors import InvalidArgument
from raftmq.protocols.amqp.declarations import (
    BUILT_IN,
    Declaration,
    build_binding,
    parse_exchange_declaration,
    parse_queue_declaration,
    parse_stored_declaration,
)
from raftmq.protocols.amqp.match_spellings import usual_match
from raftmq.protocols.amqp.wire.errors import describe_resource
from raftmq.server.management import topology
from raftmq.server.management.cluster_view import ClusterView, Row, require_one
from raftmq.server.management.queues import get_queue
from raftmq.server.management.write_requests import FieldTable, Reply, amqp_channel, created_unless, parse_body

_TOO_OLD = f"that needs cluster version {IGNORED_ARGUMENTS} ('raftmq cluster upgrade' raises it)"


class _Queue(BaseModel):
    durable: bool = True
    auto_delete: bool = False
    arguments: FieldTable = {}


class _Exchange(_Queue):
    type: str = "direct"
    internal: bool = False


class _Binding(BaseModel):
    routing_key: str = ""
    arguments: FieldTable = {}


def exchange_name(in_path: str) -> str:
    return "" if in_path == DEFAULT_EXCHANGE else in_path


def _require_storable(view: ClusterView, wanted: Declaration, arguments: Row, obstacle: str = "") -> None:
    """Raise InvalidArgument if a new queue or exchange would not be read back with all its `arguments`. Terraform would
    replace it in every run, and so delete its messages."""
    if view.image.cluster_version < IGNORED_ARGUMENTS:
        obstacle = _TOO_OLD
    elif wanted.all_arguments != arguments:
        obstacle = f"the declaration would exceed {LABEL_BYTES_MAX} bytes"
    if obstacle and (names := sorted(arguments.keys() - wanted.arguments.keys())):
        raise InvalidArgument(
            f"cannot store {', '.join(names)[:200]}, because {obstacle}. Leave out arguments that have no effect",
            field="arguments",
        )


async def declare_queue(view: ClusterView, name: str) -> Reply:
    queue = parse_body(view, _Queue)
    key = view.vhost.broker_name(name)
    existed = view.amqp.node.queues.target(key) is not None
    wanted = parse_queue_declaration(name, queue.durable, False, queue.auto_delete, queue.arguments, view.vhost)
    is_visible = view.client.may_see(Resource.TOPIC, key)
    if is_visible and (topic := view.image.topics.get(key)) is not None:
        if parse_stored_declaration(topic.settings.amqp_settings) is None:
            is_labelled = wanted.is_stream or was_created_by(topic, AMQP)
            _require_storable(view, wanted, queue.arguments, "" if is_labelled else "another protocol owns this topic")
    elif not (is_visible and existed):
        _require_storable(view, wanted, queue.arguments)
    async with amqp_channel(view) as channel:
        await channel.call("queue.declare", name=name, **dict(queue))
    return created_unless(existed)


def _is_foreign_topic(view: ClusterView, name: str) -> bool:
    """Return whether `name` is a topic that AMQP clients have neither declared nor consumed, so that ``queue.delete``
    would leave it in place."""
    topic = view.image.topics.get(view.vhost.broker_name(name))
    return (
        topic is not None
        and parse_stored_declaration(topic.settings.amqp_settings) is None
        and queue_groups.find(view.image, topic.topic_id, AMQP) is None
    )


async def delete_queue(view: ClusterView, name: str) -> Reply:
    conditions = {"if_unused": view.query.get("if-unused") == "true", "if_empty": view.query.get("if-empty") == "true"}
    if _is_foreign_topic(view, name):
        await get_queue(view, name)  # A topic without any queue group is not found.
        raise InvalidArgument(
            f"cannot delete {describe_resource('queue', name, view.vhost)}: only clients of other protocols consume it"
        )
    async with amqp_channel(view) as channel:
        await channel.call("queue.declare", name=name, passive=True)  # Over HTTP, a missing queue is an error.
        await channel.call("queue.delete", name=name, **conditions)
    return Reply()


async def purge_queue(view: ClusterView, name: str) -> Reply:
    async with amqp_channel(view) as channel:
        await channel.call("queue.purge", name=name)
    return Reply()


async def declare_exchange(view: ClusterView, name: str) -> Reply:
    exchange = parse_body(view, _Exchange)
    key = view.vhost.broker_name(name)
    existed = name in BUILT_IN or key in view.image.exchanges
    if not (existed and view.client.may_see(Resource.EXCHANGE, key)):
        flags = exchange.durable, exchange.auto_delete, exchange.internal
        wanted = parse_exchange_declaration(name, exchange.type, *flags, exchange.arguments, view.vhost)
        _require_storable(view, wanted, exchange.arguments)
    async with amqp_channel(view) as channel:
        await channel.call("exchange.declare", name=exchange_name(name), **dict(exchange))
    return created_unless(existed)


async def delete_exchange(view: ClusterView, name: str) -> Reply:
    async with amqp_channel(view) as channel:
        await channel.call("exchange.declare", name=exchange_name(name), passive=True)
        await channel.call("exchange.delete", name=name, if_unused=view.query.get("if-unused") == "true")
    return Reply()


def _require_usual_match(view: ClusterView, source: str, arguments: Row) -> None:
    """Raise InvalidArgument if a binding would be read back with another ``x-match``."""
    key = view.vhost.broker_name(source)
    exchange = view.image.exchanges.get(key) if view.client.may_see(Resource.EXCHANGE, key) else None
    if BUILT_IN.get(source) == "headers" or (exchange is not None and exchange.kind is ExchangeKind.HEADERS):
        usual = usual_match(build_binding(ExchangeKind.HEADERS, "", arguments))
        if usual != arguments.get("x-match"):
            advice = f"Set it to {usual!r}" if usual else "Leave it out"
            raise InvalidArgument(f"cannot store x-match as given, because {_TOO_OLD}. {advice}", field="arguments")


async def bind(kind: str, view: ClusterView, source: str, destination: str) -> Reply:
    """Bind a destination of the `kind` "queue" or "exchange". The reply's Location ends with the key for deleting."""
    binding = parse_body(view, _Binding)
    key, arguments = binding.routing_key, binding.arguments
    if view.image.cluster_version < IGNORED_ARGUMENTS:
        _require_usual_match(view, source, arguments)
    async with amqp_channel(view) as channel:
        await channel.call(f"{kind}.bind", name=destination, source=exchange_name(source), key=key, arguments=arguments)
    if (exchange := view.core.controller.image.exchanges.get(view.vhost.broker_name(source))) is not None:
        key, arguments = topology.routing_key_and_arguments(build_binding(exchange.kind, key, arguments))
    location = "/".join(quote(part, safe="") for part in (destination, topology.properties_key(key, arguments)))
    return Reply(HTTPStatus.CREATED, headers={"Location": location})


async def find_binding(kind: str, view: ClusterView, source: str, destination: str, key: str) -> Row:
    """Return the binding with this ``properties_key``. One without arguments is also found by its routing key."""
    ends = (exchange_name(source), destination, kind)
    rows = [
        row
        for row in await topology.binding_rows(view)
        if (row["source"], row["destination"], row["destination_type"]) == ends
    ]
    exact = [row for row in rows if row["properties_key"] == key]
    loose = [row for row in rows if row["routing_key"] == unquote_plus(key) and not row["arguments"]]
    return require_one(exact or loose, "binding")


async def unbind(kind: str, view: ClusterView, source: str, destination: str, key: str) -> Reply:
    row = await find_binding(kind, view, source, destination, key)
    async with amqp_channel(view) as channel:
        await channel.call(
            f"{kind}.unbind", name=destination, source=row["source"], key=row["routing_key"], arguments=row["arguments"]
        )
    return Reply()
