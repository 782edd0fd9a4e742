"""The status, the overview, the alerts and the diagnoses agree on a node's state."""

from __future__ import annotations

import pytest

from raftmq.cli import status_formatting
from raftmq.common import rpc_methods
from raftmq.health.assessment import ClusterSnapshot, Level
from raftmq.node.monitoring import alerts, diagnostics
from raftmq.node.monitoring.overview import node_overviews
from tests.support.client.cluster import simulated_cluster
from tests.support.monitoring.explaining import snapshot


def commands(seen: ClusterSnapshot) -> list[str]:
    return [command.removeprefix("raftmq cluster ") for _, command in diagnostics.explain_node(seen, 2).steps]


@pytest.mark.parametrize(
    ("replicas", "operation", "state"), [(33, 7, "draining"), (0, 7, "draining"), (1, 0, "draining"), (0, 0, "drained")]
)
def test_node_is_drained_only_when_its_drain_has_finished(replicas: int, operation: int, state: str) -> None:
    seen = snapshot(leaving=True, replicas=replicas, drain_operation_id=operation)
    assert node_overviews(seen)[1].state == status_formatting.as_json(seen)["node_states"]["2"] == state
    found = diagnostics.explain_node(seen, 2)
    assert f"the node is {state}" in found.cause
    assert (found.level is Level.HEALTHY) == ("remove-node 2" in commands(seen)) == (state == "drained")
    assert ("operations cancel 7" in commands(seen)) == bool(operation)


def test_dead_node_is_to_be_drained_once_and_then_removed() -> None:
    assert "drain 2" in commands(snapshot(2))
    draining = commands(snapshot(2, leaving=True, drain_operation_id=7))
    assert {"drain 2", "remove-node 2", "operations cancel 7"}.intersection(draining) == {"operations cancel 7"}
    drained = snapshot(2, leaving=True, replicas=0)
    assert commands(drained) == ["remove-node 2"]
    [alert] = alerts.node_alerts(drained)
    assert (alert.kind, alert.detail) == ("drained_node_down", "Remove it with 'raftmq cluster remove-node 2'")


def test_alert_about_two_dead_nodes_speaks_of_both() -> None:
    [alert] = (alert for alert in alerts.node_alerts(snapshot(2, 3)) if alert.kind == "node_down")
    assert "can reach them" in alert.detail


@pytest.mark.extended
async def test_node_reports_the_progress_of_its_drain() -> None:
    async with simulated_cluster(4) as cluster:
        cluster.create("orders", 8)
        operation = cluster.call(rpc_methods.DRAIN_NODE, node_id=4).operation.operation_id
        found = cluster.call(rpc_methods.EXPLAIN, node_id=4)
        assert "the node is draining" in found.cause
        assert f"raftmq cluster operations cancel {operation}" in [step.command for step in found.steps]
        cluster.until(lambda: not cluster.sim.node_cores[0].controller.image.running_operations())
        cluster.pass_time(10)
        assert [node.state for node in cluster.call(rpc_methods.LIST_CONCERNS).nodes] == ["up", "up", "up", "drained"]


@pytest.mark.extended
async def test_partitions_of_the_overview_add_up_to_the_leaders() -> None:
    async with simulated_cluster(1) as cluster:
        cluster.create("orders", 2)
        cluster.call(rpc_methods.COMMIT_OFFSETS, group="billing", offsets=[{"topic": "orders"}])
        cluster.pass_time(5)
        overview = cluster.call(rpc_methods.LIST_CONCERNS)
        assert overview.partitions + overview.internal_partitions == overview.nodes[0].led_partitions > 2
