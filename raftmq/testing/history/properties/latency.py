"""Measures the latency of acknowledgements before the first fault, and when it is normal again after the last fault.
The property `liveness` uses this."""

from __future__ import annotations

from bisect import bisect_left
from statistics import median_high
from typing import NamedTuple

from raftmq.testing import statistics
from raftmq.testing.history.history import NEVER, History, Outcome

WARM_US = 1_000_000
"""Acknowledgements in the first second are ignored, as they include the time for connecting."""
BASELINE_US, AFTER_US = 30_000_000, 60_000_000
"""The time spans before the first fault and after the last fault that are measured."""
WINDOW_US = 2_000_000
FEWEST = 20
"""The least number of acknowledgements for a meaningful percentile."""
NOISE_MS = 250.0
"""Latencies up to this may come from a disk that other programs use as well. An unhealthy cluster is slower."""


class Latency(NamedTuple):
    """The 99th percentiles of latency in milliseconds, each of which is None if there are too few acknowledgements."""

    before_ms: float | None
    at_the_end_ms: float | None
    back: int | None
    """The time after the last fault at which the latency fell back to at most `limit_ms`."""
    last: int
    """When the last record was acknowledged."""
    limit_ms: float
    """The highest p99 latency that counts as normal."""


def measure(history: History) -> Latency | None:
    """Measure the latencies, or return None if no fault was healed."""
    if not history.fault_spans or history.fault_spans[-1][1] == NEVER:
        return None
    sends = history.sends
    healed = history.fault_spans[-1][1]
    warm, first = _baseline_span(history)
    acknowledged = sorted(
        (returned, (returned - invoked) / 1000)
        for invoked, returned, outcome in zip(sends.invoked, sends.returned, sends.outcome, strict=True)
        if outcome == Outcome.OK
        and (max(warm, first - BASELINE_US) <= returned < first or healed <= returned <= healed + AFTER_US)
    )
    times = [time for time, _ in acknowledged]

    def percentile(begin: int, end: int) -> float | None:
        return _p99([ms for _, ms in acknowledged[bisect_left(times, begin) : bisect_left(times, end)]])

    last = times[-1] if times else 0
    # One good window proves the recovery, so the baseline is a typical window too, which one stall cannot raise.
    ends = range(first, max(warm, first - BASELINE_US) + WINDOW_US - 1, -WINDOW_US)
    windows = [ms for end in ends if (ms := percentile(end - WINDOW_US, end)) is not None]
    before = median_high(windows) if windows else percentile(warm, first)
    back = None
    limit_ms = 2 * max(before or 0, NOISE_MS)
    for begin in range(healed, max(healed, last - WINDOW_US // 2), WINDOW_US // 4) if before is not None else ():
        now = percentile(begin, begin + WINDOW_US)
        if now is not None and now <= limit_ms:
            back = begin
            break
    return Latency(before, percentile(max(healed, last - WINDOW_US), last + 1), back, last, limit_ms)


def _baseline_span(history: History) -> tuple[int, int]:
    """Return the time span without faults whose latency is normal.

    Each measurement of the capacity sets a new rate, so the span lies between the last one and the next fault. Without
    room for a window there, it lies before the first fault.
    """
    processes = [process for workload in history.throughput.values() for process in workload.values()]
    measured = [process.capacities for process in processes if process.capacities]
    first, last = (
        WARM_US + max([*history.sends.invoked[:1], *(series[at].time for series in measured)], default=0)
        for at in (0, -1)
    )
    end = next((begin for begin, healed in history.fault_spans if healed > last), 0)
    return (last, end) if first < last <= end - WINDOW_US else (first, history.fault_spans[0][0])


def p99_since_ms(history: History, since: int) -> float:
    """Return the p99 latency of the acknowledged records that were sent from `since` on, or 0 if they are few."""
    sends = history.sends
    latencies = [
        (returned - invoked) / 1000
        for invoked, returned, outcome in zip(sends.invoked, sends.returned, sends.outcome, strict=True)
        if outcome == Outcome.OK and invoked >= since
    ]
    return _p99(latencies) or 0.0


def _p99(latencies: list[float]) -> float | None:
    return round(statistics.percentile(latencies, 0.99), 1) if len(latencies) >= FEWEST else None
