"""The record format of AMQP messages before cluster version 13. This does no IO.

The first header, "amqp", holds the whole envelope. The other headers repeat the routing key, some properties, and the
message's headers that are strings or numbers. Nothing writes this format any more, but stored records may have it.
"""

from __future__ import annotations

from collections.abc import Sequence
from decimal import Decimal

from raftmq.core.records.batch import HEADER_VALUE_BYTES_MAX, RECORD_HEADERS_MAX
from raftmq.core.records.headers import LEGACY_AMQP_ENVELOPE, ROUTING_KEY, Header
from raftmq.protocols.amqp.records.properties_header import (
    PROPERTY_HEADERS,
    PropertiesLayout,
    TableLayout,
    properties_without_own_header,
)
from raftmq.protocols.amqp.wire import field_tables
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.protocols.amqp.wire.message_envelope import Envelope


def legacy_headers(envelope: Envelope) -> list[Header]:
    """Return the headers that a legacy record of this message has, unless another protocol has edited them."""
    properties = envelope.properties.items()
    return [
        (LEGACY_AMQP_ENVELOPE, envelope.whole),
        (ROUTING_KEY, envelope.raw_routing_key),
        *[(PROPERTY_HEADERS[name], value) for name, value in properties if name in PROPERTY_HEADERS],
        *_duplicated_headers(envelope),
    ]


def _duplicated_headers(envelope: Envelope) -> list[Header]:
    """Return the AMQP headers that the legacy record format duplicates as plain record headers."""
    headers = []
    for name, value in envelope.headers.items():
        if isinstance(value, bool):
            value = b"true" if value else b"false"
        elif isinstance(value, str | int | float | Decimal):
            value = str(value).encode()
        is_valid_name = name and name.isprintable() and name != LEGACY_AMQP_ENVELOPE
        if is_valid_name and isinstance(value, bytes) and len(value) <= HEADER_VALUE_BYTES_MAX:
            headers.append((name, value))
    return headers[: RECORD_HEADERS_MAX - 16]


def legacy_envelope(headers: Sequence[Header]) -> Envelope | None:
    """Return the AMQP envelope that a legacy record stores in its first header, or None if there is no valid one."""
    if not headers or headers[0][0] != LEGACY_AMQP_ENVELOPE:
        return None
    try:
        return Envelope.parse(headers[0][1])
    except AmqpError:
        return None


def legacy_layout(envelope: Envelope) -> PropertiesLayout:
    """Extract the exchange, header types and other properties from a legacy-format AMQP message. The legacy format
    stores these only in its "amqp" record header.

    They are needed to rebuild the message if the record's headers have changed.
    """
    table = None
    if "headers" in envelope.properties:
        repeated = dict(_duplicated_headers(envelope))
        entries = field_tables.split_entries(envelope.properties["headers"])
        types = {name: chr(entries[name][0]) for name in repeated}
        unmapped = [
            (at, field_tables.encode_short_string(name) + entries[name])
            for at, name in enumerate(entries)
            if name not in types
        ]
        table = TableLayout(types, tuple(unmapped))
    return PropertiesLayout(envelope.raw_exchange, properties_without_own_header(envelope.properties), table)
