"""Records how long work waits for the scheduler, and whose work it is. The module is pure: callers pass the time."""

from __future__ import annotations

from collections import Counter, deque
from enum import IntEnum
from operator import attrgetter
from typing import NamedTuple

from raftmq.common.histogram import Histogram

KEPT_S = 10
SATURATED_WAIT_S = 0.2
SATURATED_SECONDS = 3
"""A node is saturated if work has waited for `SATURATED_WAIT_S` in this many of the last `KEPT_S` seconds."""


class WorkClass(IntEnum):
    """The classes of scheduled work. Consensus and health checks have none, because they never wait."""

    RELEASING = 0
    """Work that frees resources or keeps a client alive: acknowledgements, heartbeats, and an operator's calls."""
    NEW = 1


class Client(NamedTuple):
    """Whose work or memory something is. The node's own background work has the empty `user`."""

    user: str
    """The quota principal: a user name, or else a client id, or else "@" and a host."""
    connection: str
    """The protocol and the address, for an operator."""


class _LoadBucket:
    __slots__ = ("longest_wait_s", "number", "used_s", "waits_s")

    def __init__(self, number: int) -> None:
        self.number = number
        self.longest_wait_s = 0.0
        self.used_s: dict[Client, float] = {}
        self.waits_s: dict[str, float] = {}
        """The longest wait of each user."""


_longest_wait = attrgetter("longest_wait_s")


class LoadHistory:
    """The steps that had to wait during the last `KEPT_S` seconds. On a saturated node, that is nearly all steps."""

    def __init__(self) -> None:
        self.waits = {work_class: Histogram() for work_class in WorkClass}
        """The waits since the process started, in seconds. Steps that ran at once are not counted."""
        self._seconds: deque[_LoadBucket] = deque(maxlen=KEPT_S)
        self._cached_longest_wait = _LoadBucket(0)
        """The longest wait of the `KEPT_S` seconds up to this one. Every heartbeat needs it."""

    def add(self, now_s: float, client: Client, work_class: WorkClass, waited_s: float, cost_s: float) -> None:
        self.waits[work_class].add(waited_s)
        if not self._seconds or self._seconds[-1].number != int(now_s):
            self._seconds.append(_LoadBucket(int(now_s)))
        second = self._seconds[-1]
        if waited_s > second.waits_s.get(client.user, 0.0):
            second.waits_s[client.user] = waited_s
            second.longest_wait_s = max(second.longest_wait_s, waited_s)
            self._cached_longest_wait.longest_wait_s = max(self._cached_longest_wait.longest_wait_s, waited_s)
        second.used_s[client] = second.used_s.get(client, 0.0) + cost_s

    def _recent_buckets(self, now_s: float) -> list[_LoadBucket]:
        return [second for second in self._seconds if second.number > int(now_s) - KEPT_S]

    def longest_wait_s(self, now_s: float) -> float:
        longest = self._cached_longest_wait
        if longest.number != int(now_s):
            longest.number = int(now_s)
            longest.longest_wait_s = max(map(_longest_wait, self._recent_buckets(now_s)), default=0.0)
        return longest.longest_wait_s

    def longest_wait_of(self, user: str, now_s: float, within_s: float) -> float:
        """Return the longest wait of a user that has ended recently, and within about `within_s` seconds."""
        seconds = (second for second in self._recent_buckets(now_s) if second.number >= int(now_s - within_s))
        return max((second.waits_s.get(user, 0.0) for second in seconds), default=0.0)

    def is_saturated(self, now_s: float) -> bool:
        if self.longest_wait_s(now_s) < SATURATED_WAIT_S:
            return False
        return (
            sum(second.longest_wait_s >= SATURATED_WAIT_S for second in self._recent_buckets(now_s))
            >= SATURATED_SECONDS
        )

    def cpu_s_by_client(self, now_s: float) -> dict[Client, float]:
        """Return the CPU time that each client's steps have taken."""
        total: Counter[Client] = Counter()
        for second in self._recent_buckets(now_s):
            total.update(second.used_s)
        return dict(total)
