"""The metrics that alerts are based on, during failures of nodes that run in virtual time."""

from __future__ import annotations

import pytest

from raftmq.common.ids import CONTROLLER_GROUP
from raftmq.server.observe import metrics
from tests.node.controller.nodes import running
from tests.support.observe.alerts import read

pytestmark = pytest.mark.extended


def test_node_metrics_count_its_halted_replicas_and_those_that_may_have_lost_writes() -> None:
    with running() as cluster:
        group = cluster.create_topic("orders").partitions[0].group
        node = next(number for number in cluster.nodes if number != cluster.leader())
        assert (read(cluster, node, metrics.REPLICAS_SUSPECT), read(cluster, node, metrics.REPLICAS_HALTED)) == (0, 0)
        cluster.until(lambda: cluster.nodes[node].lose_synced_writes(1))
        cluster.cut_off(node)
        cluster.nodes[node].boot()
        cluster.until(lambda: cluster.nodes[node].node_core is not None)
        assert read(cluster, node, metrics.REPLICAS_SUSPECT) == 2, "it cannot know what it has forgotten"
        cluster.network.heal_all()
        cluster.until(lambda: read(cluster, node, metrics.REPLICAS_SUSPECT) == 0)
        cluster.group(node, group).halt("what it holds is damaged")
        assert read(cluster, node, metrics.REPLICAS_HALTED) == 1
        assert read(cluster, node, metrics.REPLICA_HALTS) == 1


def test_surviving_node_counts_leaderless_partitions() -> None:
    with running() as cluster:
        cluster.create_topic("orders", partitions=2)
        left = cluster.leader(CONTROLLER_GROUP)
        for other in cluster.others(left):
            cluster.stop(other)
        cluster.until(lambda: read(cluster, left, metrics.CLUSTER_LEADERLESS) == 2)
        assert read(cluster, left, metrics.CONTROLLER_KNOWN) == 0
