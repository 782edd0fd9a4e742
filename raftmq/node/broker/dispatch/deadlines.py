"""Call deadlines, and how long a call waits for a leader within its deadline.

A call is answered slightly early, because a status sent at the deadline itself would not arrive in time.
"""

from __future__ import annotations

import asyncio
from random import Random

from raftmq.common.auth.principals import Caller
from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import NoLeader, NotLeader, RaftmqError

MARGIN_MS = 50
"""Minimum time reserved for the response to reach the caller."""
CALL_MAX_MS = 300_000
"""Maximum duration of a call, regardless of its deadline. It also applies to calls without a deadline."""


def time_budget_ms(remaining_ms: float | None) -> int:
    """Return the time budget of a call in milliseconds: the time until the caller's deadline, minus a safety margin of
    50 ms or 10 %, whichever is larger.

    The margin is at most half of the remaining time. `remaining_ms` is None if the caller set no deadline.
    """
    if remaining_ms is None:
        return CALL_MAX_MS
    remaining_ms = min(remaining_ms, CALL_MAX_MS)
    margin = min(max(MARGIN_MS, remaining_ms / 10), remaining_ms / 2)
    return max(0, int(remaining_ms - margin))


@frozen
class CallContext:
    """The deadline, caller and routing state of a call."""

    deadline: float
    """The time by which to respond, in seconds of event loop time. The margin is already subtracted."""
    caller: Caller
    """The caller's identity. It has no default, so that no call can omit it by accident."""
    forwarded: bool = False
    """Whether another node forwarded the call. A call is forwarded at most once."""
    wait_for_leader: bool = True
    """Whether the call may wait for a leader. A pipelined request must not, or later ones would overtake it."""

    @classmethod
    def for_new_call(
        cls, work_ms: int, caller: Caller, *, forwarded: bool = False, wait_for_leader: bool = True
    ) -> CallContext:
        """Create the context of a new call whose deadline is `work_ms` from now."""
        return cls(asyncio.get_running_loop().time() + work_ms / 1000, caller, forwarded, wait_for_leader)

    @property
    def remaining_ms(self) -> int:
        """The time left until the deadline, at least 0."""
        return max(0, int((self.deadline - asyncio.get_running_loop().time()) * 1000))

    def cap_to_remaining(self, limit_ms: int) -> int:
        """Return `limit_ms` capped at the remaining time, but at least 1."""
        return max(1, min(limit_ms, self.remaining_ms))

    def wait_ms(self, most: int) -> int:
        """Return how long the call may wait for records or messages, up to `most`, and still respond in time."""
        return min(most, max(0, self.remaining_ms - RESERVE_MS))

    def with_time_limit(self, limit_ms: int) -> CallContext:
        """Return this context with its deadline at most `limit_ms` from now."""
        latest = asyncio.get_running_loop().time() + limit_ms / 1000
        return (
            self if latest >= self.deadline else CallContext(latest, self.caller, self.forwarded, self.wait_for_leader)
        )


LEADER_WAIT_MS = 5_000
"""Maximum wait for a leader. An election takes one to three seconds. A node that has lost the quorum does not wait."""
UNKNOWN_NAME_WAIT_MS = 500
"""How long the lookup of an unknown name is retried, because another node may have just created it."""
PAUSE_MS = (20, 100)
"""Range of the pause between retries. It is random, so that calls waiting for one leader do not retry together."""
RESERVE_MS = 10
"""A call is not retried if less than this time would be left after the pause."""


class LeaderRetry:
    """The retry budget of one call, counted from its first failure."""

    def __init__(self, context: CallContext, rng: Random) -> None:
        self._context = context
        self._rng = rng
        self._remaining_ms_at_first_failure: int | None = None

    async def back_off_or_raise(self, error: RaftmqError, limit_ms: int = LEADER_WAIT_MS) -> None:
        """Sleep before retrying a call.

        If too little time is left before its deadline or within `limit_ms`, raise `error` in the form that clients see.
        """
        remaining = self._context.remaining_ms
        pause = self._rng.uniform(*PAUSE_MS)
        if self._remaining_ms_at_first_failure is None:
            self._remaining_ms_at_first_failure = remaining
        spent = self._remaining_ms_at_first_failure - remaining
        if pause > min(limit_ms - spent, remaining - RESERVE_MS):
            if isinstance(error, NotLeader):  # NOT_LEADER is only for callers that disabled forwarding
                raise NoLeader(f"no leader answered in time: {error.message}", metadata=error.metadata)
            raise error
        await asyncio.sleep(pause / 1000)
