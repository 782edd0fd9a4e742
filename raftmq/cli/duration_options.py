"""Defines the options that take a duration, such as 500ms, 90s, 15m, 2h or 7d."""

from __future__ import annotations

import math
from typing import Any, Self

import typer

from raftmq.common.durations import UNITS_MS, format_duration, parse_duration_ms


class DurationMetavar(str):
    """The ``DURATION`` placeholder in help texts. It carries the option's unit, so that the default can be
    formatted.
    """

    unit: str

    def __new__(cls, unit: str) -> Self:
        metavar = super().__new__(cls, "DURATION")
        metavar.unit = unit
        return metavar

    def show(self, amount: float) -> str:
        return format_duration(amount * UNITS_MS[self.unit])


def duration_option(
    flag: str, help: str, *, unit: str = "ms", low: float = 0, high: float = math.inf, whole: bool = True
) -> Any:
    """Return an option whose parameter receives the duration in `unit`, as an integer if `whole` is set.

    A value needs its unit, because ``--wait 5`` could mean seconds or milliseconds. The exceptions
    are 0, and options in seconds.
    """
    metavar = DurationMetavar(unit)

    def parse(text: str | float) -> float:
        if not isinstance(text, str):
            return text  # the parameter's default
        milliseconds = parse_duration_ms(text, unit)
        if milliseconds is None or (milliseconds and unit != "s" and parse_duration_ms(text) is None):
            raise typer.BadParameter(f"'{text}' is not a duration with a unit, such as 500ms, 90s, 15m, 2h or 7d")
        amount = milliseconds / UNITS_MS[unit]
        if float(amount) < low:
            raise typer.BadParameter(f"must be at least {metavar.show(low)}")
        if float(amount) > high:
            raise typer.BadParameter(f"must be at most {metavar.show(high)}")
        if whole and amount != int(amount):
            raise typer.BadParameter(f"must be a multiple of 1{unit}")
        return int(amount) if whole else float(amount)

    return typer.Option(flag, parser=parse, metavar=metavar, help=help)
