"""Decides how many messages a queue consumer prefetches.

Prefetching saves a round trip if the application is fast, but keeps messages from idle workers if it is slow. So the
number adapts to the application's processing time per message.
"""

from __future__ import annotations

PREFETCH_MAX = 128
"""The default for the maximum number of messages that a worker holds."""
AHEAD_S = 0.5
"""Seconds of work for which messages are prefetched."""
IDLE_S = 1.0
"""An application that has not asked for a message for this many seconds counts as busy, and its prefetched messages are
released.
"""
SPLIT_MIN = 256
"""The smallest number of messages to which a poll is limited so that it overlaps with processing. A poll costs as much
CPU time as one or two hundred messages in it, so smaller ones would lose more than they gain."""
WEIGHT = 1 / 16
"""Weight of the newest measurement in the mean time for a message."""


class Demand:
    """Estimates how many messages a queue worker should prefetch, based on how fast the application consumes them.

    If the application sets ``prefetch``, that many are fetched regardless of processing time. If it is None, the number
    adapts. All times are in seconds on one clock.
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

    def raise_prefetch_limit(self, tasks: int) -> int:
        """Raise the prefetch limit to suit `tasks` concurrent handlers, and return by how many messages it grew."""
        before = self.most
        if self._is_adaptive:
            self.most = max(before, tasks + PREFETCH_MAX)
        return self.most - before

    def count_to_fetch(self, unstarted: int) -> int:
        """Return how many more messages to fetch. `unstarted` is the number that are already prefetched or requested.

        A negative result is a surplus.
        """
        if self._is_idle:
            return self.asking - unstarted
        return self.asking + self._is_request_expected + self._prefetch_target - unstarted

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
        return wanted > 0 and (is_awaited or 2 * wanted >= min(self._prefetch_target, self.most // 2))

    @property
    def is_prefetching(self) -> bool:
        """Whether the worker prefetches messages before the application asks, which it does only for a fast
        application.
        """
        return self._prefetch_target > 0 and not self._is_idle

    def note_request(self, now: float, tasks: int = 1) -> None:
        """Record that `tasks` application tasks each want a message, and adapt the prefetch limit to their processing
        speed.
        """
        if self._is_adaptive and not self._is_request_expected:
            took_s = now - self._last_delivered_at
            self._mean_processing_s += (took_s - self._mean_processing_s) * (
                1 - (1 - WEIGHT) ** tasks if self._mean_processing_s else 1
            )
            doubled = (self._prefetch_target + 1) * 2 ** min(tasks, PREFETCH_MAX.bit_length()) - 1
            self._prefetch_target = min(PREFETCH_MAX, doubled, int(AHEAD_S / max(self._mean_processing_s, 1e-6)))
        self._last_activity_at = now
        self._is_idle = False

    def note_delivered(self, now: float) -> None:
        """Record that the application has received a message."""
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
