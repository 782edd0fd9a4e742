"""Decides how many messages a queue consumer prefetches.

Prefetching saves a round trip if the application is fast, but keeps messages from idle workers if it is slow. So the
number adapts to the application's processing time per message.
"""

from __future__ import annotations

from math import exp

PREFETCH_MAX = 2_000
"""The default for the maximum number of messages that a worker holds."""
PREFETCH_BYTES_MAX = 8 * 1024 * 1024
"""By default, a worker that holds this many bytes of messages prefetches no more."""
AHEAD_S = 0.5
"""Seconds of work for which messages are prefetched."""
LIMITED_AHEAD_S = 0.05
"""The same if the queue has a rate limit, in seconds of the worker's own share of that rate. A worker that saved up
more while its handler was slow would exceed the limit afterwards."""
IDLE_S = 1.0
"""An application that has not asked for a message for this many seconds counts as busy, and its prefetched messages are
released.
"""
SPLIT_MIN = 256
"""The smallest number of messages to which a poll is limited so that it overlaps with processing. A poll costs as much
CPU time as one or two hundred messages in it, so smaller ones would lose more than they gain."""
GROWTH = 4
"""The factor by which the prefetch target may grow with each message, so that one quick message proves little."""
WEIGHT = 1 / 16
"""Weight of the newest measurement in the mean time for a message."""


class Demand:
    """Estimates how many messages a queue worker should prefetch, based on how fast the application consumes them.

    If the application sets ``prefetch``, that many are fetched regardless of processing time. If it is None, the number
    adapts. All times are in seconds on one clock. Handler threads update the estimates without a lock, because a lost
    update only makes them a little older.
    """

    def __init__(self, prefetch: int | None) -> None:
        self.most = PREFETCH_MAX if prefetch is None else prefetch
        """The maximum number of messages that the worker holds."""
        self.asking = 0
        """The number of application tasks that wait for a message."""
        self._is_adaptive = prefetch is None
        self._prefetch_target = 0 if prefetch is None else prefetch
        self._is_request_expected = True
        """Whether the application is expected to ask for a message soon, although no task is waiting. This is so just
        after it has started or has stopped waiting.
        """
        self._is_idle = False
        self._mean_processing_s = 0.0
        """The mean time from delivering a message until the application asks for the next, or 0 if not measured yet."""
        self._last_activity_at = 0.0
        """When the application last asked for a message or received one."""
        self._last_delivered_at = 0.0
        self._limited_ahead_s: float | None = None
        """The seconds of deliveries that may be prefetched, or None if the queue has no rate limit."""
        self._deliveries_per_s = 0.0
        """The recent rate of deliveries to the application. It is measured only under a rate limit."""

    @property
    def _target(self) -> int:
        """The number of messages to have ready beyond those that the application waits for."""
        if self._limited_ahead_s is None:
            return self._prefetch_target
        return min(self._prefetch_target, int(self._deliveries_per_s * self._limited_ahead_s))

    @property
    def most_to_keep(self) -> int:
        """The number of ready messages to keep once they have waited for IDLE_S."""
        return 2 * self._prefetch_target + 1 if self._is_adaptive else self.most

    def note_response(self, round_trip_s: float, is_rate_limited: bool) -> None:
        self._limited_ahead_s = LIMITED_AHEAD_S + min(round_trip_s, AHEAD_S) if is_rate_limited else None

    def raise_prefetch_limit(self, tasks: int) -> int:
        """Raise the prefetch limit to suit `tasks` concurrent handlers, and return by how many messages it grew."""
        before = self.most
        if self._is_adaptive:
            self.most = max(before, tasks + PREFETCH_MAX)
        return self.most - before

    def count_to_fetch(self, unstarted: int, held_bytes: int = 0) -> int:
        """Return how many more messages to fetch. `unstarted` is the number that are already prefetched or requested.

        A negative result is a surplus.
        """
        if self._is_idle or (self._is_adaptive and held_bytes >= PREFETCH_BYTES_MAX):
            return self.asking - unstarted
        return self.asking + self._is_request_expected + self._target - unstarted

    @property
    def max_messages_per_poll(self) -> int:
        """The maximum number of messages to request at once, which is normally half of the prefetch limit.

        The leader can then lease one half while the application processes the other.
        """
        return max(SPLIT_MIN, self.most // 2)

    def is_due(self, wanted: int, unstarted: int) -> bool:
        """Return whether to fetch more messages now: a task is waiting, or the prefetch buffer is half empty.

        Fetching is otherwise delayed, because a response with one message costs as much as a response with many.
        """
        is_awaited = unstarted < self.asking + self._is_request_expected
        return wanted > 0 and (is_awaited or 2 * wanted >= min(self._target, self.most // 2))

    @property
    def is_prefetching(self) -> bool:
        """Whether the worker prefetches messages before the application asks, which it does only for a fast
        application.
        """
        return self._target > 0 and not self._is_idle

    def note_request(self, now: float) -> None:
        """Record that an application task wants a message, and adapt the prefetch target to its processing speed."""
        if self._is_adaptive and not self._is_request_expected:
            mean_s = self._mean_processing_s
            took_s = max(now - self._last_delivered_at, 1e-6)
            self._mean_processing_s = mean_s = mean_s + (took_s - mean_s) * WEIGHT if mean_s else took_s
            self._prefetch_target = min(PREFETCH_MAX, GROWTH * (self._prefetch_target + 1) - 1, int(AHEAD_S / mean_s))
        self._last_activity_at = now
        self._is_idle = False

    def note_active(self, now: float) -> None:
        self._last_activity_at = now
        self._is_idle = False

    def note_delivered(self, now: float) -> None:
        """Record that the application has received a message."""
        if self._limited_ahead_s is not None:
            self._deliveries_per_s = self._deliveries_per_s * exp(min(0.0, self._last_delivered_at - now)) + 1
        self._last_activity_at = self._last_delivered_at = now
        self._is_request_expected = False

    def leave(self, now: float) -> None:
        """Record that an application task has stopped waiting without getting a message, and may ask again soon."""
        self._last_activity_at = now
        self._is_request_expected = True
        self._is_idle = False

    def idle_at(self, lease_s: float) -> float:
        """Return the time at which the application counts as idle, unless it asks for a message first."""
        return self._last_activity_at + (
            IDLE_S if self._is_adaptive and not self._is_request_expected else max(IDLE_S, lease_s)
        )

    def become_idle(self) -> None:
        """Stop prefetching until the application asks for a message."""
        self._is_idle = True
        self._is_request_expected = False
        if self._is_adaptive:
            self._prefetch_target = 0
