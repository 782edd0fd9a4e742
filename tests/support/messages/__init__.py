"""Lets a test identify one of raftmq's messages without quoting it.

Assert an error's type and fields where they tell it from others. Where they do not, name its message, and give the
values that the message must contain:

    with pytest.raises(InvalidArgument, check=field("lease_ms")): ...
    with pytest.raises(StorageRefused, match=message("unsupported-format", found=9)): ...
    assert says(result.stderr, "no-password-given")

``snapshot.toml`` holds the text for each name, and ``make messages`` updates it from the source.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Callable
from pathlib import Path
from string import Formatter

SNAPSHOT = Path(__file__).with_name("snapshot.toml")
PLACES: dict[str, dict[str, str]] = tomllib.loads(SNAPSHOT.read_text())
"""The texts by their place in the source, and then by name."""
_TEXTS = {name: text for texts in PLACES.values() for name, text in texts.items()}


def field(name: str) -> Callable[[BaseException], bool]:
    """Return a ``check`` for ``pytest.raises`` that accepts an error about this field."""
    return lambda error: getattr(error, "field", None) == name


def message(name: str, /, **values: object) -> re.Pattern[str]:
    """Return a pattern for the named message with these values. Its other placeholders match anything."""
    parts = [(literal, key) for literal, key, _, _ in Formatter().parse(_TEXTS[name])]
    assert values.keys() <= {key for _, key in parts}, f"{_TEXTS[name]!r} does not contain all of {values}"
    pattern = "".join(
        re.escape(literal) + (re.escape(str(values[key])) if key in values else ".*?" if key else "")
        for literal, key in parts
    )
    return re.compile(pattern.removeprefix(".*?"), re.DOTALL)


def says(text: str, name: str, /, **values: object) -> bool:
    """Return whether `text` contains the named message with these values."""
    return message(name, **values).search(text) is not None
