"""The metric catalog follows Prometheus's conventions, and readings render as text that Prometheus can parse."""

from __future__ import annotations

import math
import re
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric as Family

from raftmq.common.histogram import Histogram
from raftmq.server.observe import metrics
from raftmq.server.observe.exposition import render_metrics
from raftmq.server.observe.metrics import CATALOGUE, Kind, Metric, Readings
from tests.support.observe.scraping import families

UNITS_NOT_BASE = ("milliseconds", "ms", "us", "minutes", "kilobytes", "kib", "mb", "percent")
RESERVED_LABELS = {"le", "quantile", "job", "instance", "__name__"}


def lint(metric: Metric) -> list[str]:
    """What promtool's lint would find, and a little more."""
    found = []
    if not re.fullmatch(r"raftmq(_[a-z0-9]+)+", metric.name):
        found.append("a name is raftmq_ and small words")
    if (metric.kind is Kind.COUNTER) != metric.name.endswith("_total"):
        found.append("_total stands behind counters only")
    if metric.name.endswith(("_count", "_sum", "_bucket")) and metric.name != "raftmq_node_boot_count":
        found.append("the suffix belongs to histograms")
    if metric.kind is Kind.HISTOGRAM and not metric.name.endswith(("_seconds", "_bytes")):
        found.append("a histogram has a unit")
    if any(word in UNITS_NOT_BASE for word in metric.name.split("_")):
        found.append("the unit is no base unit")
    if any(kind.value in metric.name.split("_") for kind in Kind):
        found.append("the name has the kind in it")
    if not metric.help.endswith(".") or (not metric.help[0].isupper() and not metric.help[0].isdigit()):
        found.append("the help is a sentence")
    for label in metric.labels:
        if not re.fullmatch(r"[a-z][a-z0-9_]*", label) or label in RESERVED_LABELS:
            found.append(f"the label {label}")
        if f"_{label}_" in f"{metric.name}_" and not metric.name.startswith(f"raftmq_{label}_"):
            found.append(f"the label {label} is in the name")
    return found


@pytest.mark.parametrize("metric", CATALOGUE, ids=lambda metric: metric.name)
def test_metric_names_follow_prometheus_conventions(metric: Metric) -> None:
    assert lint(metric) == []


@pytest.mark.parametrize(
    "metric",
    [
        Metric("raftmq_Calls_total", Kind.COUNTER, "Calls."),
        Metric("raftmq_calls", Kind.COUNTER, "Calls."),
        Metric("raftmq_calls_total", Kind.GAUGE, "Calls."),
        Metric("raftmq_sync", Kind.HISTOGRAM, "Syncs."),
        Metric("raftmq_sync_ms", Kind.GAUGE, "Syncs."),
        Metric("raftmq_up", Kind.GAUGE, ""),
        Metric("raftmq_up", Kind.GAUGE, "Up.", ("le",)),
        Metric("raftmq_up_gauge", Kind.GAUGE, "Up."),
    ],
    ids=lambda metric: metric.name,
)
def test_metric_lint_detects_convention_violations(metric: Metric) -> None:
    try:
        assert lint(metric) != []
    except IndexError:
        assert metric.help == ""


def test_metric_names_are_unique() -> None:
    names = [metric.name for metric in CATALOGUE]
    assert len(set(names)) == len(names) > 50


def parsed(readings: Readings) -> dict[str, Family]:
    return {family.name: family for family in families(readings)}


def test_metrics_text_matches_the_prometheus_client_library() -> None:
    rng = Random(1)
    readings = Readings()
    expected = list[Family]()
    texts = ["", "orders", 'a"b', "a\\", "\\n", "a\nb", "{0}", "%s", "é😀", 1, True, 0, "1"]
    numbers = [0, 1, True, -1, 0.25, 1e-9, 1_234_567, 2**63, 1e300, math.inf, -math.inf, math.nan]
    kinds: Any = {"counter": CounterMetricFamily, "gauge": GaugeMetricFamily, "histogram": HistogramMetricFamily}
    for metric in CATALOGUE:
        family = kinds[metric.kind.value](metric.name, metric.help, labels=metric.labels)
        expected.append(family)
        for _ in range(5):
            labels = rng.choices(texts, k=len(metric.labels))
            value = rng.choice(numbers)
            if metric.kind is Kind.HISTOGRAM:
                histogram = Histogram((0.1, 1))
                histogram.add(0.5)
                readings.put(metric, histogram.snapshot(), *labels)
                family.add_metric([*map(str, labels)], [("0.1", 0), ("1", 1), ("+Inf", 1)], 0.5)
            else:
                readings.put(metric, value, *labels)
                family.add_metric([*map(str, labels)], value)
    collector: Any = SimpleNamespace(collect=lambda: expected)
    assert render_metrics(readings) == generate_latest(collector)


def test_prometheus_parser_reads_counters_gauges_and_histograms() -> None:
    distribution = Histogram((0.1, 1))
    for value in (0.05, 0.5, 0.5, 7):
        distribution.add(value)
    readings = Readings()
    readings.put(metrics.CALLS, 3, "/raftmq.v1.Broker/Produce", "OK")
    readings.put(metrics.CALLS, 1, 'with "quotes"\nand more', "NO_LEADER")
    readings.put(metrics.NODE_READY, True)
    readings.put(metrics.STORAGE_SYNC, distribution.snapshot())
    found = parsed(readings)
    assert [(s.name, dict(s.labels), s.value) for s in found["raftmq_calls"].samples] == [
        ("raftmq_calls_total", {"method": "/raftmq.v1.Broker/Produce", "reason": "OK"}, 3),
        ("raftmq_calls_total", {"method": 'with "quotes"\nand more', "reason": "NO_LEADER"}, 1),
    ]
    assert [sample.value for sample in found["raftmq_node_ready"].samples] == [1]
    assert found["raftmq_storage_sync_seconds"].type == "histogram"
    assert [(s.name[27:], s.labels.get("le"), s.value) for s in found["raftmq_storage_sync_seconds"].samples] == [
        ("_bucket", "0.1", 1),
        ("_bucket", "1", 3),
        ("_bucket", "+Inf", 4),
        ("_count", None, 4),
        ("_sum", None, 8.05),
    ]


def test_metrics_render_in_declaration_order_and_omit_those_without_a_value() -> None:
    readings = Readings()
    for metric in reversed(CATALOGUE):
        if metric.kind is Kind.HISTOGRAM:
            readings.put(metric, Histogram().snapshot(), *metric.labels)
        elif metric is not metrics.NODE_READY:
            readings.put(metric, 1, *metric.labels)
    names = [family.name + ("_total" if family.type == "counter" else "") for family in families(readings)]
    assert names == [metric.name for metric in CATALOGUE if metric is not metrics.NODE_READY]


def test_metric_reading_with_a_missing_label_is_rejected() -> None:
    with pytest.raises(AssertionError, match="raftmq_calls_total"):
        Readings().put(metrics.CALLS, 1, "method")
