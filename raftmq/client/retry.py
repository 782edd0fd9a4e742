"""Decides which errors are retried, and how long to wait before each retry. Tenacity does the waiting."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random, SystemRandom
from typing import TYPE_CHECKING

from raftmq.client.callbacks import call
from raftmq.errors import (
    DeadlineExceeded,
    Outcome,
    QueuePaused,
    QuotaExceeded,
    RaftmqError,
    TlsFailed,
    Unavailable,
    WrongPort,
    with_outcome,
)

if TYPE_CHECKING:
    from tenacity import AsyncRetrying, RetryCallState

RetryCheck = Callable[[RaftmqError], bool]
OnWait = Callable[[RaftmqError, int], object]


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """Configures exponential back-off with full jitter. The n-th wait is random, from 0 to min(initial * 2**n, max).

    `on_wait` is called before each wait, with the error and the milliseconds since the first attempt. It may be an
    ``async def``, and must not block.
    """

    initial_ms: int = 20
    max_ms: int = 500
    rng: Random = field(default_factory=SystemRandom, repr=False, compare=False)
    """The default has no state, so processes that fork with an unused client do not share their request ids."""
    on_wait: OnWait | None = field(default=None, repr=False, compare=False)

    def retrying(self, judge: RetryCheck, *, timeout_ms: int, began: float | None = None) -> AsyncRetrying:
        """Return a loop that retries while the predicate `judge` finds the error retriable, for up to `timeout_ms`.

        If the next attempt would start after `timeout_ms`, the last error is raised immediately. `began` is the time of
        the first attempt, if that was made earlier.
        """
        from tenacity import AsyncRetrying, retry_if_exception  # most commands end without a second attempt

        loop = asyncio.get_running_loop()
        now = loop.time()
        deadline = now + timeout_ms / 1000
        first = now if began is None else began

        def wait_s(state: RetryCallState) -> float:
            """Return the back-off in seconds, which is never shorter than the server requested."""
            ceiling_ms = min(self.initial_ms * 2.0 ** min(state.attempt_number - 1, 30), self.max_ms)
            return max(_last_attempt_error(state).retry_after_ms, self.rng.uniform(0, ceiling_ms)) / 1000

        async def notify(state: RetryCallState) -> None:
            if self.on_wait is not None:
                await call(self.on_wait, _last_attempt_error(state), int((loop.time() - first) * 1000))

        return AsyncRetrying(
            retry=retry_if_exception(lambda error: isinstance(error, RaftmqError) and judge(error)),
            wait=wait_s,
            stop=lambda state: loop.time() + state.upcoming_sleep >= deadline,
            before_sleep=notify,
            reraise=True,
        )

    async def call[Result](
        self, attempt: Callable[[], Awaitable[Result]], judge: RetryCheck, *, timeout_ms: int
    ) -> Result:
        """Run `attempt` with retries and back-off, and return its first successful result. See `retrying`.

        Almost every first attempt succeeds, and setting up the retry loop costs as much as handling a small response.
        So the first attempt runs outside the loop. If it fails, its error is replayed as the loop's first attempt.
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


def _last_attempt_error(state: RetryCallState) -> RaftmqError:
    error = None if state.outcome is None else state.outcome.exception()
    assert isinstance(error, RaftmqError), "nothing else is tried again"
    return error


@dataclass(slots=True)
class OutcomeTracker:
    """Tracks whether any failed attempt of a request may nevertheless have been applied."""

    is_there: bool = False

    def note(self, error: RaftmqError) -> None:
        """Record a failed attempt."""
        self.is_there = self.is_there or error.outcome is not Outcome.NOT_APPLIED

    def of(self, error: RaftmqError) -> RaftmqError:
        """Return `error`, updated to say whether any attempt so far may have been applied."""
        doubtful = self.is_there and error.outcome is Outcome.NOT_APPLIED
        return with_outcome(error, Outcome.UNKNOWN) if doubtful else error


async def retry_while_throttled[Result](attempt: Callable[[], Awaitable[Result]]) -> Result:
    """Run `attempt`, and keep retrying it without a time limit while it fails with QuotaExceeded."""
    while True:
        try:
            return await attempt()
        except QuotaExceeded as error:
            await asyncio.sleep(error.retry_after_ms / 1000)


def may_retry_read(error: RaftmqError) -> bool:
    """Return whether a read is retried. It changes nothing, so an unknown outcome does not matter."""
    return error.retriable


def may_retry_receive(error: RaftmqError) -> bool:
    """Return whether to retry a Receive request after `error`. QueuePaused is not retried, as the caller handles it."""
    return may_retry_read(error) and not isinstance(error, QueuePaused)


def may_retry_write(error: RaftmqError) -> bool:
    """Return whether a non-idempotent write is retried, which requires that it certainly was not applied."""
    return error.retriable and error.outcome is Outcome.NOT_APPLIED


_VAGUE_ERRORS = (Unavailable, DeadlineExceeded, WrongPort, TlsFailed)
"""The errors that a client gets without a node's answer, beginning with the one that says least."""


def most_informative_error(*errors: RaftmqError) -> RaftmqError:
    """Return the error that best explains why no node served a request. Among equals, it is the latest.

    A node's answer says more than a failed handshake, and that says more than another node's silence.
    """

    def rank(error: RaftmqError) -> int:
        return _VAGUE_ERRORS.index(type(error)) if type(error) in _VAGUE_ERRORS else len(_VAGUE_ERRORS)

    return max(reversed(errors), key=rank)


def leader_epoch(error: RaftmqError) -> int:
    """Return the epoch of the leader that sent the error, or 0 if the error has none."""
    text = error.metadata.get("leader_epoch", "")
    return int(text) if text.isdecimal() else 0


def timeout_error(last: RaftmqError, timeout_ms: int) -> DeadlineExceeded:
    """Build the timeout error for a request whose retries have used up `timeout_ms`. `last` is the last retriable
    error.
    """
    return DeadlineExceeded(
        f"not acknowledged within {timeout_ms} ms; last error: {last.reason}: {last.message}",
        retry_after_ms=last.retry_after_ms,
        metadata={**last.metadata, "last_reason": last.reason},
    )
