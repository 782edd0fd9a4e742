"""The ``@frozen`` decorator: cheap immutable dataclasses for objects that a node creates by the thousand.

The type checker sees ``dataclass(frozen=True, slots=True)`` and rejects every assignment to a field. Nothing is
enforced at run time. A really frozen dataclass sets its fields through ``object.__setattr__``, which makes one with
five fields four times as slow to create, and a node creates several for every message that it sends or receives.

The methods are generated when the first of them is called. There are hundreds of such classes and most processes use
only a few. Compiling all their methods eagerly takes a quarter of a node's startup time.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from threading import RLock
from typing import Any, dataclass_transform

_lock = RLock()
_METHODS = ("__init__", "__repr__", "__eq__", "__hash__")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def frozen[T](cls: type[T]) -> type[T]:
    """Make `cls` a slotted dataclass whose instances are compared and hashed by their fields."""
    body = dict(cls.__dict__)
    cls.__doc__ = cls.__doc__ or cls.__name__  # otherwise dataclass inspects methods that do not exist yet
    made = dataclass(slots=True, init=False, repr=False, eq=False)(cls)
    missing = [name for name in _METHODS if name not in body]

    def generate() -> None:
        with _lock:
            if not missing:
                return  # another thread has done it
            # `made` is a copy with slots. The original class is needed only to generate the methods.
            for name in made.__dataclass_fields__:  # type: ignore[attr-defined]
                if name in body:
                    setattr(cls, name, body[name])
            dataclass(unsafe_hash=True)(cls)
            for name in missing:
                setattr(made, name, cls.__dict__[name])
            missing.clear()

    for name in missing:
        setattr(made, name, _lazily_generated_method(name, made, generate))
    return made


def _lazily_generated_method(name: str, made: type, generate: Callable[[], None]) -> Callable[..., Any]:
    def method(self: object, *args: Any, **kwargs: Any) -> Any:
        generate()
        return getattr(made, name)(self, *args, **kwargs)

    return method
