"""The envelope of a message: its exchange, routing key and properties, kept in wire format. This does no IO.

An envelope is validated once on arrival, so that no consumer receives something that its library cannot parse. A
publisher usually repeats the same envelope. The same object is then reused, and nothing is computed twice.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from raftmq.protocols.amqp.wire import field_tables
from raftmq.protocols.amqp.wire.errors import precondition_failed, syntax_error
from raftmq.protocols.amqp.wire.field_tables import Entries, Table

_SHORT = 0
_TABLE = -1
_PROPERTIES = (
    ("content_type", _SHORT), ("content_encoding", _SHORT), ("headers", _TABLE), ("delivery_mode", 1), ("priority", 1),
    ("correlation_id", _SHORT), ("reply_to", _SHORT), ("expiration", _SHORT), ("message_id", _SHORT), ("timestamp", 8),
    ("type", _SHORT), ("user_id", _SHORT), ("app_id", _SHORT), ("cluster_id", _SHORT),
)  # fmt: skip
"""Each property's name, and its size if it is a number. The leading flags mark those present, from the highest bit."""
PROPERTY_SIZES = {name: max(size, 0) for name, size in _PROPERTIES}
"""The bytes of each property that is a number, and 0 for the others."""
_FLAGGED = tuple((0x8000 >> position, name, size) for position, (name, size) in enumerate(_PROPERTIES))
SMALL_BYTES = 2_048
"""Parsed values up to this size are cached."""
TTL_MS_MAX = 10 * 365 * 86_400_000
"""The same limit as RabbitMQ's."""

Properties = dict[str, bytes]
"""The properties that are present, each without its length prefix."""


@lru_cache(256)
def _properties_in_flags(flags: int) -> tuple[tuple[str, int], ...]:
    return tuple((name, size) for flag, name, size in _FLAGGED if flags & flag)


def read_properties(written: bytes) -> Properties:
    """Split the encoded properties of a message. Raise AmqpError if they do not match their flags."""
    flags = int.from_bytes(written[:2], "big")
    at = 2
    properties: Properties = {}
    for name, size in _properties_in_flags(flags):
        if size == _SHORT:
            at, size = at + 1, written[at] if at < len(written) else 0
        elif size == _TABLE:
            at, size = at + 4, int.from_bytes(written[at : at + 4], "big")
        properties[name] = written[at : (at := at + size)]
    if at != len(written) or flags & 3:
        raise syntax_error("the message's properties do not match its property flags")
    return properties


@lru_cache(256)
def parse_small_table(table: bytes) -> Table:
    """Parse a small header table, with a cache, because different messages often have the same headers."""
    return field_tables.decode_bare_table(table)


def _parse_expiration_ms(expiration: bytes) -> int:
    if not expiration.isdigit() or int(expiration) > TTL_MS_MAX:
        shown = expiration.decode(errors="replace")
        raise precondition_failed(f"invalid expiration '{shown}': must be from 0 to {TTL_MS_MAX} milliseconds")
    return int(expiration)


def encode_properties(properties: Mapping[str, bytes]) -> bytes:
    flags = 0
    parts = []
    for flag, name, size in _FLAGGED:
        if (value := properties.get(name)) is not None:
            flags |= flag
            if size > 0:
                parts.append(value)
            elif size == _SHORT:
                parts.append(field_tables.encode_short_string(value))
            else:
                parts.append(field_tables.encode_long_string(value))
    return flags.to_bytes(2, "big") + b"".join(parts)


def encode_exchange_and_key(exchange: str | bytes, key: str | bytes) -> bytes:
    return field_tables.encode_short_string(exchange) + field_tables.encode_short_string(key)


class Envelope:
    """The exchange and routing key (`route`) and the properties (`written`) of a message, both in wire format.

    The constructor raises AmqpError if they cannot be parsed.
    """

    __slots__ = ("as_record", "headers", "priority", "properties", "route", "size", "ttl_ms", "written")

    def __init__(self, route: bytes, written: bytes) -> None:
        self.route = route
        self.written = written
        self.size = len(route) + len(written)
        self.properties = properties = read_properties(written)
        table = properties.get("headers", b"")
        self.headers: Mapping[str, Any] = (
            parse_small_table(table) if len(table) <= SMALL_BYTES else field_tables.decode_bare_table(table)
        )
        self.priority = properties["priority"][0] if "priority" in properties else 0
        self.ttl_ms = _parse_expiration_ms(properties["expiration"]) if "expiration" in properties else None
        self.as_record: bytes | None = None
        """A cache that belongs to the module ``record_mapping``."""

    @classmethod
    def parse(cls, whole: bytes) -> Envelope:
        """Parse a message's serialized exchange, routing key and properties. Raise AmqpError if they are malformed."""
        _, at = field_tables.read_short_string(whole, field_tables.read_short_string(whole, 0)[1])
        return cls(whole[:at], whole[at:])

    @property
    def whole(self) -> bytes:
        return self.route + self.written

    @property
    def raw_exchange(self) -> bytes:
        return self.route[1 : 1 + self.route[0]]

    @property
    def exchange(self) -> str:
        return self.raw_exchange.decode(errors="replace")

    @property
    def raw_routing_key(self) -> bytes:
        return self.route[2 + self.route[0] :]

    @property
    def key(self) -> str:
        return self.raw_routing_key.decode(errors="replace")

    def extra_routing_keys(self, *names: str) -> list[str]:
        """Return the additional routing keys that the message lists in the headers `names` ("CC", "BCC" or both)."""
        lists = [self.headers.get(name, []) for name in names]
        if not all(isinstance(keys, list) for keys in lists):
            raise precondition_failed("invalid message: the headers CC and BCC must be lists of routing keys")
        return [key for keys in lists for key in keys if isinstance(key, str)]

    def with_changes(
        self, route: bytes | None = None, headers: Mapping[str, Any] | None = None, **properties: bytes | None
    ) -> Envelope:
        """Return a copy of the envelope with the given fields replaced, and all other bytes preserved.

        A value of None removes a header or property.
        """
        wanted: dict[str, bytes | None] = {**self.properties, **properties}
        if headers:
            entries: Entries = field_tables.split_entries(self.properties.get("headers", b""))
            for name, value in headers.items():
                if value is None:
                    entries.pop(name, None)
                else:
                    entries[name] = field_tables.write(value)
            wanted["headers"] = field_tables.join_entries(entries)
        kept = {name: value for name, value in wanted.items() if value is not None}
        return Envelope(route or self.route, encode_properties(kept))


NO_ENVELOPE = Envelope(encode_exchange_and_key("", ""), encode_properties({}))
