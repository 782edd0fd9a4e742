"""Collects the lag and the differences of the mirrored topics whose partitions this node leads."""

from __future__ import annotations

from collections import Counter

from raftmq.node.partition.leader.partition_leader import PartitionLeader
from raftmq.node.wiring import NodeCore
from raftmq.server.observe import metrics
from raftmq.server.observe.metrics import Readings


def collect(readings: Readings, node_core: NodeCore) -> None:
    clock = node_core.queues.clock
    led = node_core.replicas.led_replicas
    differences: set[tuple[str, str, str]] = set()
    for topic in node_core.controller.image.topics.values():
        if not topic.mirror_source:
            continue
        leaders = [led[partition.group].leadership for partition in topic.partitions if partition.group in led]
        mirrors = [leader.mirror for leader in leaders if isinstance(leader, PartitionLeader)]
        lags = [mirror.lag(clock.tick(), clock.wall_ms()) for mirror in mirrors]
        if lags:
            readings.put(metrics.MIRROR_LAG, sum(lag.offsets for lag in lags), topic.name)
            ages_s = [float("inf") if lag.report_age_ms is None else lag.report_age_ms / 1000 for lag in lags]
            readings.put(metrics.MIRROR_REPORT_AGE, max(ages_s), topic.name)
        for mirror in mirrors:
            if comparison := mirror.comparison or mirror.inherited_comparison:
                differences |= {
                    (finding.kind, finding.topic, finding.text)
                    for finding in comparison.findings
                    if not finding.is_limit
                }
    for kind, count in sorted(Counter(kind for kind, _, _ in differences).items()):
        readings.put(metrics.MIRROR_DIFFERENCES, count, kind)
