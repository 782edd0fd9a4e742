"""Converts dataclasses to protobuf messages whose fields have the same names, and back.

    @frozen                                        message PartitionAssigned {
    class PartitionAssigned:                         uint64 group = 1;
        group: GroupId                               uint32 partition = 2;
        partition: PartitionId                       repeated ReplicaId replicas = 3;
        replicas: tuple[ReplicaId, ...]            }

A nested message is a dataclass or a named tuple, too, or None if it is not set. `from_message` also reads a top-level
field such as ``lease_ms`` from a Duration or Timestamp named ``lease``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import is_dataclass
from enum import Enum
from functools import cache
from operator import attrgetter
from typing import Any, get_args, get_origin, get_type_hints

_Read = Callable[[Any], Any]


def to_fields(value: Any) -> Any:
    """Convert `value` to keyword arguments for its protobuf message, as in ``Message(**to_fields(value))``."""
    readers = _field_readers(type(value))  # type: ignore[arg-type]  # classes are hashable
    if readers is not None:
        return {name: to_fields(getattr(value, name)) for name in readers}
    return [to_fields(item) for item in value] if isinstance(value, tuple) else value


def from_message[T](cls: type[T], message: Any, **others: Any) -> T:
    """Build an instance of `cls` from the protobuf message with the same field names.

    `others` supplies the fields that the message does not have. Raises ValueError for an unknown enum number.
    """
    readers = _message_readers(cls, message.DESCRIPTOR)  # type: ignore[arg-type]
    return cls(**{name: read(message) for name, read in readers.items() if name not in others}, **others)


@cache
def _message_readers(cls: Any, descriptor: Any) -> dict[str, _Read]:
    """Return the readers of the fields of `cls` for one type of message, which may store a time as a message."""
    readers = _field_readers(cls)
    assert readers is not None, f"{cls} has no fields"
    return readers | {
        name: _time_reader(name.removesuffix("_ms"), is_optional=type(None) in get_args(kind))
        for name, kind in get_type_hints(cls).items()
        if name.endswith("_ms") and name not in descriptor.fields_by_name
    }


def _time_reader(name: str, *, is_optional: bool) -> _Read:
    value = attrgetter(name)
    return lambda message: None if is_optional and not message.HasField(name) else value(message).ToMilliseconds()


@cache
def _field_readers(cls: Any) -> dict[str, _Read] | None:
    """Return a function per field that reads it from a message, or None unless `cls` is a dataclass or named tuple."""
    if not is_dataclass(cls) and not hasattr(cls, "_fields"):
        return None
    return {name: _field_reader(name, kind) for name, kind in get_type_hints(cls).items()}


def _field_reader(name: str, kind: Any) -> _Read:
    value = attrgetter(name)
    if type(None) in get_args(kind):
        read = _field_reader(name, get_args(kind)[0])
        return lambda message: read(message) if message.HasField(name) else None
    convert = _value_converter(kind)
    return value if convert is None else lambda message: convert(value(message))


def _value_converter(kind: Any) -> _Read | None:
    """Return the function that converts a field's value to `kind`, or None if it needs no conversion."""
    if get_origin(kind) is tuple:
        convert = _value_converter(get_args(kind)[0])
        return tuple if convert is None else lambda values: tuple([convert(value) for value in values])
    if isinstance(kind, type) and issubclass(kind, Enum):
        return kind
    readers = _field_readers(kind)
    if readers is None:
        return None
    if len(readers) > 1 and all(isinstance(read, attrgetter) for read in readers.values()):
        values = attrgetter(*readers)  # reads all fields in one call: metadata may have a hundred thousand replicas
        return lambda message: kind(*values(message))
    return lambda message: kind(*[read(message) for read in readers.values()])
