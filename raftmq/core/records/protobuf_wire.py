"""Encodes and checks protobuf's wire format directly, where generated code is too slow or could use too much memory.

*Writing.* A producer that sends hundreds of thousands of records per second would spend most of its time creating
short-lived protobuf objects. A plain record is only four numbers and two byte strings, so ``encode_record`` writes it
directly.

*Reading.* An empty record or header takes two bytes on the wire, but fifty times as much once it is parsed. So 16 MiB
of them would take 800 MiB of memory and block the event loop for seconds. The elements of a large input are therefore
counted before it is parsed, by scanning its tags and lengths. The scan stops as soon as the limit is exceeded, and
skips over byte strings and text, so a batch of any size costs only a few steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache, lru_cache
from typing import Any, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, Message

from raftmq.errors import CorruptBatch, InvalidArgument, MessageTooLarge

_VARINT, _FIXED64, _BYTES, _START_GROUP, _END_GROUP, _FIXED32 = range(6)
"""Wire types: the lowest three bits of a tag."""
_WIDTH = {_FIXED64: 8, _FIXED32: 4}
_MORE = 0x80
"""Set in each byte of a varint but the last."""
_SHORT = [bytes([number]) for number in range(_MORE)]


def varint(number: int) -> bytes:
    """Encode a non-negative `number` as a protobuf varint."""
    if number < _MORE:
        return _SHORT[number]
    groups = bytearray()
    while number >= _MORE:
        groups.append(number & 0x7F | _MORE)
        number >>= 7
    groups.append(number)
    return bytes(groups)


def encode_field(number: int, parts: list[bytes]) -> list[bytes]:
    """Return the parts of the length-delimited field `number`, whose value is the concatenation of `parts`."""
    return [varint(number << 3 | _BYTES) + varint(sum(map(len, parts))), *parts]


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Read the varint at `at`, and return it with the position after it."""
    byte = data[at]
    if byte < _MORE:
        return byte, at + 1
    value = byte & 0x7F
    shift = 7
    while True:
        at += 1
        byte = data[at]
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < _MORE or shift > 63:
            return value, at + 1


# -- writing a record ------------------------------------------------------------------------------------------------

_RECORDS, _KEY, _VALUE, _HEADERS, _TIMESTAMP = b"\x0a", b"\x0a", b"\x12", b"\x1a", b"\x20"
"""The tags (field number and wire type) of ``RecordSet.records`` and of the fields of ``Record``. A ``Header``'s name
and value have the same tags as a record's key and value.
"""
RECORD_HEADERS_MAX = 256
"""The maximum number of headers on a record."""
HEADER_NAME_BYTES_MAX = 256
HEADER_VALUE_BYTES_MAX = 64 * 1024


def encode_record(key: bytes | None, value: bytes | None, timestamp_ms: int = 0) -> bytes:
    """Encode a record without headers as an element of a ``RecordSet``. `timestamp_ms` must not be negative."""
    if timestamp_ms == 0 and value is not None:
        if key is None:
            return _keyless_record_prefix(len(value)) + value
        before_key, before_value = _framing_around_key(len(key), len(value))
        return before_key + key + before_value + value
    return encode_with_headers(key, value, b"", timestamp_ms)


def encode_with_headers(key: bytes | None, value: bytes | None, headers: bytes, timestamp_ms: int = 0) -> bytes:
    """Encode a record with headers as an element of a protobuf ``RecordSet``. `headers` must already be encoded, as a
    serialised ``Record`` that has only headers.
    """
    rest = headers + _TIMESTAMP + varint(timestamp_ms) if timestamp_ms else headers
    if value is None:
        body = rest if key is None else _KEY + varint(len(key)) + key + rest
        return _RECORDS + varint(len(body)) + body
    if key is None:
        return b"".join((_keyless_record_prefix(len(value), len(rest)), value, rest))
    before_key, before_value = _framing_around_key(len(key), len(value), len(rest))
    return b"".join((before_key, key, before_value, value, rest))


def encode_headers(headers: Any) -> bytes | None:
    """Encode (name, value) pairs as the protobuf header fields of a record.

    Return None if they exceed a limit or are not a list or tuple of (str, bytes) pairs. The caller diagnoses the error.
    """
    if type(headers) not in (tuple, list) or len(headers) > RECORD_HEADERS_MAX:
        return None
    parts: list[bytes] = []
    try:
        for name, value in headers:
            if type(value) is not bytes:
                return None
            parts += _header_value_prefix(name, len(value)), value
    except AttributeError, TypeError, ValueError:
        return None
    return b"".join(parts)


@lru_cache(maxsize=4096)
def _header_value_prefix(name: str, size: int) -> bytes:
    """Encode the part of a header before its value. It is cached, as names and sizes repeat. Raises ValueError."""
    text = name.encode()
    if not 1 <= len(text) <= HEADER_NAME_BYTES_MAX or size > HEADER_VALUE_BYTES_MAX:
        raise ValueError("a header name is empty or too long, or a header value is too long")
    inner = _KEY + varint(len(text)) + text + (_VALUE + varint(size) if size else b"")
    return _HEADERS + varint(len(inner) + size) + inner


def encode_records(keys: Sequence[bytes | None], values: Sequence[bytes]) -> bytes:
    """Encode parallel lists of keys and values as a protobuf ``RecordSet`` of records without headers."""
    if keys.count(None) < len(keys):
        return b"".join([encode_record(key, value) for key, value in zip(keys, values, strict=True)])
    if len(set(map(len, values))) == 1:  # values of equal size, a common case, share one prefix
        beginning = _keyless_record_prefix(len(values[0]))
        return beginning + beginning.join(values)
    return b"".join([_keyless_record_prefix(len(value)) + value for value in values])


@lru_cache(maxsize=4096)
def encoded_size(key_size: int | None, value_size: int) -> int:
    """Return the encoded size of a record without headers or a timestamp. `key_size` is None if it has no key."""
    if key_size is None:
        return len(_keyless_record_prefix(value_size)) + value_size
    return sum(map(len, _framing_around_key(key_size, value_size))) + key_size + value_size


@lru_cache(maxsize=4096)
def _keyless_record_prefix(size: int, behind: int = 0) -> bytes:
    """Return the protobuf tags and lengths that precede the value of a record without a key. `size` is the size of the
    value, and `behind` is that of the fields after it.
    """
    inner = _VALUE + varint(size)
    return _RECORDS + varint(len(inner) + size + behind) + inner


@lru_cache(maxsize=4096)
def _framing_around_key(key_size: int, value_size: int, behind: int = 0) -> tuple[bytes, bytes]:
    """Return the protobuf tags and lengths that go before a record's key, and those between its key and its value.
    `behind` is the size of the fields after the value.
    """
    before_key = _KEY + varint(key_size)
    before_value = _VALUE + varint(value_size)
    body_size = len(before_key) + key_size + len(before_value) + value_size + behind
    return _RECORDS + varint(body_size) + before_key, before_value


# -- counting the records of a batch ---------------------------------------------------------------------------------

ELEMENTS_MAX = 2**21
"""The maximum total number of records and headers in a batch."""
_RECORD, _HEADER = 1 << 3 | _BYTES, 3 << 3 | _BYTES
"""Tags: field 1 of a RecordSet, field 3 of a Record."""
LARGE_RECORD_BYTES = 16 * 1024


def check_element_count(raw: bytes, count: int) -> None:
    """Raise CorruptBatch if the serialised ``RecordSet`` in `raw` has more than ELEMENTS_MAX records and headers.

    It also raises if there are very many elements and the number of records is not `count`.

    Every record and header begins with its tag byte, although that byte may also occur elsewhere. So the occurrences of
    those bytes are counted first, which is fast in C, and the fields are scanned only if there are too many. Scanning
    is faster for a few large records.
    """
    if len(raw) <= 2 * ELEMENTS_MAX:
        return
    # A tag may be encoded with more bytes than necessary. Its first byte then has _MORE set.
    tags = (raw.count(first | more) for first in (_RECORD, _HEADER) for more in (0, _MORE))
    if count * LARGE_RECORD_BYTES > len(raw) and sum(tags) <= ELEMENTS_MAX:
        return
    try:
        _count_elements(raw, count)
    except IndexError:
        raise CorruptBatch("the batch payload is not a valid RecordSet message", field="batch.records") from None


def _count_elements(raw: bytes, count: int) -> None:
    """Count a batch's records and headers. Raises CorruptBatch once over the limit, or IndexError if it is
    truncated.
    """
    at = record_ends = records = headers = 0
    stop = len(raw)
    while at < stop:
        is_inside = at < record_ends
        tag = raw[at]
        at += 1
        if tag >= _MORE:
            tag, at = _read_varint(raw, at - 1)
        kind = tag & 7
        if kind != _BYTES:
            at = _read_varint(raw, at)[1] if kind == _VARINT else at + _WIDTH.get(kind, 0)
            continue
        size = raw[at]
        at += 1
        if size >= _MORE:
            size, at = _read_varint(raw, at - 1)
        if is_inside or tag != _RECORD:
            at += size
            if tag != _HEADER:
                continue
            headers += 1
        else:
            record_ends = at + size
            records += 1
        if records > count or records + headers > ELEMENTS_MAX:
            raise CorruptBatch(
                f"the batch has more than {min(count, ELEMENTS_MAX)} records, or more than {ELEMENTS_MAX} records and "
                "headers in total",
                field="batch.records",
            )


def record_sizes(raw: bytes) -> list[int]:
    """Return the sizes of the records in a valid ``RecordSet``, up to its first other field."""
    sizes: list[int] = []
    at = 0
    while at < len(raw) and raw[at] == _RECORD:
        size, at = _read_varint(raw, at + 1)
        sizes.append(size)
        at += size
    return sizes


# -- parsing requests ------------------------------------------------------------------------------------------------

FIELDS_MAX = 100_000
"""The maximum number of fields in a request, counting those of each record and header."""
UNCOUNTED_BYTES = FIELDS_MAX
"""A request up to this size is parsed without counting, because every field takes at least one byte."""

_NUMBERS = frozenset(
    kind
    for name, kind in vars(FieldDescriptor).items()
    if name.startswith("TYPE_") and name not in ("TYPE_STRING", "TYPE_BYTES", "TYPE_MESSAGE", "TYPE_GROUP")
)

Field = tuple[str, "Descriptor | None", bool]
"""A field's name, its message type if that must be scanned too, and whether it is a list of packed numbers."""


class _TooManyFields(Exception):
    def __init__(self, field: str) -> None:
        self.field = field


def parse_request(request_class: type[Message], data: bytes) -> Message:
    """Parse a request. Raises InvalidArgument if it is malformed, and MessageTooLarge if it has too many fields."""
    name = request_class.DESCRIPTOR.name
    try:
        if len(data) > UNCOUNTED_BYTES:
            _count_fields(data, 0, len(data), cast(Descriptor, request_class.DESCRIPTOR), FIELDS_MAX)
        return request_class.FromString(data)
    except _TooManyFields as error:
        raise MessageTooLarge(
            f"the {name} has more than {FIELDS_MAX} fields and list elements", field=error.field
        ) from None
    except DecodeError, IndexError:
        raise InvalidArgument(f"the request is not a {name}: the bytes cannot be parsed") from None


def _count_fields(data: bytes, at: int, end: int, descriptor: Descriptor, left: int) -> int:
    """Count the protobuf fields in ``data[at:end]``, including nested ones, without parsing the message. `left` is how
    many more fields the request may have, and the result is that number minus the count.

    Raises _TooManyFields, or IndexError if the bytes end early.
    """
    fields = _fields(descriptor)
    while at < end:
        tag = data[at]
        at += 1
        if tag >= _MORE:
            tag, at = _read_varint(data, at - 1)
        kind = tag & 7
        left -= 1
        if kind == _BYTES:
            size = data[at]
            at += 1
            if size >= _MORE:
                size, at = _read_varint(data, at - 1)
            left = _count_nested_fields(data, at, at + size, fields.get(tag >> 3), left)
            at += size
        elif kind == _VARINT:
            _, at = _read_varint(data, at)
        else:
            # Groups have no length: their fields are counted as if they were this message's own.
            at += _WIDTH.get(kind, 0)
        if left < 0:
            raise _TooManyFields(fields[tag >> 3][0] if tag >> 3 in fields else "")
    return left


def _count_nested_fields(data: bytes, at: int, end: int, field: Field | None, left: int) -> int:
    """Count the nested fields or packed numbers inside one length-delimited protobuf field, and return the remaining
    field budget, `left`, minus that count.
    """
    if field is None:
        return left
    name, inner, packed = field
    if packed:
        return left - (end - at)
    if inner is None or left < 0:
        return left
    try:
        return _count_fields(data, at, min(end, len(data)), inner, left)
    except _TooManyFields as error:
        raise _TooManyFields(f"{name}.{error.field}" if error.field else name) from None


@cache
def _fields(descriptor: Descriptor) -> dict[int, Field]:
    """Return the fields of a message type, keyed by field number."""
    return {
        field.number: (
            field.name,
            field.message_type
            if field.message_type is not None and _has_unbounded_fields(field.message_type, ())
            else None,
            field.is_repeated and field.type in _NUMBERS,
        )
        for field in descriptor.fields
    }


def _has_unbounded_fields(descriptor: Descriptor, above: tuple[Descriptor, ...]) -> bool:
    """Return whether a protobuf message type can have any number of fields, because it has a repeated field at some
    depth or is recursive. `above` lists the enclosing types.
    """
    return descriptor in above or any(
        field.is_repeated
        or (field.message_type is not None and _has_unbounded_fields(field.message_type, (*above, descriptor)))
        for field in descriptor.fields
    )
