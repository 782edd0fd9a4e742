"""The Cluster service for operators. Replica states come from three real replicas that run in virtual time."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import cast

import pytest

from raftmq.client.net import protobuf_conversion
from raftmq.client.types import ClusterVersion, VersionHold
from raftmq.common import rpc_methods
from raftmq.common.auth.principals import ANONYMOUS, Caller
from raftmq.common.ids import CONTROLLER_GROUP, BootCount, GroupId, NodeId, ReplicaId, StoreId
from raftmq.core.metadata.feature_gates import UpgradeHold
from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.errors import Unavailable
from raftmq.node.broker import CallDispatcher, Forwarder
from raftmq.node.broker.cluster_service import OtherNodes, SecurityStatus
from raftmq.node.coordinator.group_coordinator import Coordinator
from raftmq.node.replica.replica import Replica
from raftmq.v1 import cluster_pb2
from raftmq.version import __version__
from tests.node.broker.cluster import Node, rejection, running, services
from tests.node.broker.fakes import (
    CLUSTER_ID,
    TERM,
    FakeCluster,
    FakeGroup,
    FakeHost,
    image_of,
    topic_record,
)
from tests.node.coordinator.fakes import GroupsHost, ManualClock
from tests.support.replica.world import World

LIST_REPLICAS = "/raftmq.v1.Cluster/ListReplicas"


async def no_forward(node: NodeId, method: str, request: bytes, remaining_ms: int, caller: Caller) -> bytes:
    raise AssertionError(f"{method} was handed to node {node}")


@pytest.fixture
def world() -> World:
    """A group of three replicas with three batches, all logs equal."""
    world = World().create_group()
    leader = world.elect()
    for value in (b"a", b"b", b"c"):
        assert world.produce(leader, value, value) is not None
        assert world.run(5_000, world.equal)
    return world


def dispatcher_of(world: World, number: int) -> CallDispatcher:
    """The services of one node of `world`, whose only partition is "things"/0."""
    host = FakeHost(number, {1: 1})
    host.replicas = world.nodes[NodeId(number)].replicas  # type: ignore[assignment]
    cluster = FakeCluster(number, image_of(topic_record("things", [1])), controller_node=None)
    store = world.nodes[NodeId(number)].store
    clock = ManualClock()
    coordinator = Coordinator(GroupsHost(host.leads), host.scheduler, lambda: cluster.image, lambda: True, clock)
    dispatcher, _ = services(
        host,
        cluster,
        store=store,
        coordinator=coordinator,
        clock=clock,
        forwarder=Forwarder(no_forward),
        rng=Random(1),
        nodes=OtherNodes(NodeId(number)),
        security=SecurityStatus(),
    )
    return dispatcher


async def states(world: World, number: int, *topics: str, at: int = 0) -> list[cluster_pb2.ReplicaState]:
    request = cluster_pb2.ListReplicasRequest(topics=topics, at_log_index=at)
    data = await dispatcher_of(world, number).serve(LIST_REPLICAS, request.SerializeToString(), None, ANONYMOUS)
    return list(cluster_pb2.ListReplicasResponse.FromString(data).replicas)


async def test_leader_reports_its_replica_state_and_follower_lag(world: World) -> None:
    [state] = await states(world, 1)
    last = world.group(1).node.last_index
    assert state.chain_hash == world.group(1).end_chain_hash
    assert state.log_bytes > 0
    state.ClearField("chain_hash")
    state.ClearField("log_bytes")
    assert state == cluster_pb2.ReplicaState(
        topic="things",
        partition=0,
        group_id=1,
        role="leader",
        term=1,
        leader_node_id=1,
        last_index=last,
        persisted_index=last,
        commit_index=last,
        applied_index=last,
        log_start_offset=0,
        log_end_offset=6,
        high_watermark=6,
        in_sync=[1, 2, 3],
        lag={2: 0, 3: 0},
        chain_index=last,
    )


async def test_follower_reports_the_same_log_hash_as_its_leader_and_no_lag_of_other_replicas(world: World) -> None:
    [leader], [follower] = await states(world, 1), await states(world, 2)
    assert (follower.chain_hash, follower.chain_index) == (leader.chain_hash, leader.chain_index)
    assert (follower.role, follower.leader_node_id, list(follower.in_sync), dict(follower.lag)) == (
        "follower", 1, [], {},
    )  # fmt: skip


async def test_cumulative_log_hash_at_an_index_is_the_same_from_memory_and_from_disk(world: World) -> None:
    group = world.group(1)
    last = group.node.last_index
    held = [(await states(world, 1, at=index))[0] for index in range(1, last + 1)]
    assert [state.chain_index for state in held] == list(range(1, last + 1))
    assert len({state.chain_hash for state in held}) == last
    group.trim_tail(0)
    assert group.tail.first_index > 1
    read = [(await states(world, 1, at=index))[0] for index in range(1, last + 1)]
    assert [state.chain_hash for state in read] == [state.chain_hash for state in held]


async def test_replica_state_query_past_the_log_end_returns_the_log_hash_at_the_commit_index(world: World) -> None:
    [state] = await states(world, 2, at=2**63)
    assert state.chain_index == state.commit_index
    assert state.chain_hash == world.group(2).end_chain_hash


async def test_replica_with_an_empty_log_reports_a_log_hash_of_zero() -> None:
    world = World().create_group()
    [state] = await states(world, 3)
    assert (state.chain_index, state.chain_hash) == (0, bytes(8))


async def test_leader_reports_a_lagging_follower(world: World) -> None:
    world.cut_off(3)
    world.produce(1, b"d", min_in_sync=2)
    world.run(500)
    [state] = await states(world, 1)
    assert dict(state.lag) == {2: 0, 3: 1}


@pytest.mark.parametrize(
    ("topics", "count"), [((), 1), (("things",), 1), (("nope",), 0), (("",), 0), (("nope", "things"), 1)]
)
async def test_list_replicas_filters_by_topic(world: World, topics: tuple[str, ...], count: int) -> None:
    assert len(await states(world, 1, *topics)) == count


async def test_describe_cluster_works_without_any_leader(node: Node) -> None:
    node.cluster.controller_node = None
    node.host.leaders.clear()
    answer = await node.operators.DescribeCluster(cluster_pb2.DescribeClusterRequest())
    assert (answer.controller_node_id, answer.controller_epoch) == (0, 0)
    assert [node.info.node_id for node in answer.nodes] == [1, 2, 3]
    assert [node.led_partitions for node in answer.nodes] == [0, 0, 0]
    assert {p.leader_node_id for topic in answer.topics for p in topic.partitions} == {0}


async def test_describe_cluster_reports_nodes_topics_and_leaders(node: Node) -> None:
    node.host.replicas.held[CONTROLLER_GROUP] = cast(Replica, FakeGroup())
    answer = await node.operators.DescribeCluster(cluster_pb2.DescribeClusterRequest())
    assert (answer.header.cluster_id, answer.cluster_name) == (CLUSTER_ID, "test")
    assert (answer.controller_node_id, answer.controller_epoch) == (1, 4)
    first, second, third = answer.nodes
    assert (first.info.host, first.info.port, first.info.rack, first.info.fenced) == (
        "127.0.0.1",
        9401,
        "rack-1",
        False,
    )
    assert (first.boot_count, first.led_partitions, first.replicas) == (3, 3, 4)
    assert (second.led_partitions, second.replicas) == (1, 4)
    assert [node.controller_voter for node in answer.nodes] == [True, True, True]
    assert first.last_heard.ToMilliseconds() == 0
    assert second.last_heard.ToMilliseconds() == 25
    assert not third.HasField("last_heard"), "it was never heard"
    assert [node.disk_level for node in answer.nodes] == [
        cluster_pb2.DISK_LEVEL_AMPLE, cluster_pb2.DISK_LEVEL_LOW, cluster_pb2.DISK_LEVEL_UNSPECIFIED
    ]  # fmt: skip
    [orders, single] = answer.topics
    assert [(p.leader_node_id, p.leader_epoch, list(p.in_sync)) for p in orders.partitions] == [
        (1, TERM, [1, 2]),
        (2, TERM, [1, 2]),
        (1, TERM, [1, 2]),
    ]
    assert single.max_batch_bytes == 4096


async def test_describe_cluster_returns_the_view_of_the_requested_node() -> None:
    async with running(1, 2) as nodes:
        gone = ReplicaId(NodeId(3), StoreId(9))
        for method, request, kind in (
            ("DescribeCluster", cluster_pb2.DescribeClusterRequest(node_id=2), cluster_pb2.DescribeClusterResponse),
            ("ListReplicas", cluster_pb2.ListReplicasRequest(node_id=2), cluster_pb2.ListReplicasResponse),
        ):
            answer = await getattr(nodes[0].operators, method)(request)
            assert isinstance(answer, kind)
            assert answer.header.node_id == 2, "it was handed on"
        answer = await nodes[0].operators.DescribeCluster(cluster_pb2.DescribeClusterRequest())
        assert answer.view.software_version == __version__
        assert [(link.node_id, link.connected, link.heard) for link in answer.view.links] == [
            (2, True, True), (3, False, False),
        ]  # fmt: skip
        known = nodes[0].cluster.image
        left = {node: one for node, one in known.nodes.items() if node != 3}
        nodes[0].cluster.image = replace(known, nodes=left, removed=frozenset({gone}))
        answer = await nodes[0].operators.DescribeCluster(cluster_pb2.DescribeClusterRequest())
        assert [link.node_id for link in answer.view.links] == [2], (
            "cluster.yml may go on naming a node that was removed"
        )
        assert list(answer.removed_node_ids) == [3]


async def test_describe_cluster_is_forwarded_once_and_only_to_known_nodes() -> None:
    async with running(1, 2) as nodes:
        request = cluster_pb2.DescribeClusterRequest(node_id=9)
        error = await rejection(nodes[0].operators.DescribeCluster(request))
        assert (error.reason, error.field) == ("UNKNOWN_NODE", "node_id")
        request.node_id = 1
        with pytest.raises(Unavailable, match="but it reached node 2"):
            await nodes[1].calls.serve(
                rpc_methods.DESCRIBE_CLUSTER.path, request.SerializeToString(), None, ANONYMOUS, forwarded=True
            )


async def test_leadership_of_an_internal_topic_can_be_transferred(node: Node) -> None:
    await node.cluster.ensure_groups_topic(1_000)
    node.host.leaders[GroupId(102)] = node.host.me.node
    request = cluster_pb2.TransferLeaderRequest(topic=GROUPS_TOPIC, partition=1, to_node_id=2)
    await node.operators.TransferLeader(request)
    assert node.host.transfers == [(102, 2)]


async def test_cluster_version_lists_the_nodes_that_block_an_upgrade(node: Node) -> None:
    known = dict(node.cluster.image.nodes)
    known[NodeId(1)] = replace(known[NodeId(1)], max_cluster_version=3)
    known[NodeId(2)] = replace(known[NodeId(2)], max_cluster_version=2, fenced=True)
    known[NodeId(3)] = replace(known[NodeId(3)], max_cluster_version=3, boot_count=BootCount(0))
    node.cluster.image = replace(node.cluster.image, nodes=known, cluster_version=2)
    answer = await node.operators.DescribeCluster(cluster_pb2.DescribeClusterRequest())
    assert [node.max_cluster_version for node in answer.nodes] == [3, 2, 3]
    expected = cluster_pb2.ClusterVersion(version=2, newest=3, behind_node_ids=[2], unheard_node_ids=[3])
    assert answer.version == expected
    description = protobuf_conversion.cluster(answer)
    assert description.version == ClusterVersion(2, 3, (2,), (3,))
    assert [node.max_cluster_version for node in description.nodes] == [3, 2, 3]


async def test_describe_cluster_shows_a_postponed_cluster_version_upgrade_until_an_operator_raises_it(
    node: Node,
) -> None:
    node.cluster.upgrade.held = UpgradeHold(7, 90_000)
    answer = await node.operators.DescribeCluster(cluster_pb2.DescribeClusterRequest())
    version = protobuf_conversion.cluster(answer).version
    assert version is not None
    assert version.hold == VersionHold(7, 90_000)
    node.cluster.upgrade.held = UpgradeHold(7, None, (NodeId(2),), (NodeId(3),))
    checked = await node.operators.RaiseClusterVersion(
        cluster_pb2.RaiseClusterVersionRequest(version=7, validate_only=True)
    )
    assert protobuf_conversion.cluster_version(checked.version).hold == VersionHold(7, None, (2,), (3,))
    raised = await node.operators.RaiseClusterVersion(cluster_pb2.RaiseClusterVersionRequest(version=7))
    assert not raised.version.HasField("hold")
    assert node.cluster.upgrade.finished == [(7, True), (7, False)]
