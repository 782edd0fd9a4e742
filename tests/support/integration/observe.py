"""Scrapes and sums the metrics of real nodes."""

from __future__ import annotations

from prometheus_client.parser import text_string_to_metric_families

from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.node.replica.io_driver import SystemClock
from tests.server.observe.asking import page

Samples = dict[tuple[str, tuple[tuple[str, str], ...]], float]
CLOCK = SystemClock()
"""That nodes go by, too: they are on this machine."""


async def scrape(cluster: LocalCluster, node: NodeId) -> Samples:
    status, text = await page(cluster.config.node(node).entry.http_port, "/metrics")
    assert status == 200
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def total(samples: Samples, name: str, **labels: str) -> float:
    """Return the sum of a metric's series that have these labels."""
    return sum(
        value for (each, has), value in samples.items() if each == name and set(labels.items()) <= set(has)
    )  # fmt: skip


async def over_all(cluster: LocalCluster, name: str, **labels: str) -> float:
    return sum([total(await scrape(cluster, node), name, **labels) for node in cluster.nodes])
