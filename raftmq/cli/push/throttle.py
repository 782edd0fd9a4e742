"""Adapts the rate of a worker's requests to what its receiver accepts."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

INTERVAL_S_MIN = 0.002
INTERVAL_S_MAX = 30.0
FIRST_INTERVAL_S = 0.02
RECOVERY = 0.95


class Throttle:
    """Spaces out the starts of requests while the receiver is overloaded, and otherwise lets them all pass.

    An overload that follows a success doubles the interval, and each success in a row shortens it by more. That keeps
    the rate close to a receiver's limit. While nothing succeeds, single requests probe it at growing pauses.
    """

    def __init__(self, stop: asyncio.Event) -> None:
        self._interval_s = self._pause_s = 0.0
        self._stop = stop
        self._loop = asyncio.get_running_loop()
        self._turn_lock = asyncio.Lock()
        self._last_request_at = self._slowed_at = self._paused_until = -math.inf
        self._successes = 0

    async def wait_for_turn(self, not_before: float = -math.inf) -> float | None:
        """Wait until a request may start, and return that loop time. Return None once `stop` is set."""
        await self._sleep_until(not_before)
        async with self._turn_lock:
            while await self._sleep_until(max(self._paused_until, self._last_request_at + self._gap_s)):
                pass  # another response may have extended the pause
            self._last_request_at = self._loop.time()
            return None if self._stop.is_set() else self._last_request_at

    def note_success(self, started_at: float) -> None:
        self._pause_s = 0.0
        if self._interval_s and started_at > self._slowed_at:
            self._successes += 1
            shorter_s = self._interval_s * RECOVERY**self._successes
            self._interval_s = shorter_s if shorter_s >= INTERVAL_S_MIN else 0.0

    def note_overload(self, started_at: float, wait_s: float) -> None:
        """Slow down, and start no request for `wait_s`. Requests that were in flight together count as one sign."""
        now = self._loop.time()
        if started_at > self._slowed_at:
            longer_s = min(2 * self._gap_s or FIRST_INTERVAL_S, INTERVAL_S_MAX)
            self._interval_s = self._interval_s if self._pause_s else longer_s
            self._pause_s = longer_s
            self._slowed_at = now
            self._successes = 0
        self._paused_until = max(self._paused_until, now + max(wait_s, self._gap_s))

    @property
    def _gap_s(self) -> float:
        return max(self._interval_s, self._pause_s)

    async def _sleep_until(self, at: float) -> bool:
        """Return whether it has slept until the loop time `at`, which it does not once `stop` is set."""
        if at > self._loop.time():
            with suppress(TimeoutError):
                async with asyncio.timeout_at(at):
                    await self._stop.wait()
            return not self._stop.is_set()
        return False
