"""The last hour of metric samples, for one node or merged across nodes."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping

from raftmq.v1 import monitoring_pb2

INTERVAL_MS = 10_000
SAMPLES = 360
"""Number of samples kept, which covers one hour."""
MAXIMA = frozenset({"ack_ms", "lag_ms"})
"""Series that are merged across nodes by their maximum. All others are summed."""


class MetricHistory:
    """One node's metric samples.

    They are aligned to wall-clock intervals, so that samples of several nodes can be merged.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[int, Mapping[str, float]]] = deque(maxlen=SAMPLES)

    def add(self, wall_ms: int, values: Mapping[str, float]) -> None:
        """Record `values`, keyed by series, for the last interval that ended before `wall_ms`.

        If the clock went back, the later samples are discarded.
        """
        interval = wall_ms // INTERVAL_MS
        while self._samples and self._samples[-1][0] >= interval:
            self._samples.pop()
        self._samples.append((interval, values))

    @property
    def newest(self) -> Mapping[str, float]:
        return self._samples[-1][1] if self._samples else {}

    def to_proto(self) -> monitoring_pb2.History:
        """Convert to a message. Missing samples, such as those while the node was down, are NaN."""
        if not self._samples:
            return monitoring_pb2.History()
        last = self._samples[-1][0]
        first = max(self._samples[0][0], last - SAMPLES + 1)
        columns = {name: [math.nan] * (last - first + 1) for _, values in self._samples for name in values}
        for interval, values in self._samples:
            if interval >= first:
                for name, value in values.items():
                    columns[name][interval - first] = value
        return build_history_proto(last, columns)


def join(histories: Iterable[monitoring_pb2.History]) -> monitoring_pb2.History:
    with_intervals = [(_last_interval_number(history), history) for history in histories if history.series]
    if not with_intervals:
        return monitoring_pb2.History()
    last = max(interval for interval, _ in with_intervals)
    length = max(last - interval + len(history.series[0].values) for interval, history in with_intervals)
    length = min(length, SAMPLES)
    columns: dict[str, list[float]] = {}
    for interval, history in with_intervals:
        for series in history.series:
            column = columns.setdefault(series.name, [math.nan] * length)
            for back, value in enumerate(reversed(series.values), start=last - interval + 1):
                if back > length:
                    break
                column[-back] = _merge_values(series.name, column[-back], value)
    return build_history_proto(last, columns)


def _merge_values(name: str, first: float, other: float) -> float:
    if math.isnan(first) or math.isnan(other):
        return other if math.isnan(first) else first
    return max(first, other) if name in MAXIMA else first + other


def _last_interval_number(history: monitoring_pb2.History) -> int:
    return history.until.ToMilliseconds() // INTERVAL_MS


def build_history_proto(last: int, columns: Mapping[str, list[float]]) -> monitoring_pb2.History:
    history = monitoring_pb2.History(
        series=[monitoring_pb2.Series(name=name, values=values) for name, values in sorted(columns.items())]
    )
    history.until.FromMilliseconds(last * INTERVAL_MS)
    history.interval.FromMilliseconds(INTERVAL_MS)
    return history
