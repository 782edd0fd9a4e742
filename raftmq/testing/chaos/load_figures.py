"""Compares the rate that each workload reached with the one that its experiment asked for."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Sequence
from itertools import pairwise
from typing import NamedTuple

from raftmq.testing.history.history import History, RateSample, Throughput


class PeriodThroughput(NamedTuple):
    """The records per second that should have been acknowledged during some time, and those that were."""

    planned: float
    reached: float

    @property
    def share(self) -> float:
        return self.reached / self.planned if self.planned else 0.0


class WorkloadFigures(NamedTuple):
    overall: PeriodThroughput
    calm: PeriodThroughput
    """The time in which no fault was active."""
    acknowledged: int
    unsuccessful: int
    capacities: list[float]
    """The result of each measurement, in records per second. It is empty for a fixed rate."""
    multiple: float
    cpu_share: float
    """The highest share of a core that a producer used during a measurement."""


def workload_figures(history: History) -> dict[str, WorkloadFigures]:
    return {
        name: _compute_workload_figures(history, processes.values())
        for name, processes in sorted(history.throughput.items())
    }


def _compute_workload_figures(history: History, processes: Collection[Throughput]) -> WorkloadFigures:
    measured = [capacity for process in processes for capacity in process.capacities]
    measurements = zip(*(process.capacities for process in processes), strict=False)
    last = [process.samples[-1] for process in processes if process.samples]
    return WorkloadFigures(
        _total([_average_throughput(process.samples, []) for process in processes]),
        _total([_average_throughput(process.samples, history.fault_spans) for process in processes]),
        sum(sample.acknowledged for sample in last),
        sum(sample.unsuccessful for sample in last),
        [round(sum(capacity.rate for capacity in together)) for together in measurements],
        max((capacity.multiple for capacity in measured), default=0.0),
        max((capacity.cpu_share for capacity in measured), default=0.0),
    )


def _average_throughput(samples: Sequence[RateSample], omitted: Sequence[tuple[int, int]]) -> PeriodThroughput:
    """Average over the times between samples that have a planned rate, and overlap none of the sorted `omitted`."""
    seconds = planned = reached = 0.0
    for before, after in pairwise(samples):
        following = bisect_right(omitted, before.time, key=lambda span: span[1])
        if after.planned and (following == len(omitted) or after.time <= omitted[following][0]):
            seconds += (after.time - before.time) / 1e6
            planned += (after.time - before.time) / 1e6 * after.planned
            reached += after.acknowledged - before.acknowledged
    return PeriodThroughput(planned / seconds, reached / seconds) if seconds else PeriodThroughput(0.0, 0.0)


def _total(periods: Sequence[PeriodThroughput]) -> PeriodThroughput:
    return PeriodThroughput(sum(period.planned for period in periods), sum(period.reached for period in periods))
