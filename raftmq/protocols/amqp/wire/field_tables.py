"""AMQP 0-9-1 strings and field tables (section 4.2.5), with the types that RabbitMQ clients use. This does no IO.

A reader takes bytes and a position, and returns a value and the next position. It raises only `AmqpError`, whatever the
input. A table that must be modified is split into `Entries`, which keep the bytes of each value, so a number keeps the
width that its sender chose.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

from raftmq.protocols.amqp.wire.errors import syntax_error

SHORT_BYTES_MAX = 255
DEPTH_MAX = 64
"""The maximum nesting depth of tables and arrays."""

Table = dict[str, Any]
Entries = dict[str, bytes]
"""The encoded values of a table, each with its type byte."""

NUMBERS = {
    ord(kind): struct.Struct(f">{code}") for kind, code in zip("tbBsuUIilLfd", "?bBhHhiIqqfd", strict=True)
}  # fmt: skip
_TEXT, _BYTES, _TABLE, _LIST, _TIME, _DECIMAL, _VOID = b"SxFATDV"
_SIZES = {kind: number.size for kind, number in NUMBERS.items()} | {_TIME: 8, _DECIMAL: 5, _VOID: 0}
_WITH_LENGTH = frozenset((_TEXT, _BYTES, _TABLE, _LIST))
_CUT = "a field extends past the end of its frame, table or array"


class Timestamp(int):
    """An AMQP timestamp, in seconds since 1970."""


def read_short_string(data: bytes, at: int) -> tuple[bytes, int]:
    """Read a short string, which has at most 255 bytes."""
    if at >= len(data) or (end := at + 1 + data[at]) > len(data):
        raise syntax_error(_CUT)
    return data[at + 1 : end], end


def read_long_value(data: bytes, at: int) -> tuple[bytes, int]:
    """Read a value with a four-byte length: a long string, a table or an array."""
    end = at + 4 + int.from_bytes(data[at : at + 4], "big")
    if end > len(data):
        raise syntax_error(_CUT)
    return data[at + 4 : end], end


def split_entries(table: bytes) -> Entries:
    """Split an encoded AMQP field table, given without its length prefix, into names and encoded values. If a name is
    repeated, the last value wins.
    """
    entries = {}
    at = 0
    while at < len(table):
        name, begin = read_short_string(table, at)
        at = _end_of_value(table, begin)
        entries[name.decode(errors="surrogateescape")] = table[begin:at]
    return entries


def decode_bare_table(table: bytes, depth: int = 0) -> Table:
    """Decode a table that has no length prefix."""
    return {name: decode_value(written, depth) for name, written in split_entries(table).items()}


def decode_value(written: bytes, depth: int = 0) -> Any:
    """Decode one type-tagged AMQP field value. A string that is not UTF-8 is returned as bytes."""
    kind = written[0]
    if kind == _TEXT:
        try:
            return written[5:].decode()
        except UnicodeDecodeError:
            return written[5:]
    if (number := NUMBERS.get(kind)) is not None:
        return number.unpack_from(written, 1)[0]
    if kind in (_TABLE, _LIST):
        if depth >= DEPTH_MAX:
            raise syntax_error(f"field tables and arrays are nested more than {DEPTH_MAX} levels deep")
        if kind == _TABLE:
            return decode_bare_table(written[5:], depth + 1)
        return [decode_value(item, depth + 1) for item in split_array_items(written)]
    if kind == _TIME:
        return Timestamp.from_bytes(written[1:], "big")
    if kind == _DECIMAL:
        return Decimal(int.from_bytes(written[2:], "big", signed=True)).scaleb(-written[1])
    return written[5:] if kind == _BYTES else None


def split_array_items(written: bytes) -> list[bytes]:
    """Split an encoded array into its encoded items."""
    items = []
    at = 5
    while at < len(written):
        begin = at
        at = _end_of_value(written, at)
        items.append(written[begin:at])
    return items


def _end_of_value(data: bytes, at: int) -> int:
    if at >= len(data):
        raise syntax_error(_CUT)
    kind = data[at]
    if kind in _WITH_LENGTH:
        end = at + 5 + int.from_bytes(data[at + 1 : at + 5], "big")
    elif (size := _SIZES.get(kind)) is not None:
        end = at + 1 + size
    else:
        raise syntax_error(f"a field table has a value of the unknown type {chr(kind)!r}")
    if end > len(data):
        raise syntax_error(_CUT)
    return end


def encode_short_string(text: str | bytes) -> bytes:
    """Encode a short string. One that is too long is truncated at a character boundary."""
    data = text if isinstance(text, bytes) else text.encode(errors="surrogateescape")
    if len(data) > SHORT_BYTES_MAX:
        data = data[:SHORT_BYTES_MAX].decode(errors="ignore").encode()
    return len(data).to_bytes(1, "big") + data


def encode_long_string(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


def join_entries(entries: Mapping[str, bytes]) -> bytes:
    """Join encoded entries into a table without a length prefix."""
    return b"".join(encode_short_string(name) + written for name, written in entries.items())


def encode_bare_table(values: Mapping[str, Any]) -> bytes:
    """Encode a table without a length prefix."""
    return join_entries({name: write(value) for name, value in values.items()})


def write(value: Any) -> bytes:
    """Encode a Python value as a type-tagged AMQP field value."""
    match value:
        case str():
            return b"S" + encode_long_string(value.encode(errors="surrogateescape"))
        case bool():
            return b"t\1" if value else b"t\0"
        case Timestamp():
            return b"T" + value.to_bytes(8, "big")
        case int():
            return b"l" + value.to_bytes(8, "big", signed=True)
        case float():
            return b"d" + struct.pack(">d", value)
        case Decimal():
            scale = max(0, -int(value.as_tuple().exponent))
            return b"D" + struct.pack(">Bi", scale, int(value.scaleb(scale)))
        case bytes():
            return b"x" + encode_long_string(value)
        case dict():
            return b"F" + encode_long_string(encode_bare_table(value))
        case list():
            return b"A" + encode_long_string(b"".join(map(write, value)))
    assert value is None, value
    return b"V"
