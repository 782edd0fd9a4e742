"""Formats the queues that AMQP clients declared, and the messages that they published."""

from __future__ import annotations

import base64
import math
from collections.abc import Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any

from raftmq.client import Client
from raftmq.common.auth.acl_rules import VHOST_SEPARATOR
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.protocols.amqp.declarations import (
    GROUP,
    Declaration,
    parse_stored_declaration,
    printable_header_name,
    to_broker_name,
)
from raftmq.protocols.amqp.records.record_mapping import published_envelope
from raftmq.protocols.amqp.wire import field_tables
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.protocols.amqp.wire.message_envelope import Envelope

_NUMBERS = ("delivery_mode", "priority", "timestamp")


def queue_topic_name(name: str, group: str) -> str:
    """Return the name of the topic that stores a queue.

    An AMQP queue can also be given by its declared name: NAME in the virtual host "/", and VHOST~NAME in any other. A
    name in "/" that contains a tilde is written as /~NAME.
    """
    if group != GROUP:
        return name
    vhost, separator, queue = name.partition(VHOST_SEPARATOR)
    return VirtualHost(vhost).broker_name(queue) if separator else to_broker_name(name)


async def amqp_declaration(client: Client, topic: str, group: str) -> Declaration | None:
    """Return the AMQP declaration of a queue, or None if it is not an AMQP queue. Raises RaftmqError."""
    return (
        parse_stored_declaration((await client.admin.describe_topic(topic)).amqp_settings) if group == GROUP else None
    )


def format_declaration(declared: Declaration) -> str:
    arguments = ", ".join(f"{name}={value!r}" for name, value in declared.arguments.items())
    return f"{declared.name!r}{f' with {arguments}' if arguments else ''}"


def declaration_json_field(declared: Declaration | None) -> dict[str, object]:
    """Return the name and arguments of an AMQP queue as the field "amqp" of JSON output, or {} for any other queue."""
    return {} if declared is None else {"amqp": {"name": declared.name, "arguments": declared.arguments}}


def parse_envelope(headers: Sequence[tuple[str, bytes]]) -> Envelope | None:
    """Return a record's AMQP exchange, routing key and properties, or None if it was sent over another protocol."""
    return published_envelope(headers)


def envelope_json_field(headers: Sequence[tuple[str, bytes]]) -> dict[str, object]:
    """Return a record's AMQP exchange, routing key, properties and headers as the field "amqp" of JSON output."""
    if (envelope := parse_envelope(headers)) is None:
        return {}
    properties: dict[str, object] = {
        name: int.from_bytes(value, "big") if name in _NUMBERS else value.decode(errors="replace")
        for name, value in envelope.properties.items()
        if name != "headers"
    }
    route = {"exchange": envelope.exchange, "routing_key": envelope.key}
    return {"amqp": {**route, "properties": properties, "headers": _to_json_value(envelope.headers)}}


def format_header_value(value: bytes) -> str:
    """Format the header value that a binding matches, decoding typed AMQP values for display.

    The AMQP listener prefixes non-text values with a zero byte, and stores an empty string as a single zero byte.
    """
    if value == b"\0":
        return '""'
    if value.startswith(b"\0"):
        with suppress(AmqpError, ValueError):
            [typed] = field_tables.decode_bare_table(
                value
            ).values()  # the leading zero byte is parsed as an empty field name
            return f"{_to_json_value(typed)} ({type(typed).__name__})"
    return value.decode(errors="replace")


def _to_json_value(value: Any) -> object:
    match value:
        case dict():
            return {printable_header_name(name): _to_json_value(item) for name, item in value.items()}
        case list():
            return [_to_json_value(item) for item in value]
        case bytes():
            return {"base64": base64.b64encode(value).decode()}
        case Decimal():
            return str(value)
        case float() if not math.isfinite(value):
            return str(value)
    return value
