"""Trends of work queues (queue groups) over time: dead-letter growth, and how long a queue has had no workers."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from raftmq.common.frozen_dataclass import frozen

SAMPLES = 60
"""Number of samples kept, which covers ten minutes."""

Key = tuple[int, int]
"""The ids of a queue group and of its partition's Raft group."""


@frozen
class QueueSample:
    """A sample of one work queue (queue group) in one partition."""

    parked: int
    is_idle: bool
    """Whether messages are ready but no worker holds any."""
    done: int
    """A count that rises whenever a message is delivered or leaves the queue."""
    recent: Sequence[int] = ()
    """The age, in samples, of each message dead-lettered within the last `SAMPLES`. It is needed only without a
    history."""


@dataclass(slots=True)
class _Past:
    done: int
    idle_since: int | None = None
    parked: deque[int] = field(default_factory=lambda: deque(maxlen=SAMPLES))


class QueueTrends:
    """The recent samples of the work queues (queue groups) in partitions that this node leads.

    A new leader starts from `QueueSample.recent`.
    """

    def __init__(self) -> None:
        self._past: dict[Key, _Past] = {}

    def add(self, tick: int, samples: Mapping[Key, QueueSample]) -> None:
        """Record `samples`, and forget the queues that are not among them."""
        self._past = {key: self._past.get(key) or _Past(sample.done) for key, sample in samples.items()}
        for key, sample in samples.items():
            past = self._past[key]
            if not sample.is_idle or sample.done != past.done:
                past.idle_since = None
            elif past.idle_since is None:
                past.idle_since = tick
            past.done = sample.done
            if not past.parked:
                past.parked.extend(
                    sample.parked - sum(age < ago for age in sample.recent) for ago in range(SAMPLES, 0, -1)
                )
            past.parked.append(sample.parked)

    def knows(self, key: Key) -> bool:
        return key in self._past

    def parked_lately(self, key: Key, now: QueueSample) -> int:
        past = self._past.get(key)
        return len(now.recent) if past is None else max(0, now.parked - min(past.parked))

    def unattended_ms(self, key: Key, now: QueueSample, tick: int) -> int:
        past = self._past.get(key)
        if past is None or past.idle_since is None or not now.is_idle or now.done != past.done:
            return 0
        return tick - past.idle_since
