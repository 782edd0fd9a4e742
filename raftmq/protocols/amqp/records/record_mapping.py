"""The mapping between AMQP messages and records, as docs/reference/message-format.md describes it. It does no IO.

    value                       the body
    key                         the message header "raftmq-key"
    header "amqp:properties"    the exchange, the types of the headers, and the properties that have no header
    other headers               the routing key, the other properties, and the message's own headers

Each value is stored once, and an unchanged record restores its message byte for byte. Any producer can write any
header, so every record must convert to a valid message. A malformed "amqp:properties" is an ordinary header.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import lru_cache

from raftmq.core.records.batch import HEADER_VALUE_BYTES_MAX, PRIORITY_MAX, TIMESTAMP_MAX_MS
from raftmq.core.records.header_signatures import AMQP_SEAL, NO_SEALS, SEAL_HEADERS, HeaderSigner, is_altered_copy
from raftmq.core.records.headers import (
    DEATH_VALID_IN,
    LEGACY_AMQP_ENVELOPE,
    OTHER_HEADERS,
    ROUTING_KEY,
    SQS_ID,
    TOMBSTONE,
    Header,
    join_long_values,
    last_by_name,
    pack_headers_as_json,
    split_long_value,
)
from raftmq.core.records.protobuf_wire import varint
from raftmq.protocols.amqp.records.header_values import default_type, from_record_header, to_record_header
from raftmq.protocols.amqp.records.legacy_records import legacy_envelope, legacy_headers, legacy_layout
from raftmq.protocols.amqp.records.properties_header import (
    KEY,
    LAYOUT,
    PROPERTY_HEADERS,
    PropertiesLayout,
    TableLayout,
    encode_layout,
    properties_without_own_header,
    read_layout,
)
from raftmq.protocols.amqp.wire import field_tables
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.protocols.amqp.wire.message_envelope import (
    SMALL_BYTES,
    Envelope,
    encode_exchange_and_key,
    encode_properties,
)
from raftmq.v1 import types_pb2

UNVERIFIED_USER = "raftmq-unverified-user-id"
"""The message header that replaces a ``user_id`` which no node has verified."""
PROPERTIES_BYTES_MAX = 128 * 1024 - 20
"""The properties must fit into one frame of the size that clients accept."""
_SPARE_BYTES = 4_096
"""Space that a record from another protocol leaves for headers that are added later, such as ``x-death``."""
_LIST_BYTES_MIN = 1_024
_PLAIN_BYTES_MAX = min(HEADER_VALUE_BYTES_MAX, PROPERTIES_BYTES_MAX // 8)
_TABLE_HEADERS_MAX = 220
"""A table becomes at most this many record headers, so that the properties and dead-letter headers still fit."""
_ROUTE_AND_PROPERTIES = {ROUTING_KEY: "routing_key"} | {header: name for name, header in PROPERTY_HEADERS.items()}
_NO_TABLE = TableLayout({})

_VALUE = bytes([types_pb2.Record.VALUE_FIELD_NUMBER << 3 | 2])
_HEADER = bytes([types_pb2.Record.HEADERS_FIELD_NUMBER << 3 | 2])
_HEADER_VALUE = bytes([types_pb2.Header.VALUE_FIELD_NUMBER << 3 | 2])
_TIMESTAMP = bytes([types_pb2.Record.TIMESTAMP_MS_FIELD_NUMBER << 3])
_RECORD = bytes([types_pb2.RecordSet.RECORDS_FIELD_NUMBER << 3 | 2])


# -- from message to record --------------------------------------------------------------------------------------------


def record_parts(
    envelope: Envelope,
    body: bytes,
    priority: int = 0,
    deliver_at_ms: int = 0,
    expires_at_ms: int = 0,
    *,
    seals: HeaderSigner = NO_SEALS,
) -> tuple[bytes, bytes, bytes]:
    """Serialize an AMQP message as one record of the protobuf message ``RecordSet``, and return the parts to join.

    The middle one is `body` itself, so a message for many queues is not copied yet.

    The broker's signature (seal) authenticates a ``user_id`` and a dead letter's origin. Pass `seals` only if the
    former has been verified, and the envelope comes from ``x_death.mark_history_untrusted`` or
    ``x_death.with_death_marker``.

    Protobuf fields may come in any order, so the part that depends on the envelope is serialized once for all messages
    that share it.
    """
    if envelope.as_record is None:
        envelope.as_record = _serialize_envelope(envelope)
    rest = envelope.as_record
    if priority or deliver_at_ms or expires_at_ms:
        times = types_pb2.Record(priority=priority, deliver_at_ms=deliver_at_ms, expires_at_ms=expires_at_ms)
        rest += times.SerializeToString()
    if "user_id" in envelope.properties or envelope.headers.get(DEATH_VALID_IN):
        record = types_pb2.Record.FromString(rest)
        record.value = body
        seals.add(AMQP_SEAL, record)
        record.ClearField("value")
        rest = record.SerializeToString()
    length = varint(len(body))
    return b"".join((_RECORD, varint(1 + len(length) + len(body) + len(rest)), _VALUE, length)), body, rest


def record_key_of(envelope: Envelope) -> bytes | None:
    """Return the record key that a message sets in its "raftmq-key" header, or None if it has none."""
    key = envelope.headers.get(KEY)
    if isinstance(key, str):
        return key.encode()
    if isinstance(key, bytes):
        return key
    return None


def _serialize_envelope(envelope: Envelope) -> bytes:
    properties = envelope.properties
    table_layout = None
    written = b""
    if (table := properties.get("headers")) is not None:
        table_layout, written = _cached_table(table) if len(table) <= SMALL_BYTES else _convert_header_table(table)
    layout = PropertiesLayout(envelope.raw_exchange, properties_without_own_header(properties), table_layout)
    headers = [(LAYOUT, encode_layout(layout)), (ROUTING_KEY, envelope.raw_routing_key)]
    headers += [(PROPERTY_HEADERS[name], value) for name, value in properties.items() if name in PROPERTY_HEADERS]
    written = _serialize_headers(headers) + written
    if 0 < (timestamp_ms := int.from_bytes(properties.get("timestamp", b""), "big") * 1000) <= TIMESTAMP_MAX_MS:
        written += _TIMESTAMP + varint(timestamp_ms)
    return written


def _convert_header_table(table: bytes) -> tuple[TableLayout, bytes]:
    """Convert an AMQP header table to a record's key and headers. Return a pair: the value types and entry positions
    that are needed to rebuild the table, and the serialized key and headers.
    """
    entries = field_tables.split_entries(table)
    if len(field_tables.join_entries(entries)) != len(table):  # it repeats a name, which AMQP forbids
        return TableLayout({}, ((0, table),)), b""
    types = {}
    unmapped = []
    headers = list[Header]()
    key_position = None
    key = b""
    for position, (name, written) in enumerate(entries.items()):
        is_valid_name = name and name.isprintable() and name != LAYOUT and name not in SEAL_HEADERS
        if not is_valid_name or len(headers) >= _TABLE_HEADERS_MAX or (mapped := to_record_header(written)) is None:
            unmapped.append((position, field_tables.encode_short_string(name) + written))
            continue
        letters, value = mapped
        if letters != default_type(value) or name in _ROUTE_AND_PROPERTIES:
            types[name] = letters
        if name == KEY and letters in ("S", "x"):
            key_position = position
            key = types_pb2.Record(key=value).SerializeToString()
        else:
            headers.append((name, value))
    return TableLayout(types, tuple(unmapped), key_position), key + _serialize_headers(headers)


_cached_table = lru_cache(256)(_convert_header_table)


def _serialize_headers(headers: Iterable[Header]) -> bytes:
    parts = list[bytes]()
    for name, value in headers:
        named = _serialize_header_name(name)
        for piece in (value,) if len(value) <= HEADER_VALUE_BYTES_MAX else split_long_value(value):
            length = varint(len(piece))
            parts += (_HEADER, varint(len(named) + len(length) + len(piece)), named, length, piece)
    return b"".join(parts)


@lru_cache(1_024)
def _serialize_header_name(name: str) -> bytes:
    """Serialize the start of a record header: its name, and the protobuf tag that precedes the length of its value."""
    return types_pb2.Header(name=name).SerializeToString() + _HEADER_VALUE


# -- from record to message --------------------------------------------------------------------------------------------


def envelope_of(
    record: types_pb2.Record, queue: str, seals: HeaderSigner = NO_SEALS, append_time_ms: int = 0
) -> Envelope:
    """Return the AMQP exchange, routing key and properties with which to deliver a record from `queue`, whichever
    protocol wrote the record.
    """
    headers = tuple([(header.name, header.value) for header in record.headers])
    key = record.key if record.HasField("key") else None
    size = sum([len(name) + len(value) + 8 for name, value in headers], len(key or b""))
    convert = _cached_envelope if size <= SMALL_BYTES else _restore_or_build_envelope
    envelope = convert(headers, key, not record.HasField("value"), queue, record.timestamp_ms // 1000, record.priority)
    message_id = envelope.properties.get("message_id")
    if message_id is not None and (SQS_ID, message_id) in headers and is_altered_copy(record):
        envelope = envelope.with_changes(message_id=None)
    user = envelope.properties.get("user_id")
    if user is None or seals.is_trusted(AMQP_SEAL, record, append_time_ms):
        return envelope
    return envelope.with_changes(headers={UNVERIFIED_USER: user.decode(errors="surrogateescape")}, user_id=None)


def try_fast_header_lookup(record: types_pb2.Record, name: str) -> tuple[bool, bytes | None]:
    """Look up an application's message header much faster than `envelope_of` does. Return a pair: whether that was
    possible, and the header's string or byte array, or None if the message lacks it.
    """
    header_value = None
    for header in record.headers:
        stored_name = header.name
        if stored_name == name:
            header_value = header.value
        elif stored_name == LAYOUT:
            table = (layout := read_layout(header.value)) and layout.table
            if layout is None or (table and (table.unmapped or name in table.types)):
                return False, None
        elif stored_name == LEGACY_AMQP_ENVELOPE:
            return False, None
    # A long value is split, and a full table drops entries. The body counts in neither.
    return record.ByteSize() - len(record.value) < _PLAIN_BYTES_MAX, header_value


def published_envelope(headers: Sequence[Header]) -> Envelope | None:
    """Rebuild the AMQP envelope from a record's headers, or return None if they did not come from an AMQP message."""
    return _restore_envelope(_headers_without_seals(headers), None, False, "")


def _headers_without_seals(headers: Iterable[Header]) -> list[Header]:
    return [header for header in join_long_values(headers) if header[0] not in SEAL_HEADERS]


def _restore_or_build_envelope(
    stored: Sequence[Header], key: bytes | None, is_tombstone: bool, queue: str, timestamp_s: int, priority: int
) -> Envelope:
    headers = _headers_without_seals(stored)
    if (envelope := _restore_envelope(headers, key, is_tombstone, queue)) is not None:
        return envelope
    properties = {"delivery_mode": b"\2"}
    if timestamp_s > 0:
        properties["timestamp"] = timestamp_s.to_bytes(8, "big")
    if priority:
        properties["priority"] = bytes([min(priority, PRIORITY_MAX)])
    if 0 < len(message_id := dict(headers).get(SQS_ID, b"")) <= field_tables.SHORT_BYTES_MAX:
        properties["message_id"] = message_id
    return _assemble_envelope(
        PropertiesLayout(b"", properties, None), headers, key, is_tombstone, queue, is_foreign=True
    )


_cached_envelope = lru_cache(256)(_restore_or_build_envelope)


def _restore_envelope(headers: list[Header], key: bytes | None, is_tombstone: bool, queue: str) -> Envelope | None:
    """Rebuild the exchange, routing key and properties of a record that was published over AMQP, or return None for any
    other record.
    """
    if (legacy := legacy_envelope(headers)) is not None:
        if key is None and not is_tombstone and headers == _headers_without_seals(legacy_headers(legacy)):
            return legacy
        return _assemble_envelope(legacy_layout(legacy), headers[1:], key, is_tombstone, queue)
    position = next((at for at, (name, _) in enumerate(headers) if name == LAYOUT), None)
    if position is not None and (layout := read_layout(headers[position][1])) is not None:
        with suppress(AmqpError):
            return _assemble_envelope(layout, headers[:position] + headers[position + 1 :], key, is_tombstone, queue)
    return None


def _assemble_envelope(
    layout: PropertiesLayout,
    headers: list[Header],
    key: bytes | None,
    is_tombstone: bool,
    queue: str,
    *,
    is_foreign: bool = False,
) -> Envelope:
    """Rebuild a message's AMQP exchange, routing key and properties from the headers of its record.

    Raise AmqpError if `layout`, which holds the parts that have no header of their own, is malformed.
    """
    table = layout.table or _NO_TABLE
    marks = [(TOMBSTONE, b"true")] * is_tombstone + ([] if key is None else [(KEY, key)])
    values, other = last_by_name([header for header in headers if header not in marks] + marks if marks else headers)
    properties = dict(layout.properties)
    for header in _ROUTE_AND_PROPERTIES.keys() & values.keys():
        if header in table.types:  # the last one belongs to the table, and the one before it is the property
            earlier = [pair for pair in other if pair[0] == header and len(pair[1]) <= field_tables.SHORT_BYTES_MAX]
            if earlier:
                other.remove(earlier[-1])
                properties[_ROUTE_AND_PROPERTIES[header]] = earlier[-1][1]
        elif len(values[header]) <= field_tables.SHORT_BYTES_MAX:
            properties[_ROUTE_AND_PROPERTIES[header]] = values.pop(header)
    routing_key = properties.pop("routing_key", None)
    if routing_key is None or (is_foreign and not routing_key):
        routing_key = queue.encode()
    if values or other or layout.table is not None:
        properties["headers"] = b""
        max_bytes = PROPERTIES_BYTES_MAX - len(encode_properties(properties)) - is_foreign * _SPARE_BYTES
        properties["headers"] = _encode_header_table(table, values, other, max_bytes)
    return Envelope(encode_exchange_and_key(layout.exchange, routing_key), encode_properties(properties))


def _encode_header_table(layout: TableLayout, values: dict[str, bytes], other: list[Header], max_bytes: int) -> bytes:
    """Encode record headers as an AMQP header table of at most `max_bytes`. Headers that cannot be represented
    (`other`) or do not fit are summarized in a single entry named `OTHER_HEADERS`.
    """
    entries: list[tuple[Header, bytes]] = []
    for header in values.items():
        name, value = header
        if len(encoded := name.encode()) <= field_tables.SHORT_BYTES_MAX:
            entries.append(
                (header, bytes((len(encoded),)) + encoded + from_record_header(layout.types.get(name, ""), value))
            )
        else:
            other.append(header)
    placed = []
    if layout.key_position is not None and entries and entries[-1][0][0] == KEY:
        placed.append((layout.key_position, entries.pop()))
    for position, entry in layout.unmapped:
        name = field_tables.read_short_string(entry, 0)[0].decode(errors="replace")
        if name not in values:  # otherwise a program has set this header since
            placed.append((position, ((name, entry), entry)))
    for position, item in sorted(placed):
        entries.insert(position, item)
    table = b"".join([entry for _, entry in entries])
    if not other and len(table) <= max_bytes:
        return table
    kept = []
    free_bytes = max_bytes - len(field_tables.join_entries({OTHER_HEADERS: field_tables.write("")}))
    for header, entry in entries:
        if header[0] != OTHER_HEADERS and len(entry) <= free_bytes - _LIST_BYTES_MIN:
            kept.append(entry)
            free_bytes -= len(entry)
        else:
            other.append(header)
    return b"".join(kept) + field_tables.encode_bare_table(
        {OTHER_HEADERS: pack_headers_as_json(other, free_bytes).decode()}
    )
