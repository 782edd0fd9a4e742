"""Helpers that validate and read request fields.

All of them raise InvalidArgument with the name of the offending field.
"""

from __future__ import annotations

from typing import Any

from google.protobuf.duration_pb2 import Duration

from raftmq.common.auth.acl_rules import is_valid_group_name
from raftmq.core.records.batch import PRODUCER_EPOCH_MAX, PRODUCER_ID_MAX, TIMESTAMP_MAX_MS
from raftmq.errors import InvalidArgument
from raftmq.v1 import types_pb2

OFFSET_MAX = 2**63 - 1
TIMESTAMP_SECONDS_MIN = -62_135_596_800
TIMESTAMP_SECONDS_MAX = 253_402_300_799
"""The range that google.protobuf.Timestamp allows."""


def expect_fields_set(request: Any, *fields: str) -> None:
    for field in fields:
        if not request.HasField(field):
            raise InvalidArgument("is required", field=field)


def expect_non_empty(request: Any, **things: str) -> None:
    """Raise InvalidArgument if a required request field is empty. Each keyword is a field name, and its value is the
    noun for the error message, such as "topic".
    """
    for field, noun in things.items():
        if not getattr(request, field):
            raise InvalidArgument(f"no {noun} was specified", field=field)


def expect_at_most(limit: int, value: int, field: str) -> None:
    if value > limit:
        raise InvalidArgument(f"the value must be at most {limit}, but is {value}", field=field)


def read_duration_ms[Default](request: Any, field: str, default: Default, *, low: int, high: int) -> int | Default:
    """Return a duration field in whole milliseconds, clamped to `high`, or `default` if it is unset.

    A value below `low` is rejected.
    """
    if not request.HasField(field):
        return default
    value = getattr(request, field)
    milliseconds = value.seconds * 1000 + value.nanos // 1_000_000
    if milliseconds < low:
        raise InvalidArgument(f"the duration must be at least {low} ms, but is {milliseconds} ms", field=field)
    return min(milliseconds, high)


def timestamp_ms(request: Any, field: str, path: str = "") -> int | None:
    """Return a timestamp field in Unix milliseconds, or None if it is unset.

    The value is rounded up and clamped to between 0 and TIMESTAMP_MAX_MS. If `request` is nested in another message,
    `path` is its path with a trailing dot.
    """
    if not request.HasField(field):
        return None
    value = getattr(request, field)
    if not 0 <= value.nanos < 1_000_000_000 or not TIMESTAMP_SECONDS_MIN <= value.seconds <= TIMESTAMP_SECONDS_MAX:
        raise InvalidArgument("must be a valid timestamp in the years 1 to 9999", field=path + field)
    return min(max(0, value.seconds * 1000 + -(-value.nanos // 1_000_000)), TIMESTAMP_MAX_MS)


def duration_from_ms(value: int) -> Duration:
    duration = Duration()
    duration.FromMilliseconds(value)
    return duration


def check_transaction(transaction: types_pb2.Transaction, field: str = "transaction") -> None:
    """Validate the transaction field of a request."""
    validate_transactional_id(transaction.id, f"{field}.id")
    if not 0 < transaction.producer_id <= PRODUCER_ID_MAX:
        raise InvalidArgument("the producer id that Begin returned is required", field=f"{field}.producer_id")
    if transaction.producer_epoch > PRODUCER_EPOCH_MAX:
        raise InvalidArgument(
            f"the producer epoch must be at most {PRODUCER_EPOCH_MAX}", field=f"{field}.producer_epoch"
        )


def validate_transactional_id(text: str, field: str = "id") -> None:
    """Validate a transactional id."""
    if not text:
        raise InvalidArgument("is required", field=field)
    if not is_valid_group_name(text):
        raise InvalidArgument("must have 1 to 249 visible characters or spaces, and must not contain '*'", field=field)
