"""Decides what an error proves about an operation."""

from __future__ import annotations

from raftmq import errors
from raftmq.testing.history.history import Outcome


def outcome_of(error: BaseException) -> Outcome:
    """Return FAIL if the operation was certainly not applied, and otherwise INFO (unknown).

    An operation that was applied at an unknown offset is also INFO.
    """
    is_certain = isinstance(error, errors.RaftmqError) and error.outcome is errors.Outcome.NOT_APPLIED
    return Outcome.FAIL if is_certain else Outcome.INFO


def reason_of(error: BaseException) -> str:
    return error.reason if isinstance(error, errors.RaftmqError) else type(error).__name__
