"""Tests the percentiles and time series that are computed from samples."""

from __future__ import annotations

import pytest

from raftmq.testing import statistics
from raftmq.testing.statistics import Sample


def sample(at: float, latency: float = 0.0, records: int = 1, partition: int = 0) -> Sample:
    return Sample(partition, at, latency, records)


def test_latency_percentiles_are_weighted_by_records() -> None:
    spread = statistics.latency_percentiles([sample(1, 0.5, records=1), sample(2, 0.1, records=99)])
    assert spread == (0.1, 0.1, 0.1, 0.5)


def test_percentiles_use_the_nearest_rank() -> None:
    assert statistics.percentiles([float(value) for value in range(100, 0, -1)]) == (50, 95, 99, 100)
    assert statistics.percentiles([7.0]) == (7, 7, 7, 7)


def test_throughput_is_records_divided_by_the_time_until_the_last_response() -> None:
    assert statistics.rate([sample(12, records=30), sample(14, records=10)], began=10) == 10
    assert statistics.rate([], began=10) == 0


def test_throughput_series_includes_empty_seconds_and_omits_the_last_partial_second() -> None:
    samples = [sample(10.5, records=3), sample(10.9, records=4), sample(12.1, records=5), sample(13.2, records=1)]
    assert statistics.throughput(samples, began=10) == [(0, 7), (1, 0), (2, 5)]


def test_throughput_series_of_a_subsecond_run_has_one_point() -> None:
    assert statistics.throughput([sample(10.5, records=3)], began=10) == [(0, 3)]
    assert statistics.throughput([], began=10) == []


def test_latency_over_time_is_in_milliseconds_and_skips_empty_seconds() -> None:
    samples = [sample(0.5, 0.002, records=9), sample(0.6, 0.1), sample(2.5, 0.004), sample(3.5, 1)]
    median, tail = statistics.latency_over_time(samples, began=0)
    assert median == [(0, 2), (2, 4)]
    assert tail == [(0, 100), (2, 4)]


@pytest.mark.parametrize(
    ("since", "until", "pause"),
    [
        (1.5, 3.0, 4.0),  # a pause that began before and ends after
        (0.0, 0.5, 1.0),
        (5.5, 9.0, 0.5),
        (7.0, 9.0, 0.0),  # nothing came afterwards that could end one
    ],
)
def test_longest_gap_between_responses_includes_gaps_that_only_partly_overlap_the_interval(
    since: float, until: float, pause: float
) -> None:
    assert statistics.longest_pause([sample(at) for at in (5.5, 0, 1, 5, 6)], since, until) == pause


def test_slope_is_the_linear_fit_or_zero_for_degenerate_input() -> None:
    assert statistics.slope([(0, 10), (1, 12), (2, 14)]) == pytest.approx(2)
    assert statistics.slope([(0, 10), (1, 10)]) == 0
    assert statistics.slope([(3, 10), (3, 20)]) == 0
    assert statistics.slope([]) == 0


def test_total_counter_increase_between_two_samples_ignores_keys_missing_from_either() -> None:
    assert statistics.total_increase({0: 3, 1: 1, 2: 7}, {0: 5, 1: 1, 9: 4}) == 2
    assert statistics.total_increase({}, {1: 1}) == 0
