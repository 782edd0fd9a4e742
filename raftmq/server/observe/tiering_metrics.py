"""Collects the metrics of tiered storage. They are absent unless the node has an object store."""

from __future__ import annotations

from collections.abc import Sequence

from raftmq.node.wiring import NodeCore
from raftmq.server.observe import metrics
from raftmq.server.observe.metrics import Readings

RANGES_SHOWN = 5


def collect(readings: Readings, node_core: NodeCore) -> None:
    tiering = node_core.tiering
    led = node_core.replicas.led_replicas
    if tiering is None:
        return
    for topic in node_core.controller.image.topics.values():
        is_tiered = topic.settings.tiered or topic.was_tiered
        if is_tiered and (
            replicas := [led[partition.group] for partition in topic.partitions if partition.group in led]
        ):
            readings.put(metrics.TIER_LOCAL, sum(replica.stored_bytes for replica in replicas), topic.name)
            readings.put(metrics.TIER_REMOTE, sum(replica.remote_bytes for replica in replicas), topic.name)
            readings.put(metrics.TIER_LOST, 0, topic.name, "", "")  # The metric exists before the first loss.
        for partition in topic.partitions if is_tiered else ():
            if partition.group in led and (
                lost := tiering.bucket.lost_offsets(partition.group, led[partition.group].machine.log_start_offset)
            ):
                readings.put(
                    metrics.TIER_LOST, sum(map(len, lost)), topic.name, str(partition.partition), _format_ranges(lost)
                )
    readings.put(metrics.TIER_UPLOADED, tiering.uploader.uploaded_bytes)
    readings.put(metrics.TIER_READ, tiering.bucket.read_bytes)
    readings.put(metrics.TIER_DELETED, tiering.sweeper.deleted)
    readings.put(metrics.TIER_CACHE, tiering.bucket.total)
    readings.put(metrics.TIER_FAILURES, tiering.uploader.failures, "upload")
    readings.put(metrics.TIER_FAILURES, tiering.sweeper.failures, "sweep")
    for cause in ("unavailable", "missing", "damaged"):
        readings.put(metrics.TIER_READ_FAILURES, tiering.bucket.failures[cause], cause)
    readings.put(metrics.TIER_CONFLICT, tiering.ownership.has_conflict)


def _format_ranges(ranges: Sequence[range]) -> str:
    shown = ",".join(f"{offsets[0]}-{offsets[-1]}" for offsets in ranges[:RANGES_SHOWN])
    return shown if len(ranges) <= RANGES_SHOWN else f"{shown},..."
