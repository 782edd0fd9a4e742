"""The growth of each queue's dead letters over time."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence

from raftmq.common.frozen_dataclass import frozen

SAMPLES = 60
"""Number of samples kept, which covers ten minutes."""

Key = tuple[int, int]
"""The ids of a queue group and of its partition's Raft group."""


@frozen
class QueueSample:
    """A sample of one work queue (queue group) in one partition."""

    parked: int
    recent: Sequence[int] = ()
    """The age, in samples, of each message dead-lettered within the last `SAMPLES`. It is needed only without a
    history."""


class QueueTrends:
    """The recent samples of the work queues (queue groups) in partitions that this node leads.

    A new leader starts from `QueueSample.recent`.
    """

    def __init__(self) -> None:
        self._dead_letter_counts: dict[Key, deque[int]] = {}

    def add(self, samples: Mapping[Key, QueueSample]) -> None:
        """Record `samples`, and forget the queues that are not among them."""
        self._dead_letter_counts = {key: self._dead_letter_counts.get(key) or deque(maxlen=SAMPLES) for key in samples}
        for key, sample in samples.items():
            parked = self._dead_letter_counts[key]
            if not parked:
                parked.extend(sample.parked - sum(age < ago for age in sample.recent) for ago in range(SAMPLES, 0, -1))
            parked.append(sample.parked)

    def is_tracked(self, key: Key) -> bool:
        return key in self._dead_letter_counts

    def recent_dead_letter_count(self, key: Key, now: QueueSample) -> int:
        parked = self._dead_letter_counts.get(key)
        return len(now.recent) if parked is None else max(0, now.parked - min(parked))
