"""The Kafka wire codec. Each message has one textual schema that declares its fields for all versions.

A declaration has one line per field: ``name: kind``, then ``@3`` or ``@2-4`` if only some versions have the field, then
``=-1`` if the default is not 0, false or empty. The kinds are those of `_NUMBERS`, ``string``, ``bytes``, ``uuid`` and
the array ``[kind]``. A trailing ``?`` allows null. An array of structures is written ``[]`` and a single structure
``{}``, with their fields indented below.

From some version on, each message is *flexible*: lengths are varints of length + 1, and each structure ends with tagged
fields. The codec skips those in requests and writes none.
"""

from __future__ import annotations

import math
import re
import struct
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby, pairwise
from types import SimpleNamespace
from typing import Any
from uuid import UUID

from raftmq.common.frozen_dataclass import frozen
from raftmq.core.records.protobuf_wire import varint

Read = Callable[[bytes, int], tuple[Any, int]]
"""A function from (data, position) to (value, next position). It can raise Malformed, struct.error or IndexError."""
Write = Callable[[Any, list[bytes]], None]

_NUMBERS = {"bool": ">?", "int8": ">b", "int16": ">h", "int32": ">i", "int64": ">q", "float64": ">d"}
_LINE = re.compile(r"(\w+): ([\w\[\]{}]+)(\?)?(?:@(\d+)(?:-(\d+))?)?(?:=(-?\w+))?")
_ANY_VERSION = 2**15 - 1
_VARINT_BYTES_MAX = 5
_NULL = 0x80
"""A marker byte from this value on is negative, and means that the structure is null."""
TAGS_MAX = 64
"""The maximum number of tagged fields in a structure."""
ITEMS_MAX = 50_000
"""The limit for all arrays of a request together, since one byte per item can cause much work. It exceeds the number of
partitions in a cluster."""


class Malformed(ValueError):
    """The bytes are not a valid message of the expected type."""


@frozen
class Field:
    """A field in the schema of a Kafka message, which exists in the versions `first` to `last`."""

    name: str
    kind: str | tuple[Field, ...]
    """The name of a primitive type, or the fields of a structure."""
    is_array: bool
    is_nullable: bool
    first: int
    last: int
    missing: Any
    """The default value."""


def declare(text: str) -> tuple[Field, ...]:
    return _fields([line for line in text.splitlines() if line.strip()])


def _fields(lines: Sequence[str]) -> tuple[Field, ...]:
    """Parse the top-level fields of a message schema, each with its nested fields."""
    indent = len(lines[0]) - len(lines[0].lstrip())
    outer = [number for number, line in enumerate(lines) if line[indent] != " "]
    return tuple(_parse_field(lines[begin], lines[begin + 1 : end]) for begin, end in pairwise([*outer, len(lines)]))


def _parse_field(line: str, below: Sequence[str]) -> Field:
    match = _LINE.fullmatch(line.strip())
    assert match is not None, f"{line!r} declares no field"
    name, shape, null, first, last, default = match.groups()
    kind = _fields(below) if below else shape.strip("[]")
    is_array = shape[0] == "["
    is_nullable = null is not None
    missing = _default_value(kind, is_array, is_nullable) if default is None else default == "true" or int(default)
    return Field(name, kind, is_array, is_nullable, int(first or 0), int(last or _ANY_VERSION), missing)


def _default_value(kind: str | tuple[Field, ...], is_array: bool, is_nullable: bool) -> Any:
    if is_nullable:
        return None
    if is_array:
        return ()
    if isinstance(kind, tuple):
        return {}
    return {"string": "", "bytes": b"", "uuid": UUID(int=0), "bool": False}.get(kind, 0)


def reader(fields: tuple[Field, ...], version: int, *, flexible: bool) -> Read:
    """Return a function that decodes a structure of `version`. Fields that this version lacks get their defaults."""
    absent = {field.name: field.missing for field in fields if not _is_in_version(field, version)}
    parts: list[tuple[Any, Any, int]] = []
    for layout, run in _group_numeric_fields(fields, version):
        if layout is None:
            parts.append((run[0].name, _field_reader(run[0], version, flexible), 0))
        else:
            parts.append(([field.name for field in run], layout.unpack_from, layout.size))

    def read(data: bytes, at: int) -> tuple[SimpleNamespace, int]:
        message = SimpleNamespace(**absent)
        values = message.__dict__
        for name, read_part, size in parts:
            if size:
                values.update(zip(name, read_part(data, at), strict=False))
                at += size
            else:
                values[name], at = read_part(data, at)
        if flexible:
            at = skip_tags(data, at) if data[at] else at + 1
        return message, at

    return read


def writer(fields: tuple[Field, ...], version: int, *, flexible: bool) -> Write:
    """Return a function that encodes a mapping as a structure of `version`. Missing keys get their defaults. The value
    of a ``bytes`` field may be a list of pieces, which are not copied.
    """
    parts: list[tuple[Any, Any, Any, bool]] = []
    for layout, run in _group_numeric_fields(fields, version):
        if layout is None:
            parts.append((run[0].name, run[0].missing, _field_writer(run[0], version, flexible), False))
        else:
            parts.append(([field.name for field in run], [field.missing for field in run], layout.pack, True))

    def write(values: Mapping[str, Any], out: list[bytes]) -> None:
        get = values.get
        for name, default, write_part, is_run in parts:
            if is_run:
                out.append(write_part(*map(get, name, default, strict=False)))
            else:
                write_part(get(name, default), out)
        if flexible:
            out.append(b"\0")

    return write


def _group_numeric_fields(
    fields: tuple[Field, ...], version: int
) -> Iterator[tuple[struct.Struct | None, list[Field]]]:
    """Yield the fields of `version`: consecutive numbers together with their layout, and any other field alone."""
    present = (field for field in fields if _is_in_version(field, version))
    for is_number, group in groupby(present, _is_number):
        run = list(group)
        if is_number and len(run) > 1:
            yield struct.Struct(">" + "".join(_NUMBERS[str(field.kind)][1] for field in run)), run
        else:
            yield from ((None, [field]) for field in run)


def _is_number(field: Field) -> bool:
    return isinstance(field.kind, str) and field.kind in _NUMBERS and not field.is_array


def _is_in_version(field: Field, version: int) -> bool:
    return field.first <= version <= field.last


# -- reading ---------------------------------------------------------------------------------------------------------


def _field_reader(field: Field, version: int, flexible: bool) -> Read:
    kind = field.kind
    read = reader(kind, version, flexible=flexible) if isinstance(kind, tuple) else _VALUE_READERS[kind, flexible]
    if field.is_array:
        return _array_reader(read, flexible)
    return _nullable_reader(read) if isinstance(kind, tuple) and field.is_nullable else read


def _nullable_reader(read: Read) -> Read:
    """Return a reader for a nullable structure, which a marker byte precedes."""
    return lambda data, at: read(data, at + 1) if data[at] < _NULL else (None, at + 1)


def _number_reader(layout: str) -> Read:
    packed = struct.Struct(layout)
    unpack = packed.unpack_from
    size = packed.size
    return lambda data, at: (unpack(data, at)[0], at + size)


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Read an unsigned varint of at most 32 bits."""
    value = data[at]
    if value < 0x80:
        return value, at + 1
    value &= 0x7F
    for position in range(1, _VARINT_BYTES_MAX):
        byte = data[at + position]
        value |= (byte & 0x7F) << 7 * position
        if byte < 0x80:
            return value, at + position + 1
    raise Malformed("a varint is longer than 32 bits")


_read_int16 = _number_reader(">h")
_read_int32 = _number_reader(">i")


def _size_reader(classic: Read, flexible: bool) -> Read:
    """Return a reader for a length prefix, in which -1 means null."""

    def compact(data: bytes, at: int) -> tuple[int, int]:
        if (value := data[at]) < 0x80:
            return value - 1, at + 1
        value, at = read_varint(data, at)
        return value - 1, at

    return compact if flexible else classic


def _bytes_reader(read_size: Read) -> Read:
    def read(data: bytes, at: int) -> tuple[bytes | None, int]:
        size, at = read_size(data, at)
        end = at + size
        if size < 0:
            return None, at
        if end > len(data):
            raise Malformed(f"a field declares a length of {size} bytes, but only {len(data) - at} remain")
        return data[at:end], end

    return read


def _string_reader(read_size: Read) -> Read:
    read_bytes = _bytes_reader(read_size)

    def read(data: bytes, at: int) -> tuple[str | None, int]:
        value, at = read_bytes(data, at)
        try:
            return None if value is None else value.decode(), at
        except UnicodeDecodeError:
            raise Malformed("a string field is not valid UTF-8") from None

    return read


class _ArrayItemBudget(threading.local):
    left: float = math.inf


_items = _ArrayItemBudget()


def request_reader(fields: tuple[Field, ...], version: int, *, flexible: bool) -> Read:
    """Return a thread-safe decoder for a whole request, which rejects one with more than `ITEMS_MAX` array items."""
    read = reader(fields, version, flexible=flexible)

    def read_request(data: bytes, at: int) -> tuple[SimpleNamespace, int]:
        _items.left = ITEMS_MAX
        try:
            return read(data, at)
        finally:
            _items.left = math.inf

    return read_request


def _array_reader(read_item: Read, flexible: bool) -> Read:
    read_size = _size_reader(_read_int32, flexible)

    def read(data: bytes, at: int) -> tuple[list[Any] | None, int]:
        count, at = read_size(data, at)
        if count <= 0:
            return None if count else [], at
        if count > len(data) - at:  # each item takes at least one byte
            raise Malformed(f"an array declares {count} items, but only {len(data) - at} bytes remain")
        _items.left -= count
        if _items.left < 0:
            raise Malformed(f"the request has more than {ITEMS_MAX} array items in total")
        items = []
        for _ in range(count):
            item, at = read_item(data, at)
            items.append(item)
        return items, at

    return read


def _read_uuid(data: bytes, at: int) -> tuple[UUID, int]:
    if at + 16 > len(data):
        raise Malformed("a UUID field is truncated")
    return UUID(bytes=data[at : at + 16]), at + 16


def skip_tags(data: bytes, at: int) -> int:
    """Return the position after the tagged fields at `at`."""
    if not data[at]:
        return at + 1
    count, at = read_varint(data, at)
    if count > TAGS_MAX:
        raise Malformed(f"a structure has {count} tagged fields, but at most {TAGS_MAX} are allowed")
    for _ in range(count):
        _, at = read_varint(data, at)
        size, at = read_varint(data, at)
        at += size
    if at > len(data):
        raise Malformed("a tagged field is truncated")
    return at


_VALUE_READERS: dict[tuple[str, bool], Read] = {
    (kind, flexible): read
    for flexible in (False, True)
    for kind, read in {
        **{name: _number_reader(layout) for name, layout in _NUMBERS.items()},
        "string": _string_reader(_size_reader(_read_int16, flexible)),
        "bytes": _bytes_reader(_size_reader(_read_int32, flexible)),
        "uuid": _read_uuid,
    }.items()
}


# -- writing ---------------------------------------------------------------------------------------------------------


def _field_writer(field: Field, version: int, flexible: bool) -> Write:
    kind = field.kind
    if isinstance(kind, tuple):
        write = writer(kind, version, flexible=flexible)
        if field.is_nullable and not field.is_array:
            write = _nullable_writer(write)
    elif kind in ("string", "bytes"):
        write = _bytes_writer(">h" if kind == "string" else ">i", flexible, field.is_nullable and not field.is_array)
    else:
        write = _VALUE_WRITERS[kind]
    return _array_writer(write, flexible, field.is_nullable) if field.is_array else write


def _nullable_writer(write: Write) -> Write:
    def write_or_null(value: Any, out: list[bytes]) -> None:
        if value is None:
            out.append(b"\xff")
        else:
            out.append(b"\1")
            write(value, out)

    return write_or_null


def _number_writer(layout: str) -> Write:
    pack = struct.Struct(layout).pack
    return lambda value, out: out.append(pack(value))


def _bytes_writer(layout: str, flexible: bool, nullable: bool) -> Write:
    """Return a writer for strings and bytes. It writes None as empty if the field is not nullable."""
    pack = struct.Struct(layout).pack

    def write(value: str | bytes | list[bytes] | None, out: list[bytes]) -> None:
        if isinstance(value, list):
            size = sum(map(len, value))
            out.append(varint(size + 1) if flexible else pack(size))
            out += value
            return
        if value is None and nullable:
            out.append(b"\0" if flexible else pack(-1))
            return
        data = value.encode() if isinstance(value, str) else value or b""
        out.append(varint(len(data) + 1) if flexible else pack(len(data)))
        out.append(data)

    return write


def _array_writer(write_item: Write, flexible: bool, nullable: bool) -> Write:
    pack = struct.Struct(">i").pack

    def write(items: Sequence[Any] | None, out: list[bytes]) -> None:
        if items is None and nullable:
            out.append(b"\0" if flexible else pack(-1))
            return
        items = items or ()
        out.append(varint(len(items) + 1) if flexible else pack(len(items)))
        for item in items:
            write_item(item, out)

    return write


_VALUE_WRITERS: dict[str, Write] = {
    **{name: _number_writer(layout) for name, layout in _NUMBERS.items()},
    "uuid": lambda value, out: out.append(value.bytes),
}
