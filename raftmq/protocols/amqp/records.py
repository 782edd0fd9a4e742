"""The mapping between AMQP messages and the records of a topic. This does no IO.

    value            the body
    header "amqp"    the envelope, byte for byte, split over several headers if it is too long for one
    other headers    for readers of other protocols: the routing key, some properties, and the message's own
                     headers that are strings or numbers

Any producer can write a header named "amqp". One that cannot be parsed is treated as an ordinary header.
"""

from __future__ import annotations

from collections.abc import Mapping
from decimal import Decimal
from functools import lru_cache
from typing import Any

from raftmq.core.records.batch import (
    HEADER_NAME_BYTES_MAX,
    HEADER_VALUE_BYTES_MAX,
    PRIORITY_MAX,
    RECORD_HEADERS_MAX,
    TIMESTAMP_MAX_MS,
)
from raftmq.core.records.wire import varint
from raftmq.protocols.amqp import fields
from raftmq.protocols.amqp.envelopes import SMALL_BYTES, Envelope, route_of, small_table, write_properties
from raftmq.protocols.amqp.errors import AmqpError
from raftmq.v1 import types_pb2

ENVELOPE = "amqp"
ROUTING_KEY = "raftmq-routing-key"
KEY = "raftmq-key"
"""The message header that carries the record's key."""
READABLE = {
    "content_type": "content-type", "content_encoding": "content-encoding", "correlation_id": "raftmq-correlation-id",
    "reply_to": "raftmq-reply-to", "message_id": "message-id", "type": "type", "app_id": "app-id",
}  # fmt: skip
"""The record header for each property. raftmq's own request-reply uses the same names."""
PROPERTIES_BYTES_MAX = 128 * 1024 - 64
"""The properties must fit into one frame of the size that clients accept."""
_VALUE = bytes([types_pb2.Record.VALUE_FIELD_NUMBER << 3 | 2])
_HEADER = bytes([types_pb2.Record.HEADERS_FIELD_NUMBER << 3 | 2])
_HEADER_VALUE = bytes([types_pb2.Header.VALUE_FIELD_NUMBER << 3 | 2])
_TIMESTAMP = bytes([types_pb2.Record.TIMESTAMP_MS_FIELD_NUMBER << 3])
_RECORD = bytes([types_pb2.RecordSet.RECORDS_FIELD_NUMBER << 3 | 2])


def written_record(
    envelope: Envelope, body: bytes, priority: int = 0, deliver_at_ms: int = 0, expires_at_ms: int = 0
) -> bytes:
    """Serialize a message as one record of a ``RecordSet``.

    Protobuf fields may come in any order, so the part that depends on the envelope is serialized once for all messages
    that share it.
    """
    rest = envelope.as_record
    if rest is None:
        rest = envelope.as_record = _without_body(envelope)
    if priority or deliver_at_ms or expires_at_ms:
        times = types_pb2.Record(priority=priority, deliver_at_ms=deliver_at_ms, expires_at_ms=expires_at_ms)
        rest += times.SerializeToString()
    length = varint(len(body))
    return b"".join((_RECORD, varint(1 + len(length) + len(body) + len(rest)), _VALUE, length, body, rest))


def _without_body(envelope: Envelope) -> bytes:
    whole, properties = envelope.whole, envelope.properties
    parts = [
        _header(_ENVELOPE, whole[at : at + HEADER_VALUE_BYTES_MAX])
        for at in range(0, len(whole), HEADER_VALUE_BYTES_MAX)
    ]
    parts.append(_header(_ROUTING_KEY, envelope.raw_key))
    parts += [_header(_READABLE[name], value) for name, value in properties.items() if name in _READABLE]
    if table := properties.get("headers"):
        parts.append(_small_readable(table) if len(table) <= SMALL_BYTES else _readable(envelope.headers))
    if 0 < (timestamp_ms := int.from_bytes(properties.get("timestamp", b""), "big") * 1000) <= TIMESTAMP_MAX_MS:
        parts.append(_TIMESTAMP + varint(timestamp_ms))
    return b"".join(parts)


def _header(named: bytes, value: bytes) -> bytes:
    """Serialize a header. `named` is the result of ``_named``."""
    length = varint(len(value))
    return b"".join((_HEADER, varint(len(named) + len(length) + len(value)), named, length, value))


@lru_cache(1_024)
def _named(name: str) -> bytes:
    """Serialize a header up to the length of its value."""
    return types_pb2.Header(name=name).SerializeToString() + _HEADER_VALUE


_ENVELOPE, _ROUTING_KEY = _named(ENVELOPE), _named(ROUTING_KEY)
_READABLE = {name: _named(header) for name, header in READABLE.items()}


def _readable(headers: Mapping[str, Any]) -> bytes:
    parts = []
    for name, value in headers.items():
        if isinstance(value, bool):
            value = b"true" if value else b"false"
        elif isinstance(value, str | int | float | Decimal):
            value = str(value).encode()
        if isinstance(value, bytes) and len(value) <= HEADER_VALUE_BYTES_MAX and _is_free(name):
            parts.append(_header(_named(name), value))
    return b"".join(parts[: RECORD_HEADERS_MAX - 16])


@lru_cache(256)
def _small_readable(table: bytes) -> bytes:
    return _readable(small_table(table))


def _is_free(name: str) -> bool:
    return name.isprintable() and 0 < len(name.encode()) <= HEADER_NAME_BYTES_MAX and name != ENVELOPE


def envelope_of(record: types_pb2.Record, queue: str) -> Envelope:
    """Return the envelope of a record in `queue`, whichever protocol wrote it."""
    headers = record.headers
    if headers and (first := headers[0]).name == ENVELOPE:
        whole = first.value
        if len(whole) <= SMALL_BYTES:
            envelope = _cached(whole)
        else:
            envelope = _checked(b"".join(header.value for header in headers if header.name == ENVELOPE))
        if envelope is not None:
            return envelope
    return _default_envelope(record, queue)


def _checked(whole: bytes) -> Envelope | None:
    try:
        return Envelope.parse(whole)
    except AmqpError:
        return None


_cached = lru_cache(256)(_checked)


def _default_envelope(record: types_pb2.Record, queue: str) -> Envelope:
    """Build an envelope for a record from another protocol, as if it had been published to the default exchange."""
    headers = {header.name: header.value for header in record.headers}
    key = headers.pop(ROUTING_KEY, None) or queue.encode()
    properties = {name: headers.pop(header) for name, header in READABLE.items() if header in headers}
    properties["delivery_mode"] = b"\2"
    if record.timestamp_ms > 0:
        properties["timestamp"] = (record.timestamp_ms // 1000).to_bytes(8, "big")
    if record.priority:
        properties["priority"] = bytes([min(record.priority, PRIORITY_MAX)])
    if record.HasField("key"):
        headers.setdefault(KEY, record.key)
    free_bytes, entries = PROPERTIES_BYTES_MAX - 4_096, {}
    for name, value in headers.items():
        written = (b"S" if _is_text(value) else b"x") + fields.long(value)
        if (size := len(written) + 256) <= free_bytes:
            entries[name], free_bytes = written, free_bytes - size
    if entries:
        properties["headers"] = fields.joined(entries)
    return Envelope(route_of(b"", key), write_properties(properties))


def _is_text(value: bytes) -> bool:
    try:
        value.decode()
    except UnicodeDecodeError:
        return False
    return True
