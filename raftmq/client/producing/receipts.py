"""Passes the result of a record to the program, and notes whether the program has taken an error."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Generator, Iterable
from math import inf
from typing import Any, Protocol

from raftmq.client.completion.failures import Failure, standing_error
from raftmq.client.completion.handler_records import HandlerRecords
from raftmq.errors import Outcome, RaftmqError

_log = logging.getLogger("raftmq.producer")

LOG_EVERY_S = 1.0
"""Thousands of records may fail at once, so a producer logs at most one warning in this time."""


class Receiver[Result](Protocol):
    """Gets the result of a record, or of a batch that was enqueued as a whole. The event loop calls it once."""

    def succeed(self, receipt: Result, /) -> None: ...

    def fail(self, error: RaftmqError, failure: Failure, records: int, /) -> None:
        """Pass `error` on. Once the program has taken it, subtract `records` from `failure`."""


class ReceiptFuture[Result](asyncio.Future[Result]):
    """The future for a receipt. Awaiting it, `result` and `exception` take its error."""

    untaken: tuple[RaftmqError, Failure, int] | None = None
    """The arguments of `fail`, until the program takes the error."""

    def succeed(self, receipt: Result, /) -> None:
        try:  # noqa: SIM105  this runs for every record
            self.set_result(receipt)
        except asyncio.InvalidStateError:
            pass  # the program has cancelled it

    def fail(self, error: RaftmqError, failure: Failure, records: int, /) -> None:
        if not self.done():
            self.set_exception(error)
            self.exception()  # the producer reports the error, so asyncio need not log it for each record
            self.untaken = error, failure, records
            self.__class__ = _FailedReceiptFuture


class _FailedReceiptFuture[Result](ReceiptFuture[Result]):
    """What a receipt becomes when its record fails. Successful ones keep asyncio's methods, which are much faster."""

    def result(self) -> Result:
        self._take_error()
        return super().result()

    def exception(self) -> BaseException | None:
        self._take_error()
        return super().exception()

    def __await__(self) -> Generator[Any, None, Result]:
        self._take_error()  # a task that has to wait calls `result` when it wakes up
        return super().__await__()

    def _take_error(self) -> None:
        if self.untaken is not None:
            (_, failure, records), self.untaken = self.untaken, None
            failure.add(-records)


class Unwatched:
    """Receives the result of a record that has no receipt. Its failure stands."""

    def succeed(self, _receipt: object, /) -> None: ...

    def fail(self, _error: RaftmqError, _failure: Failure, _records: int, /) -> None: ...


class ProducerFailures:
    """The failures of one producer. Each is reported to `watchers`."""

    def __init__(self, topic: str, watchers: Iterable[Callable[[Failure], None]]) -> None:
        self._topic = topic
        self._watchers = watchers
        self._by_cause: dict[tuple[type[RaftmqError], Outcome], Failure] = {}
        self._logged_at = -inf

    def add(
        self, error: RaftmqError, failed: Iterable[tuple[Receiver[Any], HandlerRecords | None]], records_each: int = 1
    ) -> None:
        """Fail the records of these receivers with `error`."""
        whole = self._by_cause.get((type(error), error.outcome))
        if whole is None or not whole.stands:
            whole = self._by_cause[type(error), error.outcome] = Failure(self._topic, error)
        whole.last_at = asyncio.get_running_loop().time()
        for receiver, owner in failed:
            failure = whole if owner is None else owner.failure_in(whole, error)
            failure.add(records_each)
            receiver.fail(error, failure, records_each)
        for watcher in self._watchers:
            watcher(whole)
        asyncio.get_running_loop().call_soon(self._log_if_standing, whole)  # after those who wait for a receipt

    def error(self, since: float = -inf) -> RaftmqError | None:
        """Return the error of a failure that stands, if any does and has grown since that event loop time."""
        return standing_error(failure for failure in list(self._by_cause.values()) if failure.last_at >= since)

    def clear(self) -> list[RaftmqError]:
        failures, self._by_cause = self._by_cause, {}
        errors = [failure.error for failure in failures.values() if failure.stands]
        for failure in failures.values():
            failure.is_cleared = True
        return errors

    def _log_if_standing(self, failure: Failure) -> None:
        now = asyncio.get_running_loop().time()
        if failure.stands and now > self._logged_at + LOG_EVERY_S:
            self._logged_at = now
            _log.warning("%d records for %s have failed: %r", failure.count, self._topic, failure.error)
