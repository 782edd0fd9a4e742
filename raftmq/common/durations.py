"""Parses and formats durations, which users write as 500ms, 90s, 15m, 2h or 7d."""

from __future__ import annotations

import re
from decimal import Decimal

UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
PATTERN = re.compile(rf"([0-9]+(?:\.[0-9]*)?|\.[0-9]+) ?({'|'.join(UNITS_MS)})?")
_ROUGH_UNITS_MS = {"days": UNITS_MS["d"], "h": UNITS_MS["h"], "min": UNITS_MS["m"]}


def parse_duration_ms(text: str, default_unit: str | None = None) -> Decimal | None:
    """Return the milliseconds in `text`, or None if it is no duration. A bare number needs `default_unit`."""
    match = PATTERN.fullmatch(text)
    unit = match and (match[2] or default_unit)
    return Decimal(match[1]) * UNITS_MS[unit] if match and unit else None


def format_duration(milliseconds: float) -> str:
    """Format a duration as users write it, in the largest unit that represents it exactly."""
    if not (total := round(milliseconds)):
        return "0"
    return next(f"{total // size}{unit}" for unit, size in reversed(UNITS_MS.items()) if total % size == 0)


def describe_duration(milliseconds: int) -> str:
    """Round a duration down for use in a sentence, as in "4 s", "3 min", "2 h" or "5 days"."""
    for unit, size in _ROUGH_UNITS_MS.items():
        if milliseconds >= 2 * size:
            return f"{milliseconds // size} {unit}"
    return f"{milliseconds // 1000} s"
