"""A restore plan places the replicas and determines the restored cluster's identity."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest

from raftmq.common.ids import GroupId, NodeId, ProducerId, ReplicaId, StoreId
from raftmq.config import ClusterConfig
from raftmq.core.metadata import events
from raftmq.core.metadata.events import OperationKind
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.topics import AlterTopic, TopicPolicy, alter_topic
from raftmq.core.records.state_machine import TopicKind
from raftmq.node.backup.restore_plan import RestorePlan, plan
from raftmq.node.backup.stages import added_partitions, split_into_stages
from tests.node.backup.cluster import config, created, disk, registered


def image(*happened: events.Event) -> MetadataImage:
    """Return the image of three registered nodes after these events."""
    return replay_all(MetadataImage(), (*(registered(number) for number in (1, 2, 3)), *happened))


def replay_all(known: MetadataImage, happened: Iterable[events.Event]) -> MetadataImage:
    for event in happened:
        known = known.replay(event)
    return known


def planned(known: MetadataImage, cluster: ClusterConfig, restore_id: str = "one") -> RestorePlan:
    return plan("b" * 32, restore_id, known, (), cluster, 1_800_000_000_000)


def nodes_of(plan: RestorePlan, topic: str) -> list[list[int]]:
    return [[replica.node for replica in partition.replicas] for partition in plan.image.topics[topic].partitions]


ORDERS = created(1, "orders", 1, 2, 3)


def test_restore_keeps_the_replica_placement_but_gives_every_node_a_new_disk_id() -> None:
    new = planned(image(ORDERS), config(1, 2, 3, 4))
    assert nodes_of(new, "orders") == [[1, 2, 3]] * 3
    assert set(new.members(GroupId(1)).voters) == {new.disks[NodeId(n)] for n in (1, 2, 3)}
    assert not set(new.disks.values()) & {disk(number) for number in (1, 2, 3)}
    assert sorted(new.image.nodes) == [1, 2, 3, 4]


@pytest.mark.parametrize(("numbers", "replicas", "least"), [((1,), 1, 1), ((2, 3), 2, 2), ((7, 8, 9, 10), 3, 2)])
def test_restore_onto_other_nodes_adapts_placement_and_replication_factor(
    numbers: tuple[int, ...], replicas: int, least: int
) -> None:
    new = planned(image(ORDERS), config(*numbers))
    held = nodes_of(new, "orders")
    assert all(len(set(nodes)) == replicas and set(nodes) <= set(numbers) for nodes in held)
    assert new.image.topics["orders"].settings.min_in_sync_replicas == least, "records can be written"
    assert sorted(new.image.nodes) == sorted(numbers)
    assert all(replica.node in numbers for replica in new.controller.all)
    altered = replay_all(new.image, alter_topic(new.image, AlterTopic("orders", partitions=4), TopicPolicy()))
    assert len(altered.topics["orders"].partitions[3].replicas) == replicas


def test_restore_onto_seven_nodes_makes_five_metadata_voters_and_two_learners() -> None:
    new = planned(image(), config(*range(1, 8)))
    assert [member.node for member in sorted(new.controller.voters)] == [1, 2, 3, 4, 5]
    assert [member.node for member in sorted(new.controller.learners)] == [6, 7]


def test_restore_plan_is_deterministic_and_its_cluster_id_is_unique() -> None:
    known = image(ORDERS)
    cluster = config(1, 2, 3)
    mine = planned(known, cluster)
    assert planned(known, cluster) == mine
    assert mine.formation.has_cluster_name("new")
    others = [
        planned(known, cluster, "two"),
        planned(known, config(1, 2, 3, name="other")),
        planned(known, config(1, 2, 3, 4)),
        planned(known, cluster.model_copy(update={"nodes": (*cluster.nodes[:2], _moved(cluster))})),
        plan("c" * 32, "one", known, (), cluster, 1_800_000_000_000),
    ]
    ids = {one.formation.cluster_id for one in (mine, *others)}
    assert len(ids) == 6
    assert not set(mine.disks.values()) & {one for other in others for one in other.disks.values()}


def _moved(cluster: ClusterConfig) -> object:
    """Return the third node with another client port, which the metadata records."""
    return cluster.nodes[2].model_copy(update={"client_port": 9999})


def test_restore_ends_running_operations_and_unfences_all_nodes() -> None:
    target = ReplicaId(NodeId(4), StoreId(104))
    drain = events.OperationStarted(1, OperationKind.DRAIN_NODE, NodeId(3), disk(3), GroupId(0), NodeId(0), "", 0, 1, 5)
    new = planned(
        image(
            ORDERS, registered(4), drain, events.MoveBegun(1, GroupId(2), disk(3), target), events.NodeFenced(NodeId(2))
        ),
        config(1, 2, 3),
    )
    assert new.image.running_operations() == []
    assert all(partition.move is None for partition in new.image.topics["orders"].partitions)
    assert not any(node.leaving or node.fenced for node in new.image.nodes.values())


def test_restore_does_not_reuse_producer_topic_or_group_ids() -> None:
    known = image(ORDERS, events.ProducerIdsAllocated(NodeId(1), ProducerId(1), 1000), events.TopicDeleted(1))
    new = planned(known, config(1)).image
    assert (new.next_producer_id, new.next_topic_id, new.next_group_id) == (1001, 2, 4)


def test_backup_reads_offsets_first_and_transaction_coordinators_last() -> None:
    coordinators = replace(created(1, "__a", 1), kind=TopicKind.TRANSACTIONS)
    groups = replace(created(2, "__z", 2), kind=TopicKind.CONSUMER_GROUPS)
    tasks = added_partitions(image(coordinators, groups, created(3, "orders", 3, 4)), [], with_new_topics=True)
    assert [[one.topic.name for one in stage] for stage in split_into_stages(tasks)] == [
        ["__z"],
        ["orders", "orders"],
        ["__a"],
    ]
