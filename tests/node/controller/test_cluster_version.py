"""A cluster whose nodes do not all run the same version."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftmq.common import rpc_methods
from raftmq.common.ids import NodeId
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION, MIN_VERSION, UpgradeHold, VersionStatus
from raftmq.core.metadata.topics import AlterTopic
from raftmq.errors import ClusterTooOld
from raftmq.node import wiring
from raftmq.node.controller import control_loop
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.replica.status import ReplicaStatus
from raftmq.server.observe.node_components import NodeParts
from raftmq.v1 import admin_pb2
from tests.node.controller.nodes import Nodes, running

pytestmark = pytest.mark.extended

OLD = 3
"""The node that runs an older version."""


@pytest.fixture
def old(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """Nodes that claim to understand only the minimum version, when they start."""
    numbers = {OLD}
    registration = control_loop.registration

    def claimed(config: Any, me: Any, boot: Any) -> Any:
        honest = registration(config, me, boot)
        return replace(honest, max_cluster_version=MIN_VERSION) if me.node in numbers else honest

    monkeypatch.setattr(wiring, "registration", claimed)
    return numbers


def use_new_feature(cluster: Nodes, *, validate_only: bool = False) -> None:
    leader = cluster.leader()
    change = AlterTopic("orders", {"keeps_unfinished": True})
    cluster.do(leader, cluster.at(leader).alter_topic(change, 10_000, validate_only=validate_only))


def test_requests_with_newer_fields_are_not_forwarded_to_an_older_controller(old: set[int]) -> None:
    old.update((1, 2))
    with running() as cluster:
        asked = cluster.node_core(cluster.others(cluster.leader())[0]).dispatcher
        for method, request in (
            ("Admin/CreateTopic", admin_pb2.CreateTopicRequest(name="t", keeps_unfinished=True)),
            ("Admin/AlterTopic", admin_pb2.AlterTopicRequest(name="t", keeps_unfinished=True)),
        ):
            with pytest.raises(ClusterTooOld):
                asked._route_request(rpc_methods.BY_PATH[f"/raftmq.v1.{method}"], request)
        assert asked._route_request(rpc_methods.CREATE_TOPIC, admin_pb2.CreateTopicRequest(name="t")) is not None


def test_new_features_are_rejected_until_every_node_is_upgraded(old: set[int]) -> None:
    with running() as cluster:
        cluster.create_topic("orders")
        cluster.pass_time(5)
        assert cluster.image(1).cluster_version == MIN_VERSION
        standing = VersionStatus(MIN_VERSION, CLUSTER_VERSION, (NodeId(OLD),), ())
        assert [cluster.at(number).version_status() for number in (1, 2, OLD)] == [standing] * 3
        cluster.stop(OLD)
        cluster.until(lambda: cluster.image(1).nodes[NodeId(OLD)].fenced)
        cluster.pass_time(2)
        assert cluster.image(1).cluster_version == MIN_VERSION, "a node that is down blocks the upgrade"
        cluster.nodes[OLD].boot()
        cluster.until(lambda: not cluster.image(1).nodes[NodeId(OLD)].fenced)
        for validate_only in (True, False):
            with pytest.raises(ClusterTooOld) as refused:
                use_new_feature(cluster, validate_only=validate_only)
            assert refused.value.metadata["nodes"] == str(OLD)
        old.clear()
        cluster.restart(OLD)
        cluster.until(lambda: all(cluster.at(node).upgrade.hold_reason() for node in cluster.up()))
        leader = cluster.leader()
        cluster.do(leader, cluster.at(leader).upgrade.finish(CLUSTER_VERSION, 10_000))
        cluster.until(lambda: all(cluster.image(node).cluster_version == CLUSTER_VERSION for node in (1, 2, OLD)))
        use_new_feature(cluster)
        # There is no way back.
        old.add(OLD)
        cluster.restart(OLD)
        cluster.pass_time(5)
        assert cluster.image(1).nodes[NodeId(OLD)].max_cluster_version == CLUSTER_VERSION
        assert cluster.image(1).nodes[NodeId(OLD)].boot_count < cluster.process(OLD).info.boot
        old_node = NodeParts(cluster.nodes[OLD].config, CallCounts(), node_core=cluster.node_core(OLD))
        assert old_node.state().trouble.endswith("this node supports only up to 16: upgrade it")
        # And what it meets there that it cannot read halts its replicas.
        cluster.group(OLD).status = ReplicaStatus.HALTED
        cluster.group(OLD).halt_reason = "an event without content"
        assert old_node.state().halted == (("the cluster's metadata", "an event without content"),)
        reasons = [line for line in old_node.unready_reasons() if line.startswith(("cluster", "replicas: halted"))]
        assert "upgrade it" in reasons[0]
        assert "the cluster's metadata" in reasons[1]
        old.clear()
        cluster.restart(OLD)
        cluster.until(lambda: cluster.image(1).nodes[NodeId(OLD)].boot_count == cluster.process(OLD).info.boot)
        cluster.pass_time(1)
        again = NodeParts(cluster.nodes[OLD].config, CallCounts(), node_core=cluster.node_core(OLD)).state()
        assert (again.trouble, again.halted) == ("", ())


def test_nodes_can_be_downgraded_until_the_cluster_version_rises(monkeypatch: pytest.MonkeyPatch) -> None:
    versions = dict.fromkeys((1, 2, 3), CLUSTER_VERSION - 1)
    registration = control_loop.registration
    monkeypatch.setattr(
        wiring,
        "registration",
        lambda config, me, boot: replace(registration(config, me, boot), max_cluster_version=versions[me.node]),
    )

    def restarted(cluster: Nodes, number: int, version: int) -> None:
        versions[number] = version
        cluster.restart(number)
        cluster.until(lambda: number in cluster.up())
        cluster.node_core(number).replicas.heartbeats.downgrade_window_ms = 20_000
        cluster.settle()
        cluster.until(lambda: cluster.image(number).nodes[NodeId(number)].max_cluster_version == version)

    def holds(cluster: Nodes) -> list[UpgradeHold | None]:
        return [cluster.at(number).upgrade.hold_reason() for number in (1, 2, 3)]

    with running() as cluster:
        cluster.until(lambda: cluster.image(1).cluster_version == CLUSTER_VERSION - 1)
        for number in (1, 2, 3):
            restarted(cluster, number, CLUSTER_VERSION)
        cluster.until(lambda: all(hold is not None and hold.rises_in_ms for hold in holds(cluster)))
        restarted(cluster, 3, CLUSTER_VERSION - 1)
        cluster.pass_time(25)
        assert holds(cluster) == [None] * 3
        assert cluster.node_core(3).blocking_problem == ""
        assert cluster.image(1).cluster_version == CLUSTER_VERSION - 1
        restarted(cluster, 3, CLUSTER_VERSION)
        cluster.pass_time(10)
        assert cluster.image(1).cluster_version == CLUSTER_VERSION - 1, "the timer restarts"
        cluster.until(lambda: cluster.image(1).cluster_version == CLUSTER_VERSION)
