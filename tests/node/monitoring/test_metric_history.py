"""The metric samples of each node, and their merged one-hour history."""

from __future__ import annotations

import asyncio
import math
from itertools import chain, repeat
from types import SimpleNamespace
from typing import Any

from raftmq.common.histogram import Histogram
from raftmq.core.metadata.image import MetadataImage
from raftmq.node.monitoring.metric_history import INTERVAL_MS, SAMPLES, MetricHistory, join
from raftmq.node.monitoring.rate_sampler import ActivitySampler, ResourceUsage, quantile
from raftmq.v1 import monitoring_pb2


def values(history: monitoring_pb2.History, name: str) -> list[float | None]:
    """Return the values of a series, with None where nothing was measured."""
    (found,) = [series.values for series in history.series if series.name == name]
    return [None if math.isnan(value) else value for value in found]


def history_of(*samples: tuple[int, float]) -> MetricHistory:
    history = MetricHistory()
    for interval, value in samples:
        history.add(interval * INTERVAL_MS + 5, {"records_in": value, "lag_ms": value})
    return history


def test_missing_metric_samples_are_not_reported_as_zero() -> None:
    history = history_of((7, 1.0), (8, 2.0), (11, 3.0)).to_proto()
    assert values(history, "records_in") == [1.0, 2.0, None, None, 3.0]
    assert history.until.ToMilliseconds() == 11 * INTERVAL_MS


def test_metric_history_keeps_one_hour() -> None:
    history = history_of(*((interval, float(interval)) for interval in range(SAMPLES + 50)))
    assert values(history.to_proto(), "records_in") == [float(interval) for interval in range(50, SAMPLES + 50)]


def test_metric_history_overwrites_samples_when_the_clock_goes_back() -> None:
    history = history_of((7, 1.0), (8, 2.0), (9, 3.0), (8, 4.0))
    assert values(history.to_proto(), "records_in") == [1.0, 4.0]
    assert history.newest["records_in"] == 4.0


def test_merging_metric_histories_of_nodes_sums_rates_and_takes_the_maximum_lag() -> None:
    """Rates are added, and durations take the maximum. A node contributes nothing to the intervals that it has no
    samples for."""
    early = history_of((7, 1.0), (8, 2.0), (9, 3.0)).to_proto()
    late = history_of((9, 10.0), (10, 20.0)).to_proto()
    joined = join([early, monitoring_pb2.History(), late])
    assert values(joined, "records_in") == [1.0, 2.0, 13.0, 20.0]
    assert values(joined, "lag_ms") == [1.0, 2.0, 10.0, 20.0]
    assert join([]) == monitoring_pb2.History()


def test_histogram_quantile_covers_only_values_added_since_the_previous_sample() -> None:
    histogram = Histogram([1.0, 2.0, 4.0])
    assert math.isnan(quantile(histogram.snapshot(), (), 0.99))
    for _ in range(100):
        histogram.add(0.5)
    before = histogram.snapshot().counts
    assert quantile(histogram.snapshot(), (), 0.5) == 0.5
    for _ in range(10):
        histogram.add(3.0)
    assert quantile(histogram.snapshot(), before, 0.5) == 3.0
    histogram.add(100.0)
    assert quantile(histogram.snapshot(), (*histogram.snapshot().counts[:-1], 0), 0.99) == 4.0


async def test_first_cpu_usage_sample_excludes_the_cpu_time_spent_on_startup() -> None:
    ticks = chain((0, 0), repeat(10_000))
    cpu_s = iter((40.0, 41.0))
    node: Any = SimpleNamespace(image=MetadataImage(), led_replicas={})
    clock: Any = SimpleNamespace(tick=lambda: next(ticks), wall_ms=lambda: 0)
    activity = ActivitySampler(node, node, node, node, clock, measure=lambda: ResourceUsage(next(cpu_s)))
    sampling = asyncio.create_task(activity.run())
    await asyncio.sleep(0)
    sampling.cancel()
    activity.sample()
    assert activity.history.newest["cpu"] == 0.1
