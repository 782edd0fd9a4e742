"""A client's request and its outcome. Times are microseconds of virtual time."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from typing import Self

from raftmq.testing.clients.outcomes import outcome_of
from raftmq.testing.history.history import NEVER, Outcome


class Answer(Enum):
    """The outcome of an operation as its client knows it."""

    PENDING = "pending"
    OK = "ok"
    FAILED = "failed"
    UNKNOWN = "unknown"

    @classmethod
    def from_error(cls, error: BaseException) -> Answer:
        return cls.FAILED if outcome_of(error) is Outcome.FAIL else cls.UNKNOWN

    @property
    def outcome(self) -> Outcome:
        """The outcome for the checks, to which a pending operation is as unknown as one that timed out."""
        return {Answer.OK: Outcome.OK, Answer.FAILED: Outcome.FAIL}.get(self, Outcome.INFO)


@dataclass(slots=True, eq=False, kw_only=True)
class Request:
    """A client request that changes state."""

    invoked: int
    returned: int = NEVER
    answer: Answer = Answer.PENDING

    @property
    def outcome(self) -> Outcome:
        return self.answer.outcome

    def note_success(self, now: int) -> None:
        self.returned = now
        self.answer = Answer.OK

    def note_failure(self, now: int, error: BaseException) -> None:
        self.returned = now
        self.answer = Answer.from_error(error)

    def as_of_backup(self, backup: Request) -> Self:
        """Return the request as a cluster that is restored from `backup` must reflect it.

        What was acknowledged before the backup began is in it. What was requested after the backup ended is not.
        Anything in between may or may not be.
        """
        if self.invoked > backup.returned:
            return replace(self, answer=Answer.FAILED)
        if self.answer is Answer.OK and self.returned > backup.invoked:
            return replace(self, answer=Answer.UNKNOWN, returned=NEVER)
        return self
