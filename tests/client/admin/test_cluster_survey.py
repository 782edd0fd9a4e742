"""Tests how a cluster survey queries the nodes and merges their conflicting views."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

import raftmq
from raftmq import errors
from raftmq.client.admin.cluster import Survey, merge_descriptions
from raftmq.client.types import (
    ClusterDescription,
    ClusterNodeDescription,
    NodeDescription,
    NodeLink,
    NodeView,
    PartitionDescription,
    TopicDescription,
)
from raftmq.health.types import ClusterVersion
from tests.support.client.cluster import Cluster, Fault

VERSION = ClusterVersion(17, 17)


def view(
    node: int,
    controller: int | None,
    epoch: int = 4,
    *,
    cut: Sequence[int] = (),
    leader: int | None = 3,
    index: int = 9,
) -> ClusterDescription:
    """Return the view of one of three nodes, which reaches all others except those in `cut`."""
    nodes = tuple(
        ClusterNodeDescription(NodeDescription(one, "h", one, "", False), 1, 0, 0, 1, controller_voter=True)
        for one in (1, 2, 3)
    )
    links = tuple(NodeLink(one, one not in cut, one not in cut) for one in (1, 2, 3) if one != node)
    partition = PartitionDescription(0, 1, leader, epoch, (1, 2, 3), (leader,) if leader else ())
    return ClusterDescription(
        "c", "local", nodes, controller, epoch, (TopicDescription("orders", 1, (partition,), 3, 2, 1024),),
        VERSION,
        view=NodeView(node, f"0.{node}", links, index),
    )  # fmt: skip


def test_cluster_status_lists_a_broken_link_in_both_directions_and_still_shows_the_leaders() -> None:
    survey = Survey({1: view(1, None, 0, cut=[2], leader=None), 2: view(2, 2, cut=[1]), 3: view(3, 2)}, {})
    assert survey.lost == ((1, 2), (2, 1))
    assert (survey.cluster.controller, survey.cluster.controller_epoch) == (2, 4)
    [orders] = survey.cluster.topics
    assert (orders.partitions[0].leader, orders.partitions[0].in_sync) == (3, (3,))
    assert [node.led_partitions for node in survey.cluster.nodes] == [0, 0, 1]
    assert [node.software_version for node in survey.cluster.nodes] == ["0.1", "0.2", "0.3"]


def test_cluster_status_shows_no_leader_if_it_died_or_stepped_down_despite_one_nodes_stale_view() -> None:
    """Two of three nodes died and the last one stepped down, but a fourth node does not know that yet."""
    left = view(1, None, 0, cut=[2, 3], leader=None)
    believer = view(4, 1, 7, cut=[2, 3], leader=2, index=3)
    survey = Survey({1: left, 4: believer}, {2: "", 3: ""})
    assert survey.cluster.controller is None
    assert survey.cluster.topics[0].partitions[0].leader is None, "node 2 is dead, and nobody hears it"
    assert survey.lost == (), "nothing is cut between nodes that run"


def test_cluster_status_shows_the_controller_if_other_nodes_reach_it_but_the_client_cannot() -> None:
    survey = Survey({1: view(1, 2), 3: view(3, 2)}, {2: "no answer"})
    assert survey.cluster.controller == 2
    assert survey.indirectly_heard_nodes == {2}


def test_cluster_status_merged_from_all_nodes_uses_the_newest_metadata_if_there_is_no_controller() -> None:
    old = view(1, None, index=3)
    new = view(2, None, index=8)
    assert merge_descriptions({1: old, 2: new}).nodes[1].software_version == "0.2"
    empty = ClusterDescription("c", "local", (), None, 0, (), VERSION, view=NodeView(4, "0.4"))
    assert len(merge_descriptions({1: old, 4: empty}).nodes) == 3


async def test_cluster_status_lists_a_requested_node_as_unresponsive_if_no_other_node_can_reach_it(
    cluster: Cluster,
) -> None:
    cluster.script("DescribeCluster", None, None, Fault(refuse=raftmq.Unavailable("node 7 is unknown")))
    async with raftmq.connect(cluster.addresses) as client:
        survey = await client.cluster.survey(named=[1, 2, 7])
    assert sorted(survey.views) == [1, 2]
    assert list(survey.silent) == [7]
    assert "node 7 is unknown" in survey.silent[7]
    assert cluster.count("DescribeCluster") == 3


async def test_describing_all_cluster_nodes_raises_not_ready_if_every_node_answers_not_ready(cluster: Cluster) -> None:
    refused = Fault(refuse=errors.NotReady("still starting"))
    cluster.script("DescribeCluster", *[refused] * 10)
    async with raftmq.connect(cluster.addresses) as client:
        with pytest.raises(errors.NotReady, match="still starting"):
            await client.cluster.survey()
