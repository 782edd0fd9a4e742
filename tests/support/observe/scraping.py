"""Reads a node's metrics the way Prometheus does."""

from __future__ import annotations

from prometheus_client.metrics_core import Metric as Family
from prometheus_client.parser import text_string_to_metric_families

from raftmq.server.observe.exposition import render_metrics
from raftmq.server.observe.metrics import Readings


def families(readings: Readings) -> list[Family]:
    """Render `readings`, and parse the text."""
    return list(text_string_to_metric_families(render_metrics(readings).decode()))
