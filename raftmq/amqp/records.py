"""Messages as records of a topic, and records as messages. Pure.

    value                      the body
    header "amqp"              the envelope, byte for byte; several of them where it is longer than a header may be
    other headers              for readers that do not speak AMQP: the routing key, some properties, and those of the
                               message's own headers that are texts or numbers

Anybody who may write to a topic may write a header "amqp". One that cannot be read is a header like any other.
"""

from __future__ import annotations

from collections.abc import Iterator
from decimal import Decimal
from functools import lru_cache

from raftmq.amqp import fields
from raftmq.amqp.envelopes import Envelope, route_of, write_properties
from raftmq.amqp.refusals import Refusal
from raftmq.records.batch import (
    HEADER_NAME_BYTES_MAX,
    HEADER_VALUE_BYTES_MAX,
    PRIORITY_MAX,
    RECORD_HEADERS_MAX,
    TIMESTAMP_MAX_MS,
)
from raftmq.records.wire import varint
from raftmq.v1 import types_pb2

ENVELOPE = "amqp"
ROUTING_KEY = "raftmq-routing-key"
KEY = "raftmq-key"
"""The header of a message that has the key of its record."""
READABLE = {
    "content_type": "content-type", "content_encoding": "content-encoding", "correlation_id": "raftmq-correlation-id",
    "reply_to": "raftmq-reply-to", "message_id": "message-id", "type": "type", "app_id": "app-id",
}  # fmt: skip
"""Properties, and the headers that have them. raftmq's own requests and replies go by the same."""
PROPERTIES_BYTES_MAX = 128 * 1024 - 64
"""Properties are one frame, which cannot be larger than clients take."""
CACHED_BYTES_MAX = 2_048
_VALUE = bytes([types_pb2.Record.VALUE_FIELD_NUMBER << 3 | 2])
_RECORD = bytes([types_pb2.RecordSet.RECORDS_FIELD_NUMBER << 3 | 2])


def written_record(
    envelope: Envelope, body: bytes, priority: int = 0, deliver_at_ms: int = 0, expires_at_ms: int = 0
) -> bytes:
    """A record as it stands in a serialised ``RecordSet``. Fields may come in any order there, so what follows from
    the envelope is serialised once for all messages that have it."""
    rest = envelope.as_record
    if rest is None:
        rest = envelope.as_record = _without_body(envelope)
    if priority or deliver_at_ms or expires_at_ms:
        times = types_pb2.Record(priority=priority, deliver_at_ms=deliver_at_ms, expires_at_ms=expires_at_ms)
        rest += times.SerializeToString()
    length = varint(len(body))
    return b"".join((_RECORD, varint(1 + len(length) + len(body) + len(rest)), _VALUE, length, body, rest))


def _without_body(envelope: Envelope) -> bytes:
    timestamp_ms = int.from_bytes(envelope.properties.get("timestamp", b""), "big") * 1000
    record = types_pb2.Record(timestamp_ms=timestamp_ms if timestamp_ms <= TIMESTAMP_MAX_MS else 0)
    add, whole = record.headers.add, envelope.whole
    for at in range(0, len(whole), HEADER_VALUE_BYTES_MAX):
        add(name=ENVELOPE, value=whole[at : at + HEADER_VALUE_BYTES_MAX])
    for _, (name, value) in zip(range(RECORD_HEADERS_MAX - 16), _readable(envelope), strict=False):
        add(name=name, value=value)
    return record.SerializeToString()


def _readable(envelope: Envelope) -> Iterator[tuple[str, bytes]]:
    yield ROUTING_KEY, envelope.raw_key
    for name, value in envelope.properties.items():
        if name in READABLE:
            yield READABLE[name], value
    for name, value in envelope.headers.items():
        if isinstance(value, bool):
            value = b"true" if value else b"false"
        elif isinstance(value, str | int | float | Decimal):
            value = str(value).encode()
        if isinstance(value, bytes) and len(value) <= HEADER_VALUE_BYTES_MAX and _is_free(name):
            yield name, value


def _is_free(name: str) -> bool:
    return name.isprintable() and 0 < len(name.encode()) <= HEADER_NAME_BYTES_MAX and name != ENVELOPE


def envelope_of(record: types_pb2.Record, queue: str) -> Envelope:
    """That of a message in `queue`, whoever has written its record."""
    headers = record.headers
    if headers and (first := headers[0]).name == ENVELOPE:
        whole = first.value
        if len(whole) <= CACHED_BYTES_MAX:
            envelope = _cached(whole)
        else:
            envelope = _checked(b"".join(header.value for header in headers if header.name == ENVELOPE))
        if envelope is not None:
            return envelope
    return _made_up(record, queue)


def _checked(whole: bytes) -> Envelope | None:
    try:
        envelope = Envelope.parse(whole)
        envelope.check()
    except Refusal:
        return None
    return envelope


_cached = lru_cache(256)(_checked)


def _made_up(record: types_pb2.Record, queue: str) -> Envelope:
    """For a record that came by another protocol: as if it had been published to the default exchange."""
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
    room, entries = PROPERTIES_BYTES_MAX - 4_096, {}
    for name, value in headers.items():
        written = (b"S" if _is_text(value) else b"x") + fields.long(value)
        if (size := len(written) + 256) <= room:
            entries[name], room = written, room - size
    if entries:
        properties["headers"] = fields.joined(entries)
    return Envelope(route_of(b"", key), write_properties(properties))


def _is_text(value: bytes) -> bool:
    try:
        value.decode()
    except UnicodeDecodeError:
        return False
    return True
