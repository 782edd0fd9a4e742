"""Compares a value with the result of encoding and parsing it.

``==`` does not fit. It tells a tuple from a list, counts the fields that a model keeps to itself on purpose, and
compares identities for some classes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import datetime
from enum import Enum
from functools import lru_cache
from typing import Any, get_type_hints

SEQUENCES = (list, tuple, deque)
_SCALARS = frozenset((str, int, bool, float, bytes, type(None)))


def find_change(sent: Any, received: Any) -> str | None:
    """Return the path of the first part that differs, such as ".items[2].price", or None if none does."""
    kind: Any = type(sent)
    if kind in _SCALARS:
        is_same = sent == received or (sent != sent and received != received)  # NaN
    elif (names := _sent_fields(kind)) is not None:
        return _change_in_fields(sent, received, names) if type(received) is kind else ""
    elif isinstance(sent, SEQUENCES):
        if isinstance(received, SEQUENCES) and len(sent) == len(received):
            return _change_in_items(enumerate(map(find_change, sent, received, strict=True)), "[{}]".format)
        is_same = False
    elif isinstance(sent, Mapping):
        if isinstance(received, Mapping) and sent.keys() == received.keys():
            return _change_in_items(((key, find_change(sent[key], received[key])) for key in sent), "[{!r}]".format)
        is_same = False
    elif isinstance(sent, datetime) and isinstance(received, datetime) and sent.tzinfo and received.tzinfo:
        is_same = not sent - received  # `==` is False across time zones in the hour that daylight saving time repeats
    elif kind.__eq__ is object.__eq__ and type(received) is kind and not isinstance(sent, Enum):
        return find_change(getattr(sent, "__dict__", None), getattr(received, "__dict__", None))
    else:
        is_same = sent == received
    return None if is_same else ""


def _change_in_fields(sent: object, received: object, names: Iterable[str]) -> str | None:
    for name in names:
        if (path := find_change(getattr(sent, name), getattr(received, name))) is not None:
            return f".{name}{path}"
    return None


def _change_in_items(changes: Iterable[tuple[object, str | None]], show: Callable[[object], str]) -> str | None:
    return next((show(key) + path for key, path in changes if path is not None), None)


@lru_cache(1024)
def _sent_fields(kind: Any) -> tuple[str, ...] | None:
    """Return the fields of a model or dataclass that are neither private nor excluded, or None for another class."""
    if hasattr(kind, "__pydantic_fields__"):
        names = [name for name, info in kind.__pydantic_fields__.items() if not info.exclude]
        if getattr(kind, "model_config", {}).get("extra") == "allow":
            names.append("model_extra")
        return tuple(names)
    if not is_dataclass(kind):
        return None
    hints = {}
    with suppress(NameError):  # pydantic also finds the names of an enclosing function
        hints = get_type_hints(kind, include_extras=True)
    return tuple(
        field.name
        for field in fields(kind)
        if not field.name.startswith("_")
        and not any(map(_excludes, (field.default, *getattr(hints.get(field.name), "__metadata__", ()))))
    )


def _excludes(option: object) -> bool:
    """Return whether a field's default or annotation is pydantic's ``Field(exclude=True)``."""
    return getattr(option, "exclude", None) is True
