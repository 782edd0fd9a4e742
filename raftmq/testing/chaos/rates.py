"""The ``rate`` of producers in an experiment file: a number, or a multiple of what the nodes can carry."""

from __future__ import annotations

import re
from typing import Annotated

from pydantic import PlainValidator, WithJsonSchema

RATE_MAX = 100_000
MULTIPLE_MIN = 0.01
MULTIPLE_MAX = 100
_MULTIPLE = r"^(?:([0-9]+(?:\.[0-9]+)?)x )?max$"


def parse_capacity_multiple(rate: str) -> float:
    """Return the multiple in a rate such as ``0.5x max``, or 0 if the text is not such a rate."""
    match = re.fullmatch(_MULTIPLE, rate)
    return float(match[1] or 1) if match else 0.0


def _validate_rate(rate: object) -> int | str:
    if isinstance(rate, str) and MULTIPLE_MIN <= parse_capacity_multiple(rate) <= MULTIPLE_MAX:
        return rate
    if type(rate) is int and 1 <= rate <= RATE_MAX:
        return rate
    raise ValueError(
        f"{rate!r} is not a rate; write 1 to {RATE_MAX} records per second, 'max', or a multiple from "
        f"'{MULTIPLE_MIN}x max' to '{MULTIPLE_MAX}x max'"
    )


_SCHEMA = {"anyOf": [{"type": "integer", "minimum": 1, "maximum": RATE_MAX}, {"type": "string", "pattern": _MULTIPLE}]}
Rate = Annotated[int | str, PlainValidator(_validate_rate), WithJsonSchema(_SCHEMA)]
