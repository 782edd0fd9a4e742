"""Conventions for record headers that all protocols share. docs/reference/message-format.md describes them."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Sequence

from raftmq.core.records.protobuf_wire import HEADER_VALUE_BYTES_MAX
from raftmq.v1 import types_pb2

Header = tuple[str, bytes]

ROUTING_KEY = "raftmq-routing-key"
KAFKA_DEAD_LETTER_PREFIX = "__dlq.errors."
"""Begins the headers that Kafka gives the dead letters of a share group (KIP-1191)."""
DEAD_LETTER_PREFIX = "raftmq-dead-letter-"
OTHER_HEADERS = "raftmq-other-headers"
"""This header lists the headers that a message cannot carry under their own names. See ``pack_headers_as_json``."""
TOMBSTONE = "raftmq-tombstone"
"""This header marks an empty body that stands for a record without a value."""
SQS_ID = "sqs:id"
"""This header holds the MessageId of an SQS message."""
LAST_DEATH_QUEUE = "x-last-death-queue"
"""This header names the AMQP queue that a dead letter came from."""
DEATH_VALID_IN = "x-raftmq-death-valid-in"
"""This header names the topic to which a node has sent an AMQP dead letter. It is empty if a client published it."""
AMQP_PROPERTIES = "amqp:properties"
"""This header holds the parts of an AMQP message that have no header of their own."""
LEGACY_AMQP_ENVELOPE = "amqp"
"""Before cluster version 13, this is the first header of every record that an AMQP client published."""

_NAME_BYTES_RESERVED = 128
_encode = json.JSONEncoder(separators=(",", ":")).encode


def headers_of(record: types_pb2.Record) -> list[Header]:
    """Return the headers of a record, rejoining long values that were split over several headers."""
    return join_long_values([(header.name, header.value) for header in record.headers])


def split_long_value(value: bytes) -> list[bytes]:
    """Split a value into the pieces that are stored as consecutive headers of one name. There is at least one."""
    return [value[at : at + HEADER_VALUE_BYTES_MAX] for at in range(0, len(value) or 1, HEADER_VALUE_BYTES_MAX)]


def join_long_values(headers: Iterable[Header]) -> list[Header]:
    """Undo ``split_long_value``: a header of exactly the maximum size continues in the next one of the same name."""
    groups: list[tuple[str, list[bytes]]] = []
    continued = None
    for name, value in headers:
        if name == continued:
            groups[-1][1].append(value)
        else:
            groups.append((name, [value]))
        continued = name if len(value) == HEADER_VALUE_BYTES_MAX else None
    return [(name, b"".join(pieces)) for name, pieces in groups]


def last_by_name(headers: Iterable[Header]) -> tuple[dict[str, bytes], list[Header]]:
    """Return the last value of each header name, and separately the earlier headers with a repeated name."""
    last: dict[str, bytes] = {}
    hidden = []
    for name, value in headers:
        if name in last:
            hidden.append((name, last.pop(name)))
        last[name] = value
    return last, hidden


def pack_headers_as_json(headers: Sequence[Header], max_bytes: int) -> bytes:
    """Pack record headers into one ASCII JSON array of at most `max_bytes` (256 or more). It becomes the value of the
    single header `OTHER_HEADERS`, which stands in for headers that cannot be passed on individually.

    Each header becomes an object with its ``name`` and either ``value`` or ``base64``. If the value does not fit,
    ``bytes`` gives its size. If the name does not fit either, a last object counts such headers as ``more``.
    """
    parts = []
    free_bytes = max_bytes - len('[{"more":4294967295}]')
    for position, (name, value) in enumerate(headers):
        # A long value must leave room for the names that follow it.
        room = free_bytes - _NAME_BYTES_RESERVED * (len(headers) - position - 1)
        part = _encode({"name": name, **_json_value_field(value)}) if len(value) < room else ""
        if not part or len(part) >= room:
            part = _encode({"name": name, "bytes": len(value)})
        if len(part) < free_bytes:
            parts.append(part)
            free_bytes -= len(part) + 1
    if len(parts) < len(headers):
        parts.append(_encode({"more": len(headers) - len(parts)}))
    return f"[{','.join(parts)}]".encode()


def _json_value_field(value: bytes) -> dict[str, str]:
    return {"value": value.decode()} if is_utf8(value) else {"base64": base64.b64encode(value).decode()}


def is_utf8(value: bytes) -> bool:
    """Return whether `value` is valid UTF-8."""
    if value.isascii():
        return True
    try:
        value.decode()
    except UnicodeDecodeError:
        return False
    return True
