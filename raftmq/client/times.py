"""Converts ``timedelta`` and ``datetime`` arguments to the milliseconds that the client works with."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from raftmq.errors import InvalidArgument

type Duration = int | timedelta
"""Milliseconds, or a ``timedelta``."""
type Time = int | datetime
"""Milliseconds since the Unix epoch, or a ``datetime`` with a time zone."""

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


def to_ms[Other](duration: timedelta | Other) -> int | Other:
    """Convert a ``timedelta``, rounding up. Anything else is returned for the caller to validate."""
    return -(-duration // _MILLISECOND) if isinstance(duration, timedelta) else duration


def to_epoch_ms(time: Time, field: str) -> int:
    """Convert a ``datetime``. Raises InvalidArgument if it has no time zone."""
    if not isinstance(time, datetime):
        return time
    if time.utcoffset() is None:
        raise InvalidArgument("the datetime must have a time zone", field=field)
    return (time - EPOCH) // _MILLISECOND
