"""Pure functions for percentiles, rates and time series. Times are seconds on a single monotonic clock."""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

Point = tuple[float, float]
"""Seconds since the measurement began, and a value."""


class Sample(NamedTuple):
    """A measurement of one batch of records: its partition, completion time, latency and number of records."""

    partition: int
    at: float
    latency: float
    records: int


class Percentiles(NamedTuple):
    """Percentiles of a latency, in seconds."""

    p50: float
    p95: float
    p99: float
    maximum: float


def percentile(values: Iterable[float], share: float) -> float:
    """Return the nearest-rank percentile of non-empty `values`. `share` is a fraction, such as 0.99 for the p99."""
    ordered = sorted(values)
    return ordered[max(math.ceil(share * len(ordered)), 1) - 1]


def percentiles(values: Sequence[float]) -> Percentiles:
    """Return the nearest-rank percentiles of `values`, which must not be empty."""
    return _weighted_percentiles([(value, 1) for value in values])


def latency_percentiles(samples: Sequence[Sample]) -> Percentiles:
    """Return the latency percentiles over all records, each with its sample's latency. `samples` must not be empty."""
    return _weighted_percentiles([(sample.latency, sample.records) for sample in samples])


def _weighted_percentiles(weighted: list[tuple[float, int]]) -> Percentiles:
    weighted.sort()
    total = sum(weight for _, weight in weighted)
    ranks = [math.ceil(share * total) for share in (0.50, 0.95, 0.99)]
    reached = list(itertools.accumulate(weight for _, weight in weighted))
    p50, p95, p99 = (weighted[bisect_left(reached, rank)][0] for rank in ranks)
    return Percentiles(p50, p95, p99, weighted[-1][0])


def rate(samples: Sequence[Sample], began: float) -> float:
    """Return the records per second from `began` to the last sample, or 0 if there is no sample."""
    ended = max((sample.at for sample in samples), default=began)
    return sum(sample.records for sample in samples) / (ended - began) if ended > began else 0.0


def throughput(samples: Sequence[Sample], began: float) -> list[Point]:
    """Return the number of records in each full second since `began`, with at least one point if there is a sample."""
    return [
        (float(second), float(sum(s.records for s in group))) for second, group in _group_by_full_second(samples, began)
    ]


def latency_over_time(samples: Sequence[Sample], began: float) -> tuple[list[Point], list[Point]]:
    """Return the p50 and the p99 latency of each full second with samples, in milliseconds."""
    per_second = [
        (float(second), latency_percentiles(group)) for second, group in _group_by_full_second(samples, began) if group
    ]
    return [(at, summary.p50 * 1000) for at, summary in per_second], [
        (at, summary.p99 * 1000) for at, summary in per_second
    ]


def longest_pause(samples: Sequence[Sample], since: float, until: float) -> float:
    """Return the longest pause between samples that overlaps [since, until], or 0 if there is none.

    A pause begins at a sample, which may be earlier than `since`, and ends at the next sample.
    """
    times = sorted(sample.at for sample in samples)
    pauses = [end - begin for begin, end in itertools.pairwise(times) if end >= since and begin <= until]
    return max(pauses, default=0.0)


def longest_pause_by_partition(samples: Sequence[Sample], since: float, until: float) -> dict[int, float]:
    """Return, for each partition, the longest gap between samples that overlaps [since, until]."""
    by_partition: dict[int, list[Sample]] = {}
    for sample in samples:
        by_partition.setdefault(sample.partition, []).append(sample)
    return {partition: longest_pause(times, since, until) for partition, times in sorted(by_partition.items())}


def slope(points: Sequence[Point]) -> float:
    """Return the least-squares slope per second, or 0 if the points have fewer than two different times."""
    if len({at for at, _ in points}) < 2:
        return 0.0
    mean_at = sum(at for at, _ in points) / len(points)
    mean_value = sum(value for _, value in points) / len(points)
    over = sum((at - mean_at) * (value - mean_value) for at, value in points)
    return over / sum((at - mean_at) ** 2 for at, _ in points)


def total_increase(before: Mapping[int, int], after: Mapping[int, int]) -> int:
    """Return the total increase of monotonic counters, over the keys that are in both `before` and `after`."""
    return sum(after[key] - value for key, value in before.items() if key in after)


def _group_by_full_second(samples: Sequence[Sample], began: float) -> list[tuple[int, list[Sample]]]:
    """Group samples by second. The last second is rarely complete and would look like a sudden drop, so it is left out
    if there are others."""
    if not samples:
        return []
    last = int(max(sample.at for sample in samples) - began)
    seconds: list[list[Sample]] = [[] for _ in range(max(last, 1))]
    for sample in samples:
        second = int(sample.at - began)
        if 0 <= second < len(seconds):
            seconds[second].append(sample)
    return list(enumerate(seconds))
