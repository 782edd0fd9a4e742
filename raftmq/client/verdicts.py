"""Defines the exceptions with which a handler decides what becomes of its message, and describes its other errors."""

from __future__ import annotations

from raftmq.client.times import Duration, to_ms
from raftmq.errors import InvalidArgument

RETRY_DELAY_MAX_MS = 30 * 86_400_000


class Retry(Exception):
    """Raise this in a handler to get the message again after `delay_ms`, or after the usual back-off.

    The delay is at most 30 days. In a queue, this counts as a failed attempt, like any other exception.
    """

    def __init__(self, reason: str = "", *, delay_ms: Duration | None = None) -> None:
        super().__init__(reason)
        self.delay_ms = to_ms(delay_ms)
        if self.delay_ms is not None and not (
            isinstance(self.delay_ms, int) and 0 <= self.delay_ms <= RETRY_DELAY_MAX_MS
        ):
            raise InvalidArgument(f"must be a duration from 0 to 30 days, not {delay_ms!r}", field="delay_ms")


class DeadLetter(Exception):
    """Raise this in a handler to dead-letter the message at once. `reason` is a short text to filter by."""

    def __init__(self, reason: str) -> None:
        if not isinstance(reason, str) or not reason:
            raise InvalidArgument(f"must be a non-empty str, not {reason!r}", field="reason")
        super().__init__(reason)
        self.reason = reason


class InvalidValue(DeadLetter, ValueError):
    """A record's value does not parse as the type that its reader was given. ``__cause__`` is the parser's error."""


def verdict_in(error: BaseException) -> BaseException:
    """Return the only exception of an exception group, such as that of a task group, or else `error` itself."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def retry_reason(retry: Retry) -> str:
    return str(retry) or "its handler has asked for that"


def describe_error(error: BaseException) -> str:
    """Return the text by which operators tell this error from others: its type and message, and those of its cause or
    of the errors that it groups.
    """
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(dict.fromkeys(map(describe_error, error.exceptions)))
    cause = error.__cause__
    return _type_and_message(error) + ("" if cause is None else f" (caused by {_type_and_message(cause)})")


def _type_and_message(error: BaseException) -> str:
    try:
        return f"{type(error).__name__}: {error}"
    except Exception:  # noqa: BLE001  the message needs its verdict even if the error's `__str__` is broken
        return type(error).__name__
