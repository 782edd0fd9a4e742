"""Provides low-overhead histograms, which a node updates as it works and reads when metrics are requested."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from raftmq.common.frozen_dataclass import frozen

SECONDS = (0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0)
"""The bucket bounds for durations, which range from a fast fsync to a disk or quorum that is in trouble."""


@frozen
class HistogramSnapshot:
    """A snapshot of a histogram: its bucket bounds, its counts and the sum of its values."""

    bounds: tuple[float, ...]
    counts: tuple[int, ...]
    """The number of values in each bucket, not cumulative. The last bucket has the values above all bounds."""
    total: float


class Histogram:
    """Counts values in buckets. Only one thread may add values, but any thread may read. Adding a value costs one
    binary search and two additions.

    A value that is added while another thread takes a ``snapshot`` may be in its counts and not yet in its total.
    """

    def __init__(self, bounds: Sequence[float] = SECONDS) -> None:
        assert list(bounds) == sorted(set(bounds)), "bounds must ascend"
        self._bounds = tuple(bounds)
        self._counts = [0] * (len(bounds) + 1)
        self._total = 0.0

    def add(self, value: float) -> None:
        self._counts[bisect_left(self._bounds, value)] += 1
        self._total += value

    def snapshot(self) -> HistogramSnapshot:
        return HistogramSnapshot(self._bounds, tuple(self._counts), self._total)
