"""Publishes and gets messages for the management API, with their properties and bodies in JSON."""

from __future__ import annotations

import base64
import math
from contextlib import suppress
from decimal import Decimal
from http import HTTPStatus
from types import SimpleNamespace
from typing import Literal

from pydantic import BaseModel, Field, NonNegativeInt

from raftmq.errors import InvalidArgument
from raftmq.protocols.amqp.wire import field_tables
from raftmq.protocols.amqp.wire.message_envelope import PROPERTY_SIZES, encode_properties, read_properties
from raftmq.server.management.cluster_view import ClusterView, Row
from raftmq.server.management.topology_writes import exchange_name
from raftmq.server.management.write_requests import FieldTable, Reply, amqp_channel, parse_body
from raftmq.server.observe.http import BODY_BYTES_MAX

GET_COUNT_MAX = 1_000
"""A get ends after this many messages, or once its response has `BODY_BYTES_MAX` of them."""


class _Publish(BaseModel):
    routing_key: str
    properties: FieldTable = {}
    payload: str
    payload_encoding: Literal["string", "base64"] = "string"


class _Get(BaseModel):
    count: NonNegativeInt
    ackmode: Literal["ack_requeue_true", "ack_requeue_false", "reject_requeue_true", "reject_requeue_false"]
    encoding: Literal["auto", "base64"] = "auto"
    truncate: int | None = Field(None, ge=0)


async def publish(view: ClusterView, exchange: str) -> Reply:
    message = parse_body(view, _Publish)
    body = message.payload.encode()
    if message.payload_encoding == "base64":
        try:
            body = base64.b64decode(b"".join(body.split()), validate=True)
        except ValueError:
            raise InvalidArgument("is not valid base64", field="payload") from None
    given = {name: value for name, value in message.properties.items() if name in PROPERTY_SIZES and value is not None}
    properties = encode_properties({name: _encode_property(name, value) for name, value in given.items()})
    async with amqp_channel(view) as channel:
        is_routed = await channel.publish(exchange_name(exchange), message.routing_key, properties, body)
    return Reply(HTTPStatus.OK, {"routed": is_routed})


def _encode_property(name: str, value: object) -> bytes:
    if name == "headers":
        if isinstance(value, dict) or value == []:
            return field_tables.encode_bare_table(dict(value))
        expected = "an object"
    elif size := PROPERTY_SIZES[name]:
        if type(value) is int and 0 <= value < 256**size:
            return value.to_bytes(size, "big")
        expected = f"an integer from 0 to {256**size - 1}"
    else:
        if isinstance(value, str) and len(value.encode()) <= field_tables.SHORT_BYTES_MAX:
            return value.encode()
        expected = f"a string of at most {field_tables.SHORT_BYTES_MAX} bytes"
    raise InvalidArgument(f"must be {expected}", field=f"properties.{name}")


async def get(view: ClusterView, queue: str) -> Reply:
    """Get messages. They are settled together at the end, so that none is returned twice."""
    request = parse_body(view, _Get)
    rows: list[Row] = []
    size = 0
    async with amqp_channel(view) as channel:
        while len(rows) < min(request.count, GET_COUNT_MAX) and size < BODY_BYTES_MAX:
            if (message := await channel.get(queue)) is None:
                break
            delivery, properties, body = message
            rows.append(_message_row(request, delivery, properties, body))
            size += len(properties) + len(rows[-1]["payload"])
        if request.ackmode == "ack_requeue_false":
            channel.send("basic.ack", multiple=True)
        else:
            channel.send("basic.nack", multiple=True, requeue=request.ackmode.endswith("true"))
    return Reply(HTTPStatus.OK, rows)


def _message_row(request: _Get, delivery: SimpleNamespace, properties: bytes, body: bytes) -> Row:
    shown = body[: request.truncate]
    payload, encoding = base64.b64encode(shown).decode(), "base64"
    if request.encoding == "auto":
        with suppress(UnicodeDecodeError):
            payload, encoding = shown.decode(), "string"
    return {
        "payload_bytes": len(body),
        "redelivered": delivery.redelivered,
        "exchange": _to_json(delivery.exchange),
        "routing_key": _to_json(delivery.key),
        "message_count": delivery.messages,
        "properties": {name: _decode_property(name, value) for name, value in read_properties(properties).items()},
        "payload": payload,
        "payload_encoding": encoding,
    }


def _decode_property(name: str, value: bytes) -> object:
    if name == "headers":
        return _to_json(field_tables.decode_bare_table(value))
    return int.from_bytes(value, "big") if PROPERTY_SIZES[name] else _to_json(value)


def _to_json(value: object) -> object:
    """Convert the value of a property or header. Bytes that are not UTF-8 are shown as RabbitMQ shows them."""
    match value:
        case dict():
            return {_to_json(name.encode(errors="surrogateescape")): _to_json(item) for name, item in value.items()}
        case list():
            return [*map(_to_json, value)]
        case bytes():
            with suppress(UnicodeDecodeError):
                return value.decode()
            return f"Not UTF-8, base64 is: {base64.b64encode(value).decode()}"
        case Decimal() | float():
            return float(value) if math.isfinite(value) else str(value)
    return value
