"""When to try again, and how long to wait before. Tenacity does the waiting; this module decides."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, TypeVar

from raftmq.client._net.functions import call
from raftmq.errors import DeadlineExceeded, Outcome, QuotaExceeded, RaftmqError

if TYPE_CHECKING:
    from tenacity import AsyncRetrying, RetryCallState

Result = TypeVar("Result")
RetryCheck = Callable[[RaftmqError], bool]
OnWait = Callable[[RaftmqError, int], object]


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """Exponential back-off with full jitter: the n-th wait is drawn from 0 to min(initial * 2**n, max).

    on_wait: called before each wait, with the error and the milliseconds since the first attempt. It must not block,
    and may be an ``async def``.
    """

    initial_ms: int = 20
    max_ms: int = 500
    rng: Random = field(default_factory=Random, repr=False, compare=False)
    on_wait: OnWait | None = field(default=None, repr=False, compare=False)

    def retrying(self, judge: RetryCheck, *, timeout_ms: int, began: float | None = None) -> AsyncRetrying:
        """Retries until an attempt succeeds, `judge` refuses an error, or the next attempt would begin later than
        `timeout_ms`; then the last error is raised at once. `began`: when the first attempt was made, if before."""
        from tenacity import AsyncRetrying, retry_if_exception  # most commands end without a second attempt

        loop = asyncio.get_running_loop()
        now = loop.time()
        deadline, first = now + timeout_ms / 1000, now if began is None else began

        def wait_s(state: RetryCallState) -> float:
            """The back-off, but never shorter than the server requested."""
            ceiling_ms = min(self.initial_ms * 2.0 ** min(state.attempt_number - 1, 30), self.max_ms)
            return max(_failure(state).retry_after_ms, self.rng.uniform(0, ceiling_ms)) / 1000

        async def tell(state: RetryCallState) -> None:
            if self.on_wait is not None:
                await call(self.on_wait, _failure(state), int((loop.time() - first) * 1000))

        return AsyncRetrying(
            retry=retry_if_exception(lambda error: isinstance(error, RaftmqError) and judge(error)),
            wait=wait_s,
            stop=lambda state: loop.time() + state.upcoming_sleep >= deadline,
            before_sleep=tell,
            reraise=True,
        )

    async def call(self, attempt: Callable[[], Awaitable[Result]], judge: RetryCheck, *, timeout_ms: int) -> Result:
        """Result of the first attempt that succeeds; see `retrying`.

        Almost every first attempt succeeds, and preparing retries costs as much as a small answer. So the first attempt
        is made without this preparation; if it fails, its error counts as that of the first attempt in `retrying`.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        try:
            return await attempt()
        except RaftmqError as error:
            if not judge(error):
                raise
            failures = [error]

        async def again() -> Result:
            if failures:
                raise failures.pop()
            return await attempt()

        left_ms = timeout_ms - int((loop.time() - began) * 1000)
        return await self.retrying(judge, timeout_ms=left_ms, began=began)(again)


def _failure(state: RetryCallState) -> RaftmqError:
    error = None if state.outcome is None else state.outcome.exception()
    assert isinstance(error, RaftmqError), "nothing else is tried again"
    return error


@dataclass(slots=True)
class OutcomeTracker:
    """Tracks whether any failed attempt of a call may have been applied all the same."""

    is_there: bool = False

    def note(self, error: RaftmqError) -> None:
        """An attempt failed."""
        self.is_there = self.is_there or error.outcome is not Outcome.NOT_APPLIED

    def of(self, error: RaftmqError) -> RaftmqError:
        """`error` as that of the whole call: a refusal of the last attempt says nothing about those before."""
        doubtful = self.is_there and error.outcome is Outcome.NOT_APPLIED
        return with_outcome(error, Outcome.UNKNOWN) if doubtful else error


async def past_quotas(attempt: Callable[[], Awaitable[Result]]) -> Result:
    """The result of `attempt`, for readers: a quota is no failure, and makes them wait for as long as necessary."""
    while True:
        try:
            return await attempt()
        except QuotaExceeded as refusal:
            await asyncio.sleep(refusal.retry_after_ms / 1000)


def may_retry_read(error: RaftmqError) -> bool:
    """Reads change nothing, so that an unknown outcome does not matter."""
    return error.retriable


def may_retry_write(error: RaftmqError) -> bool:
    """A write that is not idempotent may be repeated only if it surely did not happen."""
    return error.retriable and error.outcome is Outcome.NOT_APPLIED


def leader_epoch(error: RaftmqError) -> int:
    """Epoch of the leader that sent the error; 0 if the error has none."""
    text = error.metadata.get("leader_epoch", "")
    return int(text) if text.isdecimal() else 0


def too_late(last: RaftmqError, timeout_ms: int) -> DeadlineExceeded:
    """The error after `timeout_ms` of attempts. `last`: the last retriable error."""
    return DeadlineExceeded(
        f"not acknowledged within {timeout_ms} ms; last: {last.reason}: {last.message}",
        retry_after_ms=last.retry_after_ms,
        metadata={**last.metadata, "last_reason": last.reason},
    )


def with_outcome(error: RaftmqError, outcome: Outcome) -> RaftmqError:
    """A copy of the error, with the outcome of all attempts."""
    copy = error.copy()
    copy.outcome = outcome
    return copy
