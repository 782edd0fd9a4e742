"""Converts the values, keys and headers of Python programs to bytes, and values back to their types.

Text is UTF-8, and a protobuf message has its wire format. Pydantic converts every other type to and from JSON. It is an
optional dependency, and is imported when such a type is first used. The sender parses its own JSON and compares the
result with the value, because pydantic's output may hide a secret, drop a field or turn infinity into null.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache, partial
from math import isfinite
from types import NoneType
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Literal,
    NamedTuple,
    NewType,
    TypeAliasType,
    Union,
    cast,
    get_args,
    get_origin,
)

from google.protobuf.message import Message

from raftmq.client.types import ConsumedRecord, HeaderPairs, Headers, Key, NewRecord
from raftmq.client.value_changes import SEQUENCES, find_change
from raftmq.client.verdicts import InvalidValue
from raftmq.errors import InvalidArgument

if TYPE_CHECKING:
    from pydantic import TypeAdapter

UNTYPED: Any = None
"""The default of the argument ``value``, with which values are not parsed."""
_RAW = (bytes, NoneType, bytearray, memoryview)
_COLLECTIONS = (*SEQUENCES, set, frozenset)


class _Converters(NamedTuple):
    dump: Callable[[Any], bytes]
    load: Callable[[bytes], Any]
    is_lossless: bool
    """Whether `dump` rejects every value that `load` would not restore."""


class Codec:
    """Converts the values of one type. None is a record without a value, and only fits a type such as ``Order | None``.

    Raises InvalidArgument if the type cannot be converted, and ModuleNotFoundError if it needs the missing pydantic.
    """

    def __init__(self, kind: Any) -> None:
        self._name = kind.__name__ if isinstance(kind, type) else str(kind)
        self._is_optional = NoneType in _classes_in(kind)
        self._dump, self._load, self._is_lossless = _converters(kind)

    def encode(self, value: object) -> bytes | None:
        """Encode `value`. Raises InvalidArgument unless a reader with this type would get an equal one."""
        try:
            data = self.encode_unchecked(value)
            path = None if data is None or self._is_lossless else find_change(value, self._load(data))
        except Exception as error:  # the application's serializers and validators may raise anything
            raise InvalidArgument(f"must be a valid {self._name}: {error}", field="value") from error
        if path is not None:
            text = f"{type(value).__name__}{path} would not arrive unchanged in a value of type {self._name}"
            raise InvalidArgument(text, field="value")
        return data

    def encode_unchecked(self, value: object) -> bytes | None:
        """Encode a value that `decode` has returned, as well as its type allows."""
        return None if value is None and self._is_optional else self._dump(self._require(value))

    def decode(self, data: bytes | None) -> Any:
        """Parse `data`. Raises InvalidValue."""
        if data is None and self._is_optional:
            return None
        try:
            return self._load(self._require(data))
        except Exception as error:  # the application's validators may raise anything
            raise InvalidValue(f"not a valid {self._name}") from error

    def decode_record(self, record: ConsumedRecord) -> ConsumedRecord[Any]:
        """Return `record` with its value parsed. If that fails, reading the result's ``value`` raises InvalidValue."""
        try:
            return tuple.__new__(type(record), (*record[:4], self.decode(record.value), *record[5:]))
        except InvalidValue as error:
            return _InvalidRecord.of(record, error)

    @staticmethod
    def _require[T](value: T | None) -> T:
        if value is None:
            raise ValueError("the record has no value")
        return value


class _InvalidRecord(ConsumedRecord[Any]):
    """A record whose value did not parse. Iteration returns it like any other, so that nothing is skipped unseen."""

    _error: InvalidValue
    _topic_id: int

    @classmethod
    def of(cls, record: ConsumedRecord, error: InvalidValue) -> _InvalidRecord:
        invalid = cls(*record)
        invalid._error, invalid._topic_id = error, record.topic_id
        return invalid

    @property
    def value(self) -> Any:
        raise InvalidValue(self._error.reason) from self._error.__cause__

    @property
    def topic_id(self) -> int:
        return self._topic_id


def codec_for(kind: object) -> Codec | None:
    """Return the codec for the argument ``value`` of a producer or reader, or None if it uses bytes."""
    return None if kind is UNTYPED else Codec(kind)


def encode_value(value: object) -> bytes | None:
    """Return the bytes that the client would send for `value`, for example to store them in an outbox.

    Raises InvalidArgument if the value cannot be converted, or would not arrive unchanged.
    """
    if isinstance(value, _RAW):
        return cast("bytes | None", value)
    if isinstance(value, str):
        return _codec_of(str).encode(value)
    if isinstance(value, (dict, *_COLLECTIONS)):
        _check_items(value)
        try:
            return _any_to_json()(value)
        except ValueError as error:
            raise InvalidArgument(f"must be convertible to JSON: {error}", field="value") from error
    return _encode_by_class(value)


def _encode_by_class(value: object) -> bytes | None:
    kind: type = type(value)
    try:
        codec = _codec_of(kind)
    except InvalidArgument as error:
        text = (
            f"must be bytes, str, a protobuf message or a value that pydantic can convert, not {type(value).__name__}"
        )
        raise InvalidArgument(text, field="value") from error
    return codec.encode(value)


def _check_items(value: object) -> None:
    """Check each item of a collection by its own class, because the collection does not say what the reader expects."""
    if isinstance(value, NewRecord):
        raise InvalidArgument("must be a record's value, not a NewRecord", field="value")
    if isinstance(value, (dict, *_COLLECTIONS)):
        for item in (*value, *value.values()) if isinstance(value, dict) else value:
            _check_items(item)
    elif not (isinstance(value, str | int | bytes | None) or (isinstance(value, float) and isfinite(value))):
        _encode_by_class(value)


def key_bytes(key: Key) -> bytes | None:
    """Encode a key. Raises InvalidArgument."""
    if isinstance(key, _RAW):
        return key
    try:
        return str.encode(key)
    except TypeError, ValueError:
        raise InvalidArgument(f"must be bytes or a valid str, not {type(key).__name__}", field="key") from None


def header_pairs(headers: Headers) -> HeaderPairs:
    """Return headers as pairs of a name and bytes. Raises InvalidArgument."""
    if not headers:
        return ()
    pairs = []
    for pair in headers if type(headers) in (list, tuple) else _header_items(headers):
        match pair:
            case (str(), bytes()):
                pairs.append(pair)
            case (str(name), str(text)):
                pairs.append((name, _header_bytes(text)))
            case _:
                raise _headers_error()
    return cast("HeaderPairs", pairs)


def _header_items(headers: Any) -> list[Any]:
    try:
        return list(headers.items() if isinstance(headers, Mapping) else headers)
    except TypeError:
        raise _headers_error() from None


def _header_bytes(text: str) -> bytes:
    try:
        return text.encode()
    except ValueError:
        raise _headers_error() from None


def _headers_error() -> InvalidArgument:
    return InvalidArgument("must be a mapping or pairs of a name (str) and a value (bytes or str)", field="headers")


@lru_cache(1024)
def _codec_of(kind: Any) -> Codec:
    return Codec(kind)


@lru_cache(1)
def _any_to_json() -> Callable[[Any], bytes]:
    return _json_converters(_adapter(Any)).dump


def _classes_in(kind: Any) -> Iterator[Any]:
    """Yield the classes of a type's values, looking through unions, literals, aliases and annotations."""
    origin = get_origin(kind) or kind
    if origin is Union:
        for member in get_args(kind):
            yield from _classes_in(member)
    elif origin is Literal:
        yield from map(type, get_args(kind))
    elif origin is Annotated:
        yield from _classes_in(get_args(kind)[0])
    elif isinstance(origin, TypeAliasType):
        yield from _classes_in(origin.__value__)
    elif isinstance(origin, NewType):
        yield from _classes_in(origin.__supertype__)
    else:
        yield NoneType if origin is None else origin


def _format_of(kind: Any) -> Any:
    """Return ``str``, ``bytes`` or the protobuf class in which values of a class are stored, or None for JSON."""
    if not isinstance(kind, type):
        return None
    return kind if issubclass(kind, Message) else next((raw for raw in (str, bytes) if issubclass(kind, raw)), None)


def _converters(kind: Any) -> _Converters:
    """Choose the format that `encode_value` uses for the values of `kind`, so that a sender need not know the type."""
    classes = [one for one in _classes_in(kind) if one is not NoneType]
    formats = set(map(_format_of, classes))
    if len(formats) != 1 or Any in classes or object in classes:
        text = f"must be only text, only bytes, one protobuf class or only JSON, but {kind!r} leaves a reader to guess"
        raise InvalidArgument(text, field="value")
    [stored_as] = formats
    if stored_as is None:
        return _json_converters(_adapter(kind))
    if issubclass(stored_as, Message):
        return _Converters(partial(_dump_protobuf, stored_as), stored_as.FromString, is_lossless=True)
    dump: Callable[[Any], bytes] = str.encode if stored_as is str else bytes.__bytes__
    load: Callable[[bytes], Any] = bytes.decode if stored_as is str else bytes
    if kind in (stored_as, stored_as | None):
        return _Converters(dump, load, is_lossless=True)
    validate = _adapter(kind).validate_python
    return _Converters(dump, lambda data: validate(load(data)), is_lossless=False)


def _dump_protobuf(kind: type[Message], value: object) -> bytes:
    if not isinstance(value, kind):
        raise TypeError(f"it is a {type(value).__name__}")
    return value.SerializeToString()


def _adapter(kind: Any) -> TypeAdapter[Any]:
    try:
        from pydantic import PydanticUserError, TypeAdapter
    except ModuleNotFoundError:
        text = f"values of {kind!r} need pydantic: install raftmq-client with its extra 'typed'"
        raise ModuleNotFoundError(text, name="pydantic") from None
    if not (isinstance(kind, type | NewType) or type(kind).__module__ in ("types", "typing")):
        raise InvalidArgument(f"must be a type, not {kind!r}", field="value")
    try:
        return TypeAdapter(kind)
    except PydanticUserError as error:
        raise InvalidArgument(f"values of {kind!r} cannot be converted to JSON", field="value") from error


def _json_converters(adapter: TypeAdapter[Any]) -> _Converters:
    # These options write what `validate_json` reads. Pydantic's warnings would also object to a tuple for a list.
    dump = partial(adapter.dump_json, by_alias=True, round_trip=True, warnings=False)
    return _Converters(dump, adapter.validate_json, is_lossless=False)
