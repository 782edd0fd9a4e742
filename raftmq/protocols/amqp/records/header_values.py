"""Converts the typed values of AMQP headers to the bytes of record headers, and back. This does no IO.

Strings and byte arrays keep their bytes. Numbers, timestamps and booleans become text, a void becomes empty, and tables
and arrays become JSON. The *types* of a value are its AMQP type letter, followed by those of its elements in
depth-first order. Text and types together restore the value byte for byte.
"""

from __future__ import annotations

import base64
import json
import math
import struct
from collections.abc import Iterator
from decimal import Decimal
from functools import lru_cache
from typing import Any

from raftmq.core.records.headers import is_utf8
from raftmq.protocols.amqp.wire import field_tables
from raftmq.protocols.amqp.wire.message_envelope import SMALL_BYTES

_encode = json.JSONEncoder(separators=(",", ":")).encode


def default_type(value: bytes) -> str:
    """Return the type of a header for which none is stored: a string if it is UTF-8, and otherwise a byte array."""
    return "S" if is_utf8(value) else "x"


def to_record_header(written: bytes) -> tuple[str, bytes] | None:
    """Convert a valid encoded AMQP field value to a record header value. Return a pair: the AMQP type codes that are
    needed to convert it back, and the header value.

    Return None if the conversion would lose information.
    """
    if written[0] in b"Sx":
        return chr(written[0]), written[5:]
    return _cached_to_header(written) if len(written) <= SMALL_BYTES else _to_record_header(written)


def from_record_header(types: str, value: bytes) -> bytes:
    """Convert a record header value back to an AMQP value of the stored `types`, or of the default type if it is not
    valid for them.
    """
    if types in ("S", "x"):
        return types.encode() + field_tables.encode_long_string(value)
    if types:
        is_small = len(types) + len(value) <= SMALL_BYTES
        if written := _cached_from_header(types, value) if is_small else _from_record_header(types, value):
            return written
    return default_type(value).encode() + field_tables.encode_long_string(value)


def _to_record_header(written: bytes) -> tuple[str, bytes] | None:
    types, value = _as_text(written)
    return (types, value) if _parse_value(types, value) == written else None


def _from_record_header(types: str, value: bytes) -> bytes | None:
    written = _parse_value(types, value)
    return written if written and _as_text(written) == (types, value) else None


_cached_to_header = lru_cache(1_024)(_to_record_header)
_cached_from_header = lru_cache(1_024)(_from_record_header)


def _as_text(written: bytes) -> tuple[str, bytes]:
    types: list[str] = []
    value = _as_json(written, types)
    if value is None:
        text = ""
    elif isinstance(value, str):
        text = value
    else:
        text = _encode(value)
    return "".join(types), text.encode()


def _as_json(written: bytes, types: list[str]) -> Any:
    """Convert an encoded AMQP field value to a JSON value, and append the AMQP type codes in it to `types`."""
    types.append(kind := chr(written[0]))
    match kind:
        case "F":
            return {name: _as_json(item, types) for name, item in field_tables.split_entries(written[5:]).items()}
        case "A":
            return [_as_json(item, types) for item in field_tables.split_array_items(written)]
        case "S":
            return written[5:].decode(errors="surrogateescape")
        case "x":
            return base64.b64encode(written[5:]).decode()
    value = field_tables.decode_value(written)
    return str(value) if kind == "D" or (kind in "fd" and not math.isfinite(value)) else value


def _parse_value(types: str, text: bytes) -> bytes | None:
    """Parse a header's text back into an AMQP value of `types`, or return None if that fails. Both arguments are
    untrusted."""
    try:
        value = json.loads(text) if types[0] in "FAt" else text.decode()
        return _from_json(value, iter(types), 0)
    except ValueError, TypeError, LookupError, ArithmeticError, RecursionError, struct.error:
        return None


def _from_json(value: Any, types: Iterator[str], depth: int) -> bytes:
    match next(types, "?"), value:
        case "F", dict() if depth < field_tables.DEPTH_MAX:
            entries = {name: _from_json(item, types, depth + 1) for name, item in value.items()}
            return b"F" + field_tables.encode_long_string(field_tables.join_entries(entries))
        case "A", list() if depth < field_tables.DEPTH_MAX:
            return b"A" + field_tables.encode_long_string(
                b"".join([_from_json(item, types, depth + 1) for item in value])
            )
        case "S", str():
            return field_tables.write(value)
        case "x", str():
            return field_tables.write(base64.b64decode(value))
        case "V", _:
            return b"V"
        case "T", _:
            return field_tables.write(field_tables.Timestamp(value))
        case "D", str() if abs((number := Decimal(value)).adjusted()) < 300:  # a huge exponent would take minutes
            return field_tables.write(number)
        case kind, _:
            return kind.encode() + field_tables.NUMBERS[ord(kind)].pack(float(value) if kind in "fd" else int(value))
    raise AssertionError("the last case matches everything")
