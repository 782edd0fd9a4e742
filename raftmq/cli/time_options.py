"""Parses and formats times.

Users can write 2026-01-31, 2026-01-31T08:00 (local time unless it ends with Z or +01:00), or a duration relative to
now, such as 90s, 15m, 2h or 7d.
"""

from __future__ import annotations

import contextlib
import re
from bisect import bisect_left
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

import typer

from raftmq.common.durations import parse_duration_ms

_HOUR_AND_NUMBER = re.compile(r"\d{4}-?\d\d-?\d\d.\d\d(?:(?::\d\d)?[.,]\d.*|-\d\d)")
_SINCE_1970 = {10: 1, 13: 10**3, 16: 10**6, 19: 10**9}
"""Maps the number of digits of a Unix timestamp within `_YEARS` to its units per second."""
_TOGETHER = {8: "%Y%m%d", 12: "%Y%m%d%H%M", 14: "%Y%m%d%H%M%S"}
_YEARS = range(2001, 2100)


class FutureTime(NamedTuple):
    """A time in the future: `milliseconds` after the Unix epoch or, if `from_now` is set, after the current time."""

    milliseconds: int
    from_now: bool

    def to_unix_ms(self, now_ms: int) -> int:
        """Return this time in Unix milliseconds. `now_ms` is the cluster's time, as the local clock may be wrong."""
        return now_ms + self.milliseconds if self.from_now else self.milliseconds


def parse_time(text: str, now: datetime, *, ahead: bool) -> datetime:
    """Parse a time; the result has a time zone. Raises ValueError, OverflowError.

    With `ahead`, a span such as 15m is counted forwards from `now`, and otherwise backwards.
    """
    if (span_ms := parse_duration_ms(text)) is not None:
        span = timedelta(milliseconds=int(span_ms))
        return now + span if ahead else now - span
    if text.isdecimal() and len(text) != len("20260131"):
        # Python would misread some Unix timestamps as dates that are centuries in the past.
        raise ValueError(text)
    if _HOUR_AND_NUMBER.fullmatch(text):
        # Python would read 08.30 as a fraction of a second, and 08-05 as a time zone.
        raise ValueError(text)
    parsed = datetime.fromisoformat(text)
    return _local_to_utc(parsed) if parsed.tzinfo is None else parsed.astimezone(UTC)


def _local_to_utc(local: datetime) -> datetime:
    """Convert a local time to UTC. A time that daylight saving time skips maps to the moment of the clock change, and
    a time that it repeats maps to the first occurrence.

    Python would read a time in the skipped hour as another time, an hour off.
    """
    timestamp = local.timestamp()
    if datetime.fromtimestamp(timestamp) - local > timedelta(seconds=1):
        seconds = range(int(local.replace(fold=1).timestamp()), int(timestamp) + 1)
        timestamp = seconds[bisect_left(seconds, local, key=datetime.fromtimestamp)]
    return datetime.fromtimestamp(timestamp, UTC)


def parse_future_time_option(text: str | None, option: str) -> FutureTime | None:
    """Parse an option with a future time, or return None if it is not given. Raises typer.BadParameter."""
    epoch = datetime.fromtimestamp(0, UTC)
    if text is not None and parse_duration_ms(text) is not None:
        with contextlib.suppress(OverflowError):
            return FutureTime((parse_time(text, epoch, ahead=True) - epoch) // timedelta(milliseconds=1), from_now=True)
    moment = parse_time_option(text, option, ahead=True)
    return None if moment is None else FutureTime((moment - epoch) // timedelta(milliseconds=1), from_now=False)


def parse_time_option(
    text: str | None, option: str, *, ahead: bool = False, now: datetime | None = None
) -> datetime | None:
    """Parse an option with a time, or return None if it is not given. Raises typer.BadParameter."""
    if text is None:
        return None
    try:
        return parse_time(text, now or datetime.now(UTC), ahead=ahead)
    except ValueError, OverflowError:
        example = guess_iso_time(text) or "2026-01-31T08:00"
        raise typer.BadParameter(
            f"'{text}' is not a valid time: use {example}, or a duration such as 90s, 15m, 2h or 7d", param_hint=option
        ) from None


def guess_iso_time(digits: str) -> str:
    """Interpret a bare number as a timestamp or date, and return it in ISO 8601 as a suggestion, or "" if it is
    neither.

    Scripts often pass a Unix timestamp, in seconds to nanoseconds, or a date without hyphens.
    """
    try:
        if size := _SINCE_1970.get(len(digits)):
            moment = datetime.fromtimestamp(int(digits) // size, UTC)
            text = moment.strftime("%Y-%m-%dT%H:%M:%SZ")
        else:
            moment = datetime.strptime(digits, _TOGETHER.get(len(digits), ""))
            text = moment.strftime("%Y-%m-%d" if len(digits) == len("20260131") else "%Y-%m-%dT%H:%M:%S")
    except ValueError, OverflowError:
        return ""
    return text if moment.year in _YEARS else ""


def format_timestamp(milliseconds: int) -> str:
    """Format a Unix timestamp in milliseconds as UTC, to the second."""
    return datetime.fromtimestamp(milliseconds / 1000, UTC).isoformat(timespec="seconds")
