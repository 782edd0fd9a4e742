"""Texts and tables as AMQP 0-9-1 writes them (section 4.2.5), with the types that RabbitMQ's clients use. Pure.

Readers take bytes and a position, and return a value and the position behind it. Whatever the bytes are, they raise
nothing but `Refusal`. A table that has to be changed is taken apart into `Entries`, which keep the bytes of each value:
a number stays as wide as its sender made it.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

from raftmq.protocols.amqp.errors import malformed

SHORT_BYTES_MAX = 255
DEPTH_MAX = 64
"""Of tables and lists in each other."""

Table = dict[str, Any]
Entries = dict[str, bytes]
"""The values of a table as they are written, each with its type."""

_NUMBERS = {
    ord(kind): struct.Struct(f">{code}") for kind, code in zip("tbBsuUIilLfd", "?bBhHhiIqqfd", strict=True)
}  # fmt: skip
_TEXT, _BYTES, _TABLE, _LIST, _TIME, _DECIMAL, _VOID = b"SxFATDV"
_SIZES = {kind: number.size for kind, number in _NUMBERS.items()} | {_TIME: 8, _DECIMAL: 5, _VOID: 0}
_WITH_LENGTH = frozenset((_TEXT, _BYTES, _TABLE, _LIST))
_CUT = "a field is longer than what holds it"


class Timestamp(int):
    """Seconds since 1970, as a type of its own."""


def read_short(data: bytes, at: int) -> tuple[bytes, int]:
    """A text of at most 255 bytes."""
    if at >= len(data) or (end := at + 1 + data[at]) > len(data):
        raise malformed(_CUT)
    return data[at + 1 : end], end


def read_long(data: bytes, at: int) -> tuple[bytes, int]:
    """What stands behind a length of four bytes: a text, a table or a list."""
    end = at + 4 + int.from_bytes(data[at : at + 4], "big")
    if end > len(data):
        raise malformed(_CUT)
    return data[at + 4 : end], end


def entries_of(table: bytes) -> Entries:
    """`table`: without its length. Of several values with one name, the last one counts."""
    entries, at = {}, 0
    while at < len(table):
        name, begin = read_short(table, at)
        at = _end_of_value(table, begin)
        entries[name.decode(errors="surrogateescape")] = table[begin:at]
    return entries


def table_of(table: bytes, depth: int = 0) -> Table:
    """`table`: without its length."""
    return {name: value_of(written, depth) for name, written in entries_of(table).items()}


def value_of(written: bytes, depth: int = 0) -> Any:
    """A value of `Entries`. A text that is no UTF-8 stays bytes."""
    kind = written[0]
    if kind == _TEXT:
        try:
            return written[5:].decode()
        except UnicodeDecodeError:
            return written[5:]
    if (number := _NUMBERS.get(kind)) is not None:
        return number.unpack_from(written, 1)[0]
    if kind in (_TABLE, _LIST):
        if depth >= DEPTH_MAX:
            raise malformed(f"tables and lists are more than {DEPTH_MAX} deep")
        if kind == _TABLE:
            return table_of(written[5:], depth + 1)
        return [value_of(item, depth + 1) for item in _items_of(written)]
    if kind == _TIME:
        return Timestamp.from_bytes(written[1:], "big")
    if kind == _DECIMAL:
        return Decimal(int.from_bytes(written[2:], "big", signed=True)).scaleb(-written[1])
    return written[5:] if kind == _BYTES else None


def _items_of(written: bytes) -> list[bytes]:
    items, at = [], 5
    while at < len(written):
        begin, at = at, _end_of_value(written, at)
        items.append(written[begin:at])
    return items


def _end_of_value(data: bytes, at: int) -> int:
    if at >= len(data):
        raise malformed(_CUT)
    kind = data[at]
    if kind in _WITH_LENGTH:
        end = at + 5 + int.from_bytes(data[at + 1 : at + 5], "big")
    elif (size := _SIZES.get(kind)) is not None:
        end = at + 1 + size
    else:
        raise malformed(f"a table has a value of the unknown type {chr(kind)!r}")
    if end > len(data):
        raise malformed(_CUT)
    return end


def short(text: str | bytes) -> bytes:
    """A text that is too long is cut, between two characters."""
    data = text if isinstance(text, bytes) else text.encode(errors="surrogateescape")
    if len(data) > SHORT_BYTES_MAX:
        data = data[:SHORT_BYTES_MAX].decode(errors="ignore").encode()
    return len(data).to_bytes(1, "big") + data


def long(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


def joined(entries: Mapping[str, bytes]) -> bytes:
    """A table, without its length."""
    return b"".join(short(name) + written for name, written in entries.items())


def table(values: Mapping[str, Any]) -> bytes:
    """A table, without its length."""
    return joined({name: write(value) for name, value in values.items()})


def write(value: Any) -> bytes:
    """A value of `Entries`."""
    match value:
        case str():
            return b"S" + long(value.encode(errors="surrogateescape"))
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
            return b"x" + long(value)
        case dict():
            return b"F" + long(table(value))
        case list():
            return b"A" + long(b"".join(map(write, value)))
    assert value is None, value
    return b"V"
