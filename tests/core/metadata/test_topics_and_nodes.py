"""The controller's decisions about topics and nodes: the events that it emits, and the field that each
rejection names."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftmq.common.ids import BootCount, GroupId, NodeId, PartitionId, ProducerId, ReplicaId, StoreId
from raftmq.core.metadata import nodes, topics
from raftmq.core.metadata.events import (
    ClusterVersionRaised,
    Event,
    NodeFenced,
    NodeUnfenced,
    PartitionAssigned,
    ProducerIdsAllocated,
    TopicCreated,
    TopicDeleted,
)
from raftmq.core.metadata.image import MetadataImage, NodeLoad
from raftmq.core.metadata.topics import INTERNAL_PARTITIONS, CreateTopic, TopicPolicy, create_internal_topic
from raftmq.core.partition.message_deduplication import DEFAULT_WINDOW
from raftmq.core.records.batch import partition_for_key
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import (
    AlreadyExists,
    InvalidArgument,
    NotEnoughReplicas,
    PreconditionFailed,
    RaftmqError,
    UnknownNode,
    UnknownTopic,
)
from raftmq.settings import TopicSettings
from tests.support.metadata.decisions import POLICY, cluster, registration, replayed, replica

GROUPS = TopicKind.CONSUMER_GROUPS


THREE = cluster(3)


def refused(image: MetadataImage, policy: TopicPolicy = POLICY, **wish: Any) -> RaftmqError:
    wished: dict[str, Any] = {"name": "t"} | wish
    settings = {name: wished.pop(name) for name in [*wished] if name in TopicSettings.__dataclass_fields__}
    with pytest.raises(RaftmqError) as caught:
        topics.create_topic(image, CreateTopic(**wished, settings=TopicSettings(**settings)), policy)
    return caught.value


class TestCreateTopic:
    def test_topic_is_created_with_default_settings(self) -> None:
        assert topics.create_topic(THREE, CreateTopic("t"), POLICY) == [
            TopicCreated(
                topic_id=1,
                name="t",
                replication_factor=3,
                partitions=(
                    PartitionAssigned(GroupId(1), PartitionId(0), (replica(1), replica(2), replica(3))),
                    PartitionAssigned(GroupId(2), PartitionId(1), (replica(2), replica(1), replica(3))),
                    PartitionAssigned(GroupId(3), PartitionId(2), (replica(3), replica(1), replica(2))),
                ),
                settings=TopicSettings(
                    min_in_sync_replicas=2,
                    max_batch_bytes=1024 * 1024,
                    message_id_window_ms=DEFAULT_WINDOW.age_ms,
                    message_id_window_count=DEFAULT_WINDOW.count,
                ),
            )
        ]

    def test_topic_is_created_with_the_requested_settings(self) -> None:
        settings = TopicSettings(min_in_sync_replicas=2, max_batch_bytes=2048, retention_ms=5, retention_bytes=6)
        wish = CreateTopic("t", partitions=2, replication_factor=2, settings=settings)
        (event,) = topics.create_topic(THREE, wish, POLICY)
        assert isinstance(event, TopicCreated)
        assert event.replication_factor == 2
        assert [len(partition.replicas) for partition in event.partitions] == [2, 2]
        settings = dataclasses.replace(settings, message_id_window_ms=600_000, message_id_window_count=10_000)
        assert event.settings == replayed(THREE, [event]).topics["t"].settings == settings

    @pytest.mark.parametrize(
        ("factor", "wanted", "default", "result"),
        [
            (0, 0, 0, 3),
            (0, 0, 4, 4),
            (0, 5, 4, 5),
            (3, 0, 4, 2),  # the default belongs to the default replication factor
            (4, 0, 0, 3),
            (2, 0, 0, 2),
            (1, 0, 0, 1),
        ],
    )
    def test_default_min_in_sync_replicas_is_a_majority_of_the_replication_factor(
        self, factor: int, wanted: int, default: int, result: int
    ) -> None:
        policy = TopicPolicy(replication_factor=5, min_in_sync_replicas=default)
        wish = CreateTopic("t", replication_factor=factor, settings=TopicSettings(wanted))
        (event,) = topics.create_topic(cluster(5), wish, policy)
        assert isinstance(event, TopicCreated)
        assert event.settings.min_in_sync_replicas == result

    @pytest.mark.parametrize("name", ["a", "A.b_c-9", "_x", "__consumer_timestamps", "...", "x" * 249])
    def test_valid_topic_names_are_accepted(self, name: str) -> None:
        assert topics.create_topic(THREE, CreateTopic(name), POLICY)

    @pytest.mark.parametrize(
        "name",
        [
            "",
            ".",
            "..",
            "__groups",
            "__raftmq-x",
            "a/b",
            "a b",
            "a\n",
            "\n",
            "a\0",
            "é",
            "e\u0301",
            "\u202ea",
            "x" * 250,
            "x" * 2**20,
        ],
    )
    def test_invalid_topic_names_are_rejected(self, name: str) -> None:
        error = refused(THREE, name=name)
        assert (type(error), error.field) == (InvalidArgument, "name")
        assert len(error.message) < 200

    @pytest.mark.parametrize(
        ("wish", "field"),
        [
            ({"partitions": 10_001}, "partitions"),
            ({"partitions": 2**32 - 1}, "partitions"),
            ({"partitions": -1}, "partitions"),
            ({"replication_factor": -1}, "replication_factor"),
            ({"max_batch_bytes": 1023}, "max_batch_bytes"),
            ({"max_batch_bytes": 17 * 1024 * 1024 + 1}, "max_batch_bytes"),
            ({"retention_ms": -1}, "retention"),
            ({"retention_bytes": -1}, "retention_bytes"),
            ({"retention_bytes": 2**62 + 1}, "retention_bytes"),
            ({"min_in_sync_replicas": 1}, "min_in_sync_replicas"),
            ({"min_in_sync_replicas": 4}, "min_in_sync_replicas"),
            ({"replication_factor": 2, "min_in_sync_replicas": 1}, "min_in_sync_replicas"),
        ],
    )
    def test_out_of_range_topic_settings_are_rejected(self, wish: dict[str, Any], field: str) -> None:
        error = refused(THREE, **wish)
        assert (type(error), error.field) == (InvalidArgument, field)

    @pytest.mark.parametrize(
        ("policy", "field"),
        [(TopicPolicy(topics_total_max=1), "name"), (TopicPolicy(partitions_total_max=5), "partitions")],
    )
    def test_topic_beyond_the_cluster_limits_is_rejected(self, policy: TopicPolicy, field: str) -> None:
        first = topics.create_topic(THREE, CreateTopic("first"), policy)
        error = refused(replayed(THREE, first), policy)
        assert (type(error), error.field) == (PreconditionFailed, field)
        assert "limits.max_" in error.message

    def test_replication_factor_above_the_node_count_is_rejected(self) -> None:
        error = refused(THREE, replication_factor=4)
        assert (type(error), error.field) == (PreconditionFailed, "replication_factor")

    @pytest.mark.parametrize(("image", "unreachable"), [(THREE.replay(NodeFenced(NodeId(2))), []), (THREE, [2])])
    def test_a_node_that_is_down_gets_no_replica_if_there_are_enough_others(self, image, unreachable) -> None:
        (event,) = topics.create_topic(image, CreateTopic("t", replication_factor=2), POLICY, unreachable)
        assert isinstance(event, TopicCreated)
        assert {replica.node for partition in event.partitions for replica in partition.replicas} == {1, 3}

    def test_topic_creation_needs_a_majority_of_its_replicas_up(self) -> None:
        image = THREE.replay(NodeFenced(NodeId(2)))
        wish = CreateTopic("t", 1, leader=3)
        (event,) = topics.create_topic(image, wish, POLICY)
        assert isinstance(event, TopicCreated)
        first, *others = (replica.node for replica in event.partitions[0].replicas)
        assert (first, sorted(others)) == (3, [1, 2])
        assert topics.create_topic(image, CreateTopic("t", settings=TopicSettings(min_in_sync_replicas=3)), POLICY)
        assert topics.create_topic(image, wish, POLICY, unreachable=[1, 3]), "a suspicion rejects nothing"
        with pytest.raises(NotEnoughReplicas, match=r"needs 2 nodes that are up, not 1 \(nodes \[1, 2\] are down\)"):
            topics.create_topic(image.replay(NodeFenced(NodeId(1))), wish, POLICY)

    def test_duplicate_topic_name_is_rejected(self) -> None:
        image = replayed(THREE, topics.create_topic(THREE, CreateTopic("t"), POLICY))
        error = refused(image)
        assert (type(error), error.field) == (AlreadyExists, "name")

    def test_new_topic_is_placed_on_the_least_loaded_node(self) -> None:
        one = CreateTopic("a", partitions=2, replication_factor=1)
        image = replayed(THREE, topics.create_topic(THREE, one, POLICY))
        assert image.loads == {1: NodeLoad(1, 1), 2: NodeLoad(1, 1)}
        wish = CreateTopic("b", partitions=1, replication_factor=1)
        (event,) = topics.create_topic(image, wish, POLICY)
        assert isinstance(event, TopicCreated)
        assert event.partitions == (PartitionAssigned(GroupId(3), PartitionId(0), (replica(3),)),)


class TestDeleteTopic:
    def test_topic_deletion_event_carries_the_topic_id(self) -> None:
        image = replayed(THREE, topics.create_topic(THREE, CreateTopic("t"), POLICY))
        assert topics.delete_topic(image, "t") == [TopicDeleted(1)]

    @pytest.mark.parametrize("name", ["t", "", "x" * 2**20])
    def test_deleting_an_unknown_topic_is_rejected(self, name: str) -> None:
        with pytest.raises(UnknownTopic) as caught:
            topics.delete_topic(THREE, name)
        assert len(caught.value.message) < 300

    def test_deleting_an_internal_topic_is_rejected(self) -> None:
        with pytest.raises(InvalidArgument) as caught:
            topics.delete_topic(THREE, "__groups")
        assert caught.value.field == "name"


class TestRegisterNode:
    def test_new_node_is_registered(self) -> None:
        assert nodes.register_node(THREE, registration(4)) == [registration(4)]

    def test_unchanged_node_registration_emits_no_event(self) -> None:
        assert nodes.register_node(THREE, registration(2)) == []

    @pytest.mark.parametrize(
        "change",
        [
            {"boot_count": BootCount(2)},
            {"host": "elsewhere"},
            {"client_port": 1},
            {"peer_host": "elsewhere"},
            {"peer_port": 1},
            {"http_port": 0},
            {"rack": "r"},
            {"max_cluster_version": 2},
        ],
    )
    def test_changed_node_registration_emits_an_event(self, change: dict[str, Any]) -> None:
        assert nodes.register_node(THREE, registration(2, **change)) == [registration(2, **change)]

    def test_unchanged_registration_of_a_fenced_node_emits_no_event(self) -> None:
        assert nodes.register_node(THREE.replay(NodeFenced(NodeId(2))), registration(2)) == []

    def test_registration_with_a_replaced_disk_is_rejected(self) -> None:
        with pytest.raises(
            PreconditionFailed, match=r"disk id abc2, but now reports 63: its disk was replaced"
        ) as caught:
            nodes.register_node(THREE, registration(2, id=ReplicaId(NodeId(2), StoreId(0x63))))
        assert caught.value.field == "id.store"

    def test_node_registration_with_a_lower_boot_count_is_rejected_as_an_older_disk_copy(self) -> None:
        image = THREE.replay(registration(2, boot_count=BootCount(9)))
        with pytest.raises(PreconditionFailed, match="older copy"):
            nodes.register_node(image, registration(2, boot_count=BootCount(8)))

    def test_registration_below_the_cluster_version_is_rejected(self) -> None:
        image = replayed(MetadataImage(), [registration(1, max_cluster_version=2), ClusterVersionRaised(2)])
        with pytest.raises(PreconditionFailed, match="upgrade"):
            nodes.register_node(image, registration(2, max_cluster_version=1))

    @pytest.mark.parametrize(
        ("change", "field"),
        [
            ({"id": ReplicaId(NodeId(0), StoreId(1))}, "id.node"),
            ({"id": ReplicaId(NodeId(2**31), StoreId(1))}, "id.node"),
            ({"id": ReplicaId(NodeId(4), StoreId(0))}, "id.store"),
            ({"id": ReplicaId(NodeId(4), StoreId(2**63))}, "id.store"),
            ({"boot_count": 0}, "boot"),
            ({"host": ""}, "host"),
            ({"host": "x" * 254}, "host"),
            ({"peer_host": ""}, "peer_host"),
            ({"rack": "x" * 254}, "rack"),
            ({"client_port": 0}, "client_port"),
            ({"peer_port": 65536}, "peer_port"),
            ({"http_port": -1}, "http_port"),
        ],
    )
    def test_invalid_node_registration_is_rejected_naming_the_field(self, change: dict[str, Any], field: str) -> None:
        with pytest.raises(InvalidArgument) as caught:
            nodes.register_node(THREE, registration(4, **change))
        assert caught.value.field == field


class TestFencing:
    def test_fencing_and_unfencing_a_node_are_idempotent(self) -> None:
        two = NodeId(2)
        assert nodes.set_fenced(THREE, two, False) == []
        assert nodes.set_fenced(THREE, two, True) == [NodeFenced(two)]
        fenced = THREE.replay(NodeFenced(two))
        assert nodes.set_fenced(fenced, two, True) == []
        assert nodes.set_fenced(fenced, two, False) == [NodeUnfenced(two)]

    def test_fencing_or_allocating_ids_for_an_unknown_node_is_rejected(self) -> None:
        for fenced in (True, False):
            with pytest.raises(UnknownNode):
                nodes.set_fenced(THREE, NodeId(4), fenced)
        with pytest.raises(UnknownNode):
            nodes.allocate_producer_ids(THREE, NodeId(4))


def test_producer_ids_are_allocated_in_disjoint_blocks() -> None:
    image = THREE
    blocks = []
    for node in (1, 3, 1):
        (event,) = nodes.allocate_producer_ids(image, NodeId(node))
        image = image.replay(event)
        blocks.append(event)
    assert blocks == [
        ProducerIdsAllocated(NodeId(node), ProducerId(first), 1000) for node, first in ((1, 1), (3, 1001), (1, 2001))
    ]


wishes = st.one_of(
    st.tuples(st.just("create"), st.sampled_from("abc"), st.integers(0, 4), st.integers(0, 3)),
    st.tuples(st.just("delete"), st.sampled_from("abc")),
    st.tuples(st.just("register"), st.integers(1, 4), st.integers(1, 3)),
    st.tuples(st.just("fence"), st.integers(1, 4)),
    st.tuples(st.just("unfence"), st.integers(1, 4)),
    st.tuples(st.just("allocate"), st.integers(1, 4)),
)


def decided(image: MetadataImage, wish: tuple[Any, ...]) -> list[Event]:
    match wish:
        case ("create", name, partitions, factor):
            return topics.create_topic(image, CreateTopic(name, partitions, factor), POLICY)
        case ("delete", name):
            return topics.delete_topic(image, name)
        case ("register", node, boot):
            return nodes.register_node(image, registration(node, boot_count=BootCount(boot)))
        case ("fence", node):
            return nodes.set_fenced(image, NodeId(node), True)
        case ("unfence", node):
            return nodes.set_fenced(image, NodeId(node), False)
        case _:
            return nodes.allocate_producer_ids(image, NodeId(wish[1]))


@example([("register", 1, 1), ("create", "a", 1, 1), ("delete", "a"), ("create", "b", 1, 1)])
@given(st.lists(wishes, max_size=40))
def test_random_controller_requests_keep_metadata_consistent_and_never_reuse_raft_group_ids(
    script: list[tuple[Any, ...]],
) -> None:
    image = MetadataImage()
    used: list[int] = []
    for wish in script:
        try:
            happened = decided(image, wish)
        except RaftmqError:
            continue
        for event in happened:
            image = image.replay(event)
            if isinstance(event, TopicCreated):
                used.extend(partition.group for partition in event.partitions)
        # A wish that is fulfilled gives no more events, except one that asks for more each time.
        if wish[0] in ("register", "fence", "unfence"):
            assert decided(image, wish) == []
        in_topics = sorted(partition.group for topic in image.topics.values() for partition in topic.partitions)
        assert in_topics == sorted(image.groups)
    assert used == list(range(1, image.next_group_id))


@pytest.mark.parametrize("nodes", [2, 3, 4])
@pytest.mark.parametrize("name", ["team-{}", "worker{}", "billing-{:02}"])
def test_similarly_named_consumer_groups_spread_over_all_coordinators(nodes: int, name: str) -> None:
    """A poor spread would put all of them on one of two nodes, or on two of four."""
    (created,) = create_internal_topic(cluster(nodes), GROUPS, replicas=2)
    assert isinstance(created, TopicCreated)
    found = [partition_for_key(name.format(number).encode(), INTERNAL_PARTITIONS) for number in range(24)]
    assert {created.partitions[partition].replicas[0].node for partition in found} == set(range(1, nodes + 1))


def test_consumer_groups_topic_is_created_while_one_node_is_down() -> None:
    image = replayed(THREE, [NodeFenced(NodeId(2))])
    (created,) = create_internal_topic(image, GROUPS, replicas=3)
    assert isinstance(created, TopicCreated)
    assert (created.replication_factor, created.settings.min_in_sync_replicas) == (3, 2)
    assert all(len(partition.replicas) == 3 for partition in created.partitions)
    with pytest.raises(NotEnoughReplicas):
        create_internal_topic(replayed(image, [NodeFenced(NodeId(3))]), GROUPS, replicas=3)


def test_consumer_groups_topic_is_placed_on_a_majority_of_live_nodes() -> None:
    image = replayed(cluster(5), [NodeFenced(NodeId(node)) for node in (1, 2, 3)])
    (created,) = create_internal_topic(image, GROUPS, replicas=3)
    assert isinstance(created, TopicCreated)
    for partition in created.partitions:
        assert {4, 5} <= {replica.node for replica in partition.replicas}
