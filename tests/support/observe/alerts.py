"""Reads the metrics of simulated nodes."""

from __future__ import annotations

from asyncio import _set_running_loop

from prometheus_client.samples import Sample

from raftmq.node.net.interceptor import CallCounts
from raftmq.server.observe.metric_collector import collect
from raftmq.server.observe.metrics import Metric
from raftmq.server.observe.node_components import NodeParts
from raftmq.testing.sim.world.event_loop import simulated_loops
from tests.node.controller.nodes import Nodes
from tests.support.observe.scraping import families


def samples(cluster: Nodes, node: int, metric: Metric) -> list[Sample]:
    """Collect a metric on the node's event loop, without advancing the simulation."""
    observed = NodeParts(cluster.nodes[node].config, CallCounts(), node_core=cluster.node_core(node))
    with simulated_loops():
        _set_running_loop(cluster.process(node).loop)
        readings = collect(observed)
    return next(family for family in families(readings) if metric.name in (family.name, f"{family.name}_total")).samples


def read(cluster: Nodes, node: int, metric: Metric) -> float:
    """Return the sum of all series of a metric."""
    return sum(sample.value for sample in samples(cluster, node, metric))
