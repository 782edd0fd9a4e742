"""All of a message but its body: exchange, routing key and properties, kept as they were written. Pure.

They are read once, when they come in, so that no consumer is ever sent what its library cannot read. A publisher mostly
sends the same envelope again and again: then it is the same object, and nothing about it is worked out twice.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from raftmq.protocols.amqp import fields
from raftmq.protocols.amqp.errors import malformed, precondition_failed
from raftmq.protocols.amqp.fields import Entries, Table

_SHORT, _TABLE = 0, -1
_PROPERTIES = (
    ("content_type", _SHORT), ("content_encoding", _SHORT), ("headers", _TABLE), ("delivery_mode", 1), ("priority", 1),
    ("correlation_id", _SHORT), ("reply_to", _SHORT), ("expiration", _SHORT), ("message_id", _SHORT), ("timestamp", 8),
    ("type", _SHORT), ("user_id", _SHORT), ("app_id", _SHORT), ("cluster_id", _SHORT),
)  # fmt: skip
"""Name, and the bytes of a number. The flags before them say which are there, from the highest bit down."""
_FLAGGED = tuple((0x8000 >> position, name, size) for position, (name, size) in enumerate(_PROPERTIES))
SMALL_BYTES = 2_048
"""Up to so many, what was read is worth remembering."""
TTL_MS_MAX = 10 * 365 * 86_400_000
"""As RabbitMQ's."""

Properties = dict[str, bytes]
"""Those that are there, each without its length."""


@lru_cache(256)
def _present(flags: int) -> tuple[tuple[str, int], ...]:
    return tuple((name, size) for flag, name, size in _FLAGGED if flags & flag)


def read_properties(written: bytes) -> Properties:
    """Raises Refusal."""
    flags, at = int.from_bytes(written[:2], "big"), 2
    found: Properties = {}
    for name, size in _present(flags):
        if size == _SHORT:
            at, size = at + 1, written[at] if at < len(written) else 0
        elif size == _TABLE:
            at, size = at + 4, int.from_bytes(written[at : at + 4], "big")
        found[name] = written[at : (at := at + size)]
    if at != len(written) or flags & 3:
        raise malformed("the properties of a message are not what their flags say")
    return found


@lru_cache(256)
def small_table(table: bytes) -> Table:
    """Messages that differ in their ids often have the same headers."""
    return fields.table_of(table)


def _ttl_ms(expiration: bytes) -> int:
    if not expiration.isdigit() or int(expiration) > TTL_MS_MAX:
        shown = expiration.decode(errors="replace")
        raise precondition_failed(f"invalid expiration '{shown}': milliseconds, from 0 to {TTL_MS_MAX}")
    return int(expiration)


def write_properties(properties: Mapping[str, bytes]) -> bytes:
    flags, parts = 0, []
    for flag, name, size in _FLAGGED:
        if (value := properties.get(name)) is not None:
            flags |= flag
            parts.append(value if size > 0 else fields.short(value) if size == _SHORT else fields.long(value))
    return flags.to_bytes(2, "big") + b"".join(parts)


def route_of(exchange: str | bytes, key: str | bytes) -> bytes:
    return fields.short(exchange) + fields.short(key)


class Envelope:
    """`route`: exchange and routing key, `written`: the properties; both as on the wire. Raises Refusal unless all
    of them can be read."""

    __slots__ = ("as_record", "headers", "priority", "properties", "route", "size", "ttl_ms", "written")

    def __init__(self, route: bytes, written: bytes) -> None:
        self.route = route
        self.written = written
        self.size = len(route) + len(written)
        self.properties = found = read_properties(written)
        table = found.get("headers", b"")
        self.headers: Mapping[str, Any] = small_table(table) if len(table) <= SMALL_BYTES else fields.table_of(table)
        self.priority = found["priority"][0] if "priority" in found else 0
        self.ttl_ms = _ttl_ms(found["expiration"]) if "expiration" in found else None
        self.as_record: bytes | None = None
        """Belongs to ``records``."""

    @classmethod
    def parse(cls, whole: bytes) -> Envelope:
        """The reverse of `whole`. Raises Refusal."""
        _, at = fields.read_short(whole, fields.read_short(whole, 0)[1])
        return cls(whole[:at], whole[at:])

    @property
    def whole(self) -> bytes:
        return self.route + self.written

    @property
    def exchange(self) -> str:
        return self.route[1 : 1 + self.route[0]].decode(errors="replace")

    @property
    def raw_key(self) -> bytes:
        return self.route[2 + self.route[0] :]

    @property
    def key(self) -> str:
        return self.raw_key.decode(errors="replace")

    def further_keys(self, *names: str) -> list[str]:
        """The routing keys in headers of these names: CC and BCC."""
        lists = [self.headers.get(name, []) for name in names]
        if not all(isinstance(keys, list) for keys in lists):
            raise precondition_failed("invalid message: the headers CC and BCC are lists of routing keys")
        return [key for keys in lists for key in keys if isinstance(key, str)]

    def changed(
        self, route: bytes | None = None, headers: Mapping[str, Any] | None = None, **properties: bytes | None
    ) -> Envelope:
        """A copy in which all else stays byte for byte. Headers and properties that are None are removed."""
        wanted: dict[str, bytes | None] = {**self.properties, **properties}
        if headers:
            entries: Entries = fields.entries_of(self.properties.get("headers", b""))
            for name, value in headers.items():
                if value is None:
                    entries.pop(name, None)
                else:
                    entries[name] = fields.write(value)
            wanted["headers"] = fields.joined(entries)
        kept = {name: value for name, value in wanted.items() if value is not None}
        return Envelope(route or self.route, write_properties(kept))


NO_ENVELOPE = Envelope(route_of("", ""), write_properties({}))
