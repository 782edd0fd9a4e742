"""How long a call may take: its deadline, and how long it waits for a leader within that.

A call is answered a little early, since a status that is sent at the deadline itself does not arrive."""

from __future__ import annotations

import asyncio
from random import Random

from raftmq.common.auth.callers import Caller
from raftmq.common.frozen import frozen
from raftmq.errors import NoLeader, NotLeader, RaftmqError

MARGIN_MS = 50
"""Least time kept for the answer's way back."""
CALL_MAX_MS = 300_000
"""Longest that any call may take, whatever its deadline says; also what a call without a deadline gets."""


def answer_within_ms(remaining_ms: float | None) -> int:
    """How long a call may work, given what its caller will still wait: less 50 ms or 10 %, whichever is more.

    Of a time so short that the margin would eat most of it, half is used. None: the caller named no deadline.
    """
    if remaining_ms is None:
        return CALL_MAX_MS
    remaining_ms = min(remaining_ms, CALL_MAX_MS)
    margin = min(max(MARGIN_MS, remaining_ms / 10), remaining_ms / 2)
    return max(0, int(remaining_ms - margin))


@frozen
class CallContext:
    """What a handler knows of its call besides the request."""

    deadline: float
    """By the event loop's clock, in seconds: answer by then. The margin is already taken off."""
    caller: Caller
    """Who is asking. Without a default: a call that forgot its caller would be anybody's."""
    forwarded: bool = False
    """The call came from another node, which is the one hop it may take."""
    wait_for_leader: bool = True
    """It may wait for a leader. One that others stand behind must not: they would overtake it."""

    @classmethod
    def starting(
        cls, work_ms: int, caller: Caller, *, forwarded: bool = False, wait_for_leader: bool = True
    ) -> CallContext:
        """A call that begins now and may work for `work_ms`."""
        return cls(asyncio.get_running_loop().time() + work_ms / 1000, caller, forwarded, wait_for_leader)

    @property
    def remaining_ms(self) -> int:
        """What is left, at least 0."""
        return max(0, int((self.deadline - asyncio.get_running_loop().time()) * 1000))

    def within(self, limit_ms: int) -> int:
        """`limit_ms`, or what is left if that is less; at least 1."""
        return max(1, min(limit_ms, self.remaining_ms))

    def wait_ms(self, most: int) -> int:
        """How long it may wait for records or messages, `most` at most, and still have time to answer."""
        return min(most, max(0, self.remaining_ms - RESERVE_MS))

    def narrowed(self, limit_ms: int) -> CallContext:
        """The same call, which may now take at most `limit_ms` more."""
        latest = asyncio.get_running_loop().time() + limit_ms / 1000
        return (
            self if latest >= self.deadline else CallContext(latest, self.caller, self.forwarded, self.wait_for_leader)
        )


LEADER_WAIT_MS = 5_000
"""How long a call waits for a leader at most: an election takes one to three seconds, a lost quorum for ever."""
UNKNOWN_NAME_WAIT_MS = 500
"""How long a name that is not known here may still turn out to have been created at another node just now."""
PAUSE_MS = (20, 100)
"""Between two looks; drawn at random, so that calls that wait for one leader do not all come at once."""
RESERVE_MS = 10
"""An attempt that would have less time than this is not worth a pause."""


class LeaderRetry:
    """How long one call goes on trying, counted from its first failure."""

    def __init__(self, context: CallContext, rng: Random) -> None:
        self._context = context
        self._rng = rng
        self._first: int | None = None

    async def wait_after(self, error: RaftmqError, limit_ms: int = LEADER_WAIT_MS) -> None:
        """Pause, or raise what `error` means to the caller where its time, or `limit_ms` of it, is used up."""
        remaining = self._context.remaining_ms
        pause = self._rng.uniform(*PAUSE_MS)
        if self._first is None:
            self._first = remaining
        spent = self._first - remaining
        if pause > min(limit_ms - spent, remaining - RESERVE_MS):
            if isinstance(error, NotLeader):  # which is for those who asked not to be forwarded
                raise NoLeader(f"no leader answered in time: {error.message}", metadata=error.metadata)
            raise error
        await asyncio.sleep(pause / 1000)
