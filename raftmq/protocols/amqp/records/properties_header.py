"""The record header "amqp:properties", which stores the parts of an AMQP message that no other record header holds.
This does no IO.

It is a JSON object, such as ``{"exchange":"shop","delivery_mode":2,"headers":{"retries":"I"}}``. It never repeats a
value that another header has, so a program that changes or removes a header changes the message.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

from raftmq.core.records.headers import AMQP_PROPERTIES
from raftmq.protocols.amqp.wire import field_tables
from raftmq.protocols.amqp.wire.message_envelope import SMALL_BYTES, Properties

LAYOUT = AMQP_PROPERTIES
KEY = "raftmq-key"
"""The message header that carries the record's key."""
PROPERTY_HEADERS = {
    "content_type": "content-type",
    "content_encoding": "content-encoding",
    "correlation_id": "raftmq-correlation-id",
    "reply_to": "raftmq-reply-to",
    "message_id": "message-id",
    "type": "type",
    "app_id": "app-id",
}
"""The record header for each property that has one. raftmq's own request-reply uses the same names."""
_NUMBER_BYTES = {"delivery_mode": 1, "priority": 1, "timestamp": 8}
_TEXTS = ("expiration", "user_id", "cluster_id")
_encode = json.JSONEncoder(separators=(",", ":")).encode


class TableLayout(NamedTuple):
    """The value types and entry positions that are needed to rebuild an AMQP header table from record headers."""

    types: Mapping[str, str]
    """The types of each header that lacks the default type, or has the same name as a property's header."""
    unmapped: tuple[tuple[int, bytes], ...] = ()
    """The encoded entries that cannot be record headers, each with its position in the table."""
    key_position: int | None = None
    """The position of the entry that became the record's key."""


class PropertiesLayout(NamedTuple):
    """The parsed record header "amqp:properties". `table` is None if the message has no header table."""

    exchange: bytes
    properties: Properties
    table: TableLayout | None


def properties_without_own_header(properties: Properties) -> Properties:
    """Return the AMQP properties that are not stored in a record header of their own."""
    return {name: value for name, value in properties.items() if name in _NUMBER_BYTES or name in _TEXTS}


def encode_layout(layout: PropertiesLayout) -> bytes:
    document: dict[str, object] = {"exchange": layout.exchange.decode(errors="surrogateescape")}
    for name, value in layout.properties.items():
        document[name] = value.decode(errors="surrogateescape") if name in _TEXTS else int.from_bytes(value, "big")
    if (table := layout.table) is not None:
        document["headers"] = table.types
        if table.unmapped:
            document["unmapped"] = [(at, base64.b64encode(entry).decode()) for at, entry in table.unmapped]
        if table.key_position is not None:
            document["key_position"] = table.key_position
    return _encode(document).encode()


def read_layout(written: bytes) -> PropertiesLayout | None:
    """Parse the record header "amqp:properties", or return None if it is malformed. Callers must not modify the
    result."""
    return _cached_layout(written) if len(written) <= SMALL_BYTES else _parse_layout(written)


def _parse_layout(written: bytes) -> PropertiesLayout | None:
    try:
        document = json.loads(written)
        exchange = _encode_short_string(document["exchange"])
        properties = {name: _encode_short_string(document[name]) for name in _TEXTS if name in document}
        for name, size in _NUMBER_BYTES.items():
            if name in document:
                properties[name] = document[name].to_bytes(size, "big")
        if "headers" not in document:
            return PropertiesLayout(exchange, properties, None)
        types = {name: "".join(letters) for name, letters in document["headers"].items()}
        unmapped = tuple(
            (_parse_header_position(at), base64.b64decode(entry)) for at, entry in document.get("unmapped", ())
        )
        key_position = _parse_header_position(document["key_position"]) if "key_position" in document else None
    except ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError:
        return None
    return PropertiesLayout(exchange, properties, TableLayout(types, unmapped, key_position))


_cached_layout = lru_cache(256)(_parse_layout)


def _encode_short_string(text: str) -> bytes:
    if len(value := text.encode(errors="surrogateescape")) > field_tables.SHORT_BYTES_MAX:
        raise ValueError("an AMQP short string must not be longer than 255 bytes")
    return value


def _parse_header_position(number: int) -> int:
    if not 0 <= int(number) < 2**31:
        raise ValueError("a header position in the stored AMQP properties is out of range")
    return int(number)
