"""Checks on an error's fields, for ``pytest.raises``."""

from collections.abc import Callable


def field(name: str) -> Callable[[BaseException], bool]:
    """Return a ``check`` for ``pytest.raises`` that accepts an error about this field."""
    return lambda error: getattr(error, "field", None) == name
