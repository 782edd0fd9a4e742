"""The last hour of the backlog and message rates of each work queue (queue group), for the partitions that this node
leads.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_right
from collections.abc import Mapping
from typing import NamedTuple

from raftmq.node.monitoring.metric_history import INTERVAL_MS, SAMPLES, build_history_proto
from raftmq.v1 import monitoring_pb2


class QueueLevels(NamedTuple):
    """One sample of a queue's backlog and message rates. Each field name is also the name of a time series."""

    ready: float
    unacknowledged: float
    published_per_s: float
    acknowledged_per_s: float


_UNKNOWN = QueueLevels(*[math.nan] * len(QueueLevels._fields))
_WIDTH = len(_UNKNOWN)


class _SampleSeries:
    """The samples of one queue. Only changes are stored, so an idle queue takes almost no memory."""

    __slots__ = ("intervals", "latest", "values")

    def __init__(self) -> None:
        self.intervals = array("q")
        self.values = array("d")
        self.latest: QueueLevels | None = None

    def add(self, interval: int, levels: QueueLevels) -> None:
        if self.intervals and self.intervals[-1] >= interval:  # the clock went back
            kept = bisect_right(self.intervals, interval - 1)
            del self.intervals[kept:], self.values[kept * _WIDTH :]
            self.latest = None
        if levels is not self.latest and levels != self.latest:
            self.intervals.append(interval)
            self.values.extend(levels)
            self.latest = levels
        if (expired := bisect_right(self.intervals, interval - SAMPLES) - 1) > 0:
            del self.intervals[:expired], self.values[: expired * _WIDTH]

    def at(self, interval: int) -> array[float]:
        position = bisect_right(self.intervals, interval) - 1
        return self.values[position * _WIDTH : (position + 1) * _WIDTH]


class QueueHistory:
    """The recent samples of each work queue (queue group), by id.

    A group is forgotten an hour after this node last led a partition of it.
    """

    def __init__(self) -> None:
        self._series_by_queue: dict[int, _SampleSeries] = {}
        self._current_interval = 0

    def add(self, wall_ms: int, levels: Mapping[int, QueueLevels]) -> None:
        interval = self._current_interval = wall_ms // INTERVAL_MS
        for queue in levels.keys() - self._series_by_queue.keys():
            self._series_by_queue[queue] = _SampleSeries()
        for queue, changes in list(self._series_by_queue.items()):
            changes.add(interval, levels.get(queue, _UNKNOWN))
            if changes.latest is _UNKNOWN and len(changes.intervals) == 1:
                del self._series_by_queue[queue]

    def latest(self, queue: int) -> QueueLevels | None:
        changes = self._series_by_queue.get(queue)
        return None if changes is None or changes.latest is _UNKNOWN else changes.latest

    def to_proto(self, queue: int) -> monitoring_pb2.History:
        if (changes := self._series_by_queue.get(queue)) is None:
            return monitoring_pb2.History()
        first = max(changes.intervals[0], self._current_interval - SAMPLES + 1)
        rows = [changes.at(interval) for interval in range(first, self._current_interval + 1)]
        columns = {name: [row[column] for row in rows] for column, name in enumerate(QueueLevels._fields)}
        return build_history_proto(self._current_interval, columns)
