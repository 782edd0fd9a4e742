"""Helpers that `server/observe/test_alerts.py` shares with other tests."""

from __future__ import annotations

from raftmq.node.net.interceptor import CallCounts
from raftmq.server.observe.metric_collector import collect
from raftmq.server.observe.metrics import Metric
from raftmq.server.observe.node_components import NodeParts
from tests.node.controller.nodes import Nodes
from tests.support.observe.scraping import families


def read(cluster: Nodes, node: int, metric: Metric) -> float:
    """The sum over all series of a metric."""
    observed = NodeParts(cluster.nodes[node].config, CallCounts(), node_core=cluster.node_core(node))
    family = next(family for family in families(collect(observed)) if f"{family.name}_total" == metric.name
                  or family.name == metric.name)  # fmt: skip
    return sum(sample.value for sample in family.samples)
