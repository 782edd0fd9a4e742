"""Concurrent cluster operations take account of the replicas that the others are moving."""

from __future__ import annotations

import pytest

from raftmq.common.ids import GroupId, NodeId
from raftmq.core.metadata import cluster_operations, nodes, topics
from raftmq.core.metadata.cluster_operations import MOVES_AT_ONCE, SMALL_MOVES_AT_ONCE, SMALL_REPLICA_BYTES
from raftmq.core.metadata.events import MoveBegun
from raftmq.core.metadata.image import MetadataImage, OperationRecord, PartitionRecord
from raftmq.core.metadata.topics import CreateTopic
from raftmq.errors import PreconditionFailed
from tests.support.metadata.decisions import POLICY, cluster, registration, replayed

SOURCE = NodeId(1)
TARGET = NodeId(4)


def partition(image: MetadataImage) -> PartitionRecord:
    return image.topics["orders"].partitions[0]


def draining(image: MetadataImage) -> OperationRecord:
    return image.running_operations()[-1]


@pytest.fixture
def moving() -> MetadataImage:
    """Five nodes; a replica moves from node 1 to node 4, which holds none yet."""
    image = cluster(5)
    image = replayed(image, topics.create_topic(image, CreateTopic("orders", partitions=1), POLICY))
    assert TARGET not in {replica.node for replica in partition(image).replicas}
    in_sync = {partition(image).group: [NodeId(1), NodeId(2), NodeId(3)]}
    return replayed(image, cluster_operations.move_replica(image, "orders", 0, SOURCE, TARGET, in_sync, 1))


def drained(image: MetadataImage) -> MetadataImage:
    in_sync = {partition(image).group: [NodeId(1), NodeId(2), NodeId(3)]}
    return replayed(image, cluster_operations.drain_node(image, TARGET, in_sync, 2))


def next_moves(image: MetadataImage) -> list[MoveBegun]:
    moves = cluster_operations.next_moves(image, draining(image))
    return [move for move in moves if isinstance(move, MoveBegun)]


def test_node_decommission_waits_for_an_incoming_replica_move_then_moves_that_replica_away(
    moving: MetadataImage,
) -> None:
    image = drained(moving)
    assert cluster_operations.partitions_left_to_move(image, draining(image)), (
        "it is not over before that one has gone too"
    )
    assert not cluster_operations.next_moves(image, draining(image))
    image = replayed(image, cluster_operations.complete_move(image, partition(image).group))
    (begun,) = next_moves(image)
    assert begun.source.node == TARGET
    assert begun.target.node in (1, 5)


def test_a_node_is_not_removed_while_a_replica_is_being_moved_to_it(moving: MetadataImage) -> None:
    image = drained(moving)
    image = replayed(image, cluster_operations.end_operation(image, draining(image).id, 3))
    with pytest.raises(PreconditionFailed, match="holds or is receiving"):
        cluster_operations.remove_node(image, TARGET, 4)
    image = replayed(image, cluster_operations.abandon_move(image, partition(image).group))
    assert cluster_operations.remove_node(image, TARGET, 5)


def in_sync(image: MetadataImage) -> dict[GroupId, list[NodeId]]:
    return {
        partition.group: [replica.node for replica in partition.replicas]
        for topic in image.topics.values()
        for partition in topic.partitions
    }


@pytest.mark.parametrize("second_has_a_replica", [True, False])
def test_two_drains_cannot_count_on_the_same_free_node(second_has_a_replica: bool) -> None:
    image = cluster(5)
    image = replayed(image, topics.create_topic(image, CreateTopic("orders", 1, 4), POLICY))
    first, holder, *_ = holders = [replica.node for replica in partition(image).replicas]
    (free,) = image.nodes.keys() - holders
    image = replayed(image, cluster_operations.drain_node(image, first, in_sync(image), 1))
    with pytest.raises(PreconditionFailed, match="only 3 nodes would remain that are not drained, but orders has 4"):
        cluster_operations.drain_node(image, holder if second_has_a_replica else free, in_sync(image), 2)


def test_node_decommission_moves_other_replicas_while_one_partition_has_no_target_node() -> None:
    image = cluster(4)
    for name, replicas in (("everywhere", 4), ("orders", 2)):
        image = replayed(image, topics.create_topic(image, CreateTopic(name, 4, replicas), POLICY))
    image = replayed(image, [registration(5)])
    image = replayed(image, cluster_operations.drain_node(image, SOURCE, in_sync(image), 1))
    image = replayed(image, nodes.set_fenced(image, NodeId(5), True))
    begun = next_moves(image)
    assert begun, "two of these have a node that is live and free"
    assert {image.groups[move.group][0] for move in begun} == {"orders"}


@pytest.mark.parametrize(("small", "unknown"), [(0, 0), (5, 10), (50, 0)])
def test_node_decommission_limits_concurrent_moves_of_large_and_small_replicas_separately(
    small: int, unknown: int
) -> None:
    image = cluster(3)
    image = replayed(image, topics.create_topic(image, CreateTopic("orders", 60, 3), POLICY))
    image = replayed(image, [registration(4)])
    image = replayed(image, cluster_operations.drain_node(image, SOURCE, in_sync(image), 1))
    groups = sorted(image.groups, reverse=True)
    size = dict.fromkeys(groups[: 60 - unknown], SMALL_REPLICA_BYTES) | dict.fromkeys(groups[:small], 1000)
    begun = cluster_operations.next_moves(image, draining(image), size)
    image = replayed(image, begun)
    are_small = [partition.group in groups[:small] for partition in image.moving_partitions(draining(image).id)]
    assert (are_small.count(False), are_small.count(True)) == (MOVES_AT_ONCE, min(small, SMALL_MOVES_AT_ONCE))
    assert not cluster_operations.next_moves(image, draining(image), size)
