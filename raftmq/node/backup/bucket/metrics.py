"""The Prometheus metrics of a continuous backup. The backup's own process serves them."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

from prometheus_client import CollectorRegistry, Metric, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from raftmq.node.backup.bucket.continuous import ContinuousBackup


class BackupMetrics(Collector):
    def __init__(self, backup: ContinuousBackup, every_ms: int) -> None:
        self._backup = backup
        self._backup_interval_ms = every_ms

    def collect(self) -> Iterator[Metric]:
        last_ms = self._backup.last_complete_ms
        yield GaugeMetricFamily(
            "raftmq_backup_restore_point_age_seconds",
            "Time since the newest restore point with all partitions began. It is infinite if there is none.",
            math.inf if last_ms is None else (self._backup.now_ms() - last_ms) / 1000,
        )
        yield GaugeMetricFamily(
            "raftmq_backup_interval_seconds",
            "The configured time between restore points.",
            self._backup_interval_ms / 1000,
        )
        yield GaugeMetricFamily(
            "raftmq_backup_histories", "Histories in the bucket that have this cluster's id.", self._backup.histories
        )
        yield CounterMetricFamily(
            "raftmq_backup_failures", "Failed attempts to take or expire restore points.", self._backup.failures
        )


@contextmanager
def serve_metrics(metrics: BackupMetrics, host: str, port: int) -> Iterator[None]:
    """Serve the metrics over HTTP. Raises OSError."""
    registry = CollectorRegistry()
    registry.register(metrics)
    server, thread = start_http_server(port, host, registry)
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
