"""Defines the options that take a duration, such as 500ms, 90s, 15m, 2h or 7d."""

from __future__ import annotations

import math
import re
from decimal import Decimal
from typing import Any, Self

import typer

_MILLISECONDS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_DURATION = re.compile(r"([0-9]{1,19}(?:\.[0-9]*)?|\.[0-9]+) ?(ms|s|m|h|d)?")


class DurationMetavar(str):
    """The ``DURATION`` placeholder in help texts. It carries the option's unit, so that the default can be
    formatted.
    """

    unit: str

    def __new__(cls, unit: str) -> Self:
        metavar = super().__new__(cls, "DURATION")
        metavar.unit = unit
        return metavar


def format_duration(amount: float, unit: str) -> str:
    """Format `amount` of `unit` in the largest unit that represents it exactly."""
    total = round(amount * _MILLISECONDS[unit])
    return next(f"{total // size}{name}" for name, size in _MILLISECONDS.items() if total % size == 0) if total else "0"


def duration_option(
    flag: str, help: str, *, unit: str = "ms", low: float = 0, high: float = math.inf, whole: bool = True
) -> Any:
    """Return an option whose parameter receives the duration in `unit`, as an integer if `whole` is set.

    A value needs its unit, because ``--wait 5`` could mean seconds or milliseconds. The exceptions
    are 0, and options in seconds.
    """

    def parse(text: str | float) -> float:
        if not isinstance(text, str):
            return text  # the parameter's default
        match = _DURATION.fullmatch(text)
        if match is None or not (match[2] or unit == "s" or Decimal(match[1]) == 0):
            raise typer.BadParameter(f"'{text}' is not a duration with a unit, such as 500ms, 90s, 15m, 2h or 7d")
        amount = Decimal(match[1]) * _MILLISECONDS[match[2] or unit] / _MILLISECONDS[unit]
        if float(amount) < low:
            raise typer.BadParameter(f"must be at least {format_duration(low, unit)}")
        if float(amount) > high:
            raise typer.BadParameter(f"must be at most {format_duration(high, unit)}")
        if whole and amount != int(amount):
            raise typer.BadParameter(f"must be a multiple of 1{unit}")
        return int(amount) if whole else float(amount)

    return typer.Option(flag, parser=parse, metavar=DurationMetavar(unit), help=help)
