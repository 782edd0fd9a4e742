"""Counts the failed records whose errors the program has not taken. Such a failure *stands*."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable

from raftmq.errors import RaftmqError


class Failure:
    """Records of one producer that have failed for the same reason.

    The records of one handler are a part of that `whole`. Only counts are kept, so an outage takes no memory.
    """

    __slots__ = ("_whole", "count", "error", "is_cleared", "last_at", "topic")

    def __init__(self, topic: str, error: RaftmqError, whole: Failure | None = None) -> None:
        self.topic = topic
        self.error = error
        self.count = 0
        """The number of records whose error the program has not taken."""
        self.is_cleared = False
        """Whether the program has taken all of them at once, with `Producer.clear_failures`."""
        self.last_at = 0.0
        """The event loop time at which the last record failed."""
        self._whole = whole

    @property
    def stands(self) -> bool:
        return self.count > 0 and not (self._whole or self).is_cleared

    def add(self, records: int) -> None:
        """Count more failed records or, with a negative number, records whose error was taken."""
        self.count += records
        if self._whole is not None:
            self._whole.count += records

    def leave_whole(self) -> None:
        """Stop counting these records for their producer, because the verdict on their message has dealt with them."""
        if self._whole is not None:
            self.is_cleared = self._whole.is_cleared
            self._whole.count -= self.count
            self._whole = None

    def to_error(self) -> RaftmqError:
        error = self.error.copy()
        error.add_note(
            f"{self.count} of the records for topic {self.topic} failed like this. The error is raised until the "
            "program takes it from their receipts, or calls the producer's clear_failures()."
        )
        return error


def standing_error(failures: Iterable[Failure]) -> RaftmqError | None:
    """Return the error of the first failure that stands, if any does."""
    return next((failure.to_error() for failure in failures if failure.stands), None)


def is_interruption(raised: BaseException | None) -> bool:
    """Return whether a block has ended in a way that programs catch as their normal end, ignoring its notes."""
    return isinstance(raised, KeyboardInterrupt | asyncio.CancelledError)


async def close_at_end_of_block(closing: Awaitable[None], raised: BaseException | None) -> None:
    """Await `closing` at the end of a block that has `raised` an exception, or None.

    If closing fails too, its error becomes a note on that exception, unless the exception would look like success.
    """
    try:
        await closing
    except RaftmqError as error:
        if raised is None or isinstance(raised, GeneratorExit) or (isinstance(raised, SystemExit) and not raised.code):
            raise
        raised.add_note(f"Closing failed too: {error!r}")
