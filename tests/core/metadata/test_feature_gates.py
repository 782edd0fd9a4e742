"""The cluster version: nothing is proposed that a member does not support."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from raftmq.common.ids import GroupId, NodeId, ReplicaId, StoreId
from raftmq.core.metadata import feature_gates
from raftmq.core.metadata.events import (
    ClusterVersionRaised,
    NodeFenced,
    OperationKind,
    OperationStarted,
    TopicAltered,
    TopicCreated,
)
from raftmq.core.metadata.exchanges import ExchangeDeclared, ExchangeKind
from raftmq.core.metadata.feature_gates import UpgradeHold, VersionStatus
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.queue_groups import QueueGroupSet
from raftmq.errors import ClusterTooOld, NotReady
from raftmq.settings import QueueSettings, TopicSettings
from tests.support.metadata.decisions import registration, replayed, replica

MEMBERS = [replica(1), replica(2)]
EXCHANGE = ExchangeDeclared("events", ExchangeKind.FANOUT, "")
CREATED = TopicCreated(1, "orders", 3, (), TopicSettings(2, 1024))
KEEPING = TopicSettings(2, 1024, keeps_unfinished=True)
NEW_DISK = ReplicaId(NodeId(3), StoreId(99))


def nodes(*versions: int) -> MetadataImage:
    return replayed(
        MetadataImage(),
        [registration(number, max_cluster_version=version) for number, version in enumerate(versions, start=1)],
    )


@pytest.mark.parametrize(
    ("event", "version"),
    [
        (NodeFenced(NodeId(1)), 1),
        (registration(1), 1),
        (registration(1001, parent=NodeId(1)), 16),
        (CREATED, 16),
        (EXCHANGE, 16),
        (QueueGroupSet(1, 1, "workers", QueueSettings(max_depth_records=1)), 16),
        (dataclasses.replace(CREATED, settings=KEEPING), 17),
        (TopicAltered(1, KEEPING), 17),
    ],
)
def test_each_metadata_event_type_maps_to_its_minimum_cluster_version(event: Any, version: int) -> None:
    assert feature_gates.required_version(event) == version


def test_cluster_too_old_error_names_the_outdated_nodes() -> None:
    image = nodes(17, 16, 16).replay(ClusterVersionRaised(16))
    with pytest.raises(ClusterTooOld, match="which node 2, 3 does not support") as refused:
        feature_gates.check_events(image, MEMBERS, [TopicAltered(1, KEEPING)])
    assert refused.value.metadata == {"nodes": "2, 3", "needed_version": "17", "cluster_version": "16"}
    assert not refused.value.retriable
    feature_gates.check_events(image, MEMBERS, [CREATED])


def test_new_cluster_changes_nothing_until_every_member_has_registered() -> None:
    with pytest.raises(NotReady, match="node 2 has not registered yet"):
        feature_gates.check_events(nodes(17), MEMBERS, [CREATED])
    assert feature_gates.initial_raise(nodes(17), MEMBERS) == []


@pytest.mark.parametrize("version", [6, 15])
def test_older_data_is_raised_to_the_minimum_without_waiting_for_any_node(version: int) -> None:
    image = replayed(nodes(17, version), [ClusterVersionRaised(version), NodeFenced(NodeId(2))])
    with pytest.raises(NotReady, match="must be at least 16"):
        feature_gates.check_events(image, MEMBERS, [CREATED])
    raised = feature_gates.initial_raise(image, MEMBERS)
    assert raised == [ClusterVersionRaised(16)]
    assert feature_gates.initial_raise(replayed(image, raised), MEMBERS) == []


def test_cluster_version_rises_to_the_highest_that_all_nodes_support_and_never_falls() -> None:
    assert not feature_gates.common_version(MetadataImage(), [])
    assert not feature_gates.common_version(nodes(2, 1), MEMBERS)
    assert feature_gates.common_version(nodes(2, 2), MEMBERS) == 2
    assert not feature_gates.common_version(nodes(2, 2).replay(ClusterVersionRaised(2)), MEMBERS)
    newer = feature_gates.CLUSTER_VERSION + 1
    assert feature_gates.common_version(nodes(newer, newer), MEMBERS) == feature_gates.CLUSTER_VERSION


# -- the way back ------------------------------------------------------------------------------------------------------

WEEK = 7 * 86_400_000
DAY = 86_400_000
WINDOWS = {NodeId(1): DAY, NodeId(2): WEEK}


def test_new_cluster_adopts_the_highest_cluster_version_its_nodes_support_without_a_waiting_period() -> None:
    assert feature_gates.upgrade_hold(nodes(17, 17), MEMBERS, WINDOWS, 0) is None
    assert feature_gates.initial_raise(nodes(17, 17), MEMBERS) == [ClusterVersionRaised(17)]
    assert feature_gates.initial_raise(nodes(17, 16), MEMBERS) == [ClusterVersionRaised(16)]


def test_cluster_version_is_not_raised_after_an_upgrade_until_the_downgrade_window_ends() -> None:
    upgraded = nodes(17, 17).replay(ClusterVersionRaised(16))
    assert feature_gates.upgrade_hold(upgraded, MEMBERS, WINDOWS, 0) == UpgradeHold(17, WEEK)
    assert feature_gates.upgrade_hold(upgraded, MEMBERS, WINDOWS, WEEK - 1) == UpgradeHold(17, 1)
    assert feature_gates.upgrade_hold(upgraded, MEMBERS, WINDOWS, WEEK) is None
    half = nodes(17, 16).replay(ClusterVersionRaised(16))
    assert feature_gates.upgrade_hold(half, MEMBERS, WINDOWS, 0) is None


def test_cluster_version_is_not_auto_raised_while_a_node_opts_out_or_is_offline() -> None:
    upgraded = nodes(17, 17).replay(ClusterVersionRaised(16))
    assert feature_gates.upgrade_hold(upgraded, MEMBERS, WINDOWS | {NodeId(1): 0}, 9 * WEEK) == UpgradeHold(
        17, None, held_by=(NodeId(1),)
    )
    down = upgraded.replay(NodeFenced(NodeId(2)))
    assert feature_gates.upgrade_hold(down, MEMBERS, WINDOWS, 9 * WEEK) == UpgradeHold(17, None, away=(NodeId(2),))


def test_feature_of_a_newer_cluster_version_is_rejected_while_a_downgrade_is_still_allowed() -> None:
    upgraded = nodes(17, 17).replay(ClusterVersionRaised(16))
    with pytest.raises(ClusterTooOld, match="The cluster stays at 16 for now"):
        feature_gates.check_events(upgraded, MEMBERS, [TopicAltered(1, KEEPING)])
    feature_gates.check_events(upgraded, MEMBERS, [EXCHANGE])


def test_operator_cannot_raise_the_cluster_version_beyond_node_support() -> None:
    upgraded = nodes(17, 17).replay(ClusterVersionRaised(16))
    assert feature_gates.raise_version(17, upgraded, MEMBERS) == [ClusterVersionRaised(17)]
    assert feature_gates.raise_version(16, upgraded, MEMBERS) == []
    with pytest.raises(ClusterTooOld, match="which node 1, 2 does not support"):
        feature_gates.raise_version(18, upgraded, MEMBERS)


# -- who holds it back -------------------------------------------------------------------------------------------------


def test_offline_node_still_limits_the_cluster_version() -> None:
    image = nodes(3, 2, 3).replay(NodeFenced(NodeId(2)))
    assert feature_gates.common_version(image, MEMBERS) == 2
    raised = image.replay(ClusterVersionRaised(2))
    assert not feature_gates.common_version(raised, MEMBERS)
    assert feature_gates.version_status(raised, MEMBERS) == VersionStatus(2, 3, (NodeId(2),), ())


def test_removed_node_does_not_limit_the_cluster_version() -> None:
    members = [replica(1), replica(2), replica(3)]
    image = nodes(3, 3, 1)
    assert not feature_gates.common_version(image, members)
    removed = image.replay(started(OperationKind.REMOVE_NODE, 3))
    assert feature_gates.common_version(removed, members) == 3
    assert feature_gates.version_status(removed, members) == VersionStatus(1, 3, (), ())


def test_cluster_version_is_limited_by_a_replacement_node_not_by_the_removed_node_with_its_id() -> None:
    removed = nodes(3, 3, 1).replay(started(OperationKind.REMOVE_NODE, 3))
    again = removed.replay(registration(3, id=NEW_DISK, max_cluster_version=2))
    assert feature_gates.common_version(again, [*MEMBERS, NEW_DISK]) == 2
    assert feature_gates.version_status(again, [*MEMBERS, NEW_DISK]) == VersionStatus(1, 3, (NodeId(3),), ())


def test_cluster_version_is_not_raised_until_a_node_with_a_replaced_disk_registers_again() -> None:
    """The node's earlier version says nothing about the process that runs there now."""
    image = nodes(3, 3, 3).replay(started(OperationKind.REPAIR_NODE, 3, NEW_DISK))
    assert not feature_gates.common_version(image, MEMBERS)
    assert feature_gates.version_status(image, MEMBERS) == VersionStatus(1, 3, (), (NodeId(3),))
    with pytest.raises(NotReady, match="node 3 has not registered yet"):
        feature_gates.check_events(image, MEMBERS, [EXCHANGE])
    image = image.replay(registration(3, id=NEW_DISK, max_cluster_version=2))
    assert feature_gates.common_version(image, MEMBERS) == 2


def test_cluster_version_status_lists_a_member_node_that_has_not_registered_yet() -> None:
    assert feature_gates.version_status(nodes(2), MEMBERS) == VersionStatus(1, 2, (), (NodeId(2),))


def started(kind: OperationKind, node: int, disk: ReplicaId | None = None) -> OperationStarted:
    return OperationStarted(1, kind, NodeId(node), disk, GroupId(0), NodeId(0), "", 0, moves=0, wall_ms=1)
