"""Detects the times in which this node did not run, so that neither peers nor clients are blamed for them."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from raftmq.common.ids import Tick

LONG_INTERVALS = 3
"""After a pause of more heartbeat intervals, a node reads what has arrived before it runs its replicas' timers."""
PAUSES_KEPT = 200
"""With the default timeouts, that is one for each heartbeat until a follower's longest timer expires. It also bounds
the extension of a client's timeout on a node that is always late."""


class Pause(NamedTuple):
    end: Tick
    length_ms: int
    unexpected_ms: int
    """The part for which the election timeouts do not allow already."""


class Pauses:
    """The latest pauses of a node. A *pause* is a delay of its heartbeat timer by more than `interval_ms`."""

    def __init__(self, interval_ms: int) -> None:
        self._interval_ms = interval_ms
        self._pauses: deque[Pause] = deque(maxlen=PAUSES_KEPT)
        self._last_timer_at: Tick | None = None

    def ends_long_pause(self, now: Tick) -> bool:
        """Record that the node runs a timer, and return whether it has run none for `LONG_INTERVALS`."""
        before = self._last_timer_at
        self._last_timer_at = now
        return before is not None and now - before > LONG_INTERVALS * self._interval_ms

    def detect(self, delay_ms: int, expected_ms: int, now: Tick) -> Pause | None:
        """Record the delay of the heartbeat timer, and return the pause if it was one."""
        if delay_ms <= self._interval_ms:
            return None
        unexpected_ms = delay_ms - expected_ms
        pause = Pause(now, delay_ms, unexpected_ms if unexpected_ms > self._interval_ms else 0)
        self._pauses.append(pause)
        return pause

    def total_ms(self, since: Tick) -> int:
        return sum(min(pause.length_ms, pause.end - since) for pause in self._pauses if pause.end > since)

    def unshifted_contact_time(self, contact: Tick) -> Tick:
        """Return the time `contact`, less this node's pauses since a peer was last heard while it ran.

        A pause moves contacts forward, and what arrives during it is read only after it. Delays that were expected are
        not subtracted, nor is a pause whose messages took longer than a heartbeat interval to read.
        """
        for pause in reversed(self._pauses):
            if contact > pause.end + self._interval_ms:
                break
            contact = Tick(contact - pause.unexpected_ms)
        return contact
