"""Changing a topic's replication factor, on whole nodes under virtual time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from raftmq.common.ids import CONTROLLER_GROUP, NodeId
from raftmq.core.metadata.image import OperationState, TopicRecord
from raftmq.core.metadata.min_in_sync import fit_to_replicas
from raftmq.core.metadata.topics import AlterTopic
from raftmq.errors import DeadlineExceeded, PreconditionFailed
from raftmq.settings import TOPIC_SETTINGS, TopicSettings
from raftmq.testing.sim.world.node import PEER_PORT
from tests.node.controller.nodes import Nodes, running
from tests.support.controller.operations import TIMEOUT_MS, ask, until_over

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster() -> Iterator[Nodes]:
    with running(nodes=5) as nodes:
        yield nodes


def topic_of(cluster: Nodes, name: str = "orders") -> TopicRecord:
    return cluster.image(cluster.leader()).topics[name]


def change(cluster: Nodes, factor: int) -> TopicRecord:
    operation = until_over(cluster, ask(cluster, "change_replication_factor", "orders", factor))
    assert operation.state is OperationState.DONE
    return topic_of(cluster)


def grow_to_three(cluster: Nodes) -> None:
    for _ in range(2):
        node = cluster.add()
        node.boot()
        cluster.pass_time(1)
        until_over(cluster, ask(cluster, "add_node", NodeId(node.number), "127.0.0.1", PEER_PORT + node.number))
    cluster.until(lambda: not cluster.image(1).running_operations())


def check_groups(cluster: Nodes, topic: TopicRecord, factor: int) -> None:
    """Check that each partition's voters are its replicas, and that no other node keeps one."""
    for partition in topic.partitions:
        membership = cluster.group(cluster.leader(partition.group), partition.group).node.membership
        assert (membership.all, len(membership.voters)) == (set(partition.replicas), factor)
        for number in set(cluster.up()) - {replica.node for replica in partition.replicas}:
            cluster.until(lambda: cluster.node_core(number).replicas.group(partition.group) is None)  # noqa: B023


def test_min_in_sync_stays_a_majority_when_the_replication_factor_changes(cluster: Nodes) -> None:
    cluster.create_topic("orders", partitions=2, replicas=1)
    for factor, in_sync in ((3, 2), (5, 3), (3, 2), (1, 1)):
        topic = change(cluster, factor)
        assert (topic.replicas, topic.settings.min_in_sync_replicas) == (factor, in_sync)
        check_groups(cluster, topic, factor)


def test_custom_min_in_sync_replicas_is_kept_but_capped_when_the_replication_factor_changes(cluster: Nodes) -> None:
    cluster.create_topic("orders", replicas=4)
    leader = cluster.leader()
    cluster.do(leader, cluster.at(leader).alter_topic(AlterTopic("orders", {"min_in_sync_replicas": 4}), TIMEOUT_MS))
    assert [change(cluster, factor).settings.min_in_sync_replicas for factor in (5, 3)] == [4, 3]


def set_min_in_sync(cluster: Nodes, value: int) -> None:
    leader = cluster.leader()
    request = AlterTopic("orders", {"min_in_sync_replicas": value})
    cluster.do(leader, cluster.at(leader).alter_topic(request, TIMEOUT_MS))


def test_explicit_min_in_sync_replicas_survives_the_way_down_and_back(cluster: Nodes) -> None:
    cluster.create_topic("orders")
    set_min_in_sync(cluster, 3)
    assert change(cluster, 1).settings.min_in_sync_replicas == 1
    cluster.restart(cluster.leader())
    cluster.settle()
    cluster.pass_time(5)
    assert [change(cluster, factor).settings.min_in_sync_replicas for factor in (2, 3, 5, 3)] == [2, 3, 3, 3]


def test_min_in_sync_replicas_that_is_set_at_a_low_factor_replaces_the_remembered_one(cluster: Nodes) -> None:
    cluster.create_topic("orders")
    set_min_in_sync(cluster, 3)
    change(cluster, 1)
    set_min_in_sync(cluster, 0)
    assert change(cluster, 3).settings.min_in_sync_replicas == 2


def test_remembered_min_in_sync_replicas_is_dropped_if_an_earlier_release_has_changed_the_setting() -> None:
    settings = TopicSettings(min_in_sync_replicas=2, kafka_settings="min.insync.replicas=3 segment.ms=5")
    assert fit_to_replicas(settings, 3, 1) == TopicSettings(min_in_sync_replicas=1, kafka_settings="segment.ms=5")


def test_remembering_min_in_sync_replicas_never_makes_the_settings_invalid() -> None:
    full = "a" * TOPIC_SETTINGS["kafka_settings"].high
    assert fit_to_replicas(TopicSettings(min_in_sync_replicas=3, kafka_settings=full), 3, 1).kafka_settings == full


def test_lowering_the_replication_factor_removes_the_offline_replica(cluster: Nodes) -> None:
    partition = cluster.create_topic("orders").partitions[0]
    down = partition.replicas[0].node  # the preferred leader, which would otherwise stay
    cluster.stop(down)
    cluster.until(lambda: cluster.image(cluster.leader()).nodes[down].fenced)
    (kept,) = change(cluster, 1).partitions[0].replicas
    assert kept in partition.replicas[1:]


def test_replication_factor_change_spreads_the_preferred_leaders_evenly_over_the_nodes() -> None:
    with running(nodes=1) as cluster:
        cluster.create_topic("orders", partitions=6, replicas=1)
        grow_to_three(cluster)
        for factor in (3, 1):
            topic = change(cluster, factor)
            assert Counter(partition.replicas[0].node for partition in topic.partitions) == {1: 2, 2: 2, 3: 2}
            check_groups(cluster, topic, factor)


def test_half_applied_replication_factor_decrease_does_not_count_as_deliberately_low_redundancy(
    cluster: Nodes,
) -> None:
    before = cluster.create_topic("orders", partitions=2)
    lowered = change(cluster, 1)
    cancelled = replace(lowered, partitions=(lowered.partitions[0], before.partitions[1]))
    assert (lowered.has_chosen_replicas, cancelled.has_chosen_replicas) == (True, False)


def test_replication_factor_change_is_rejected_if_a_partitions_only_replica_is_down(cluster: Nodes) -> None:
    topic = cluster.create_topic("orders", partitions=5, replicas=1)
    leader = cluster.leader()
    lost = next(partition for partition in topic.partitions if partition.replicas[0].node != leader)
    cluster.stop(down := lost.replicas[0].node)
    cluster.until(lambda: cluster.image(leader).nodes[down].fenced)
    with pytest.raises(PreconditionFailed):
        ask(cluster, "change_replication_factor", "orders", 3)


def test_replication_factor_dry_run_lists_new_replicas_and_changes_nothing(cluster: Nodes) -> None:
    before = cluster.create_topic("orders", partitions=2, replicas=1)
    leader = cluster.leader()
    operations = cluster.node_core(leader).operations
    outlook = cluster.do(
        leader, operations.change_replication_factor("orders", 3, TIMEOUT_MS, validate_only=True)
    ).outlook
    assert [move.source for move in outlook.moves] == [None] * 4
    assert sum(share.replicas for share in outlook.after.values()) == 6
    assert topic_of(cluster) == before


def test_impossible_or_conflicting_replication_factor_change_is_rejected(cluster: Nodes) -> None:
    (held,) = cluster.create_topic("orders", replicas=1).partitions[0].replicas
    with pytest.raises(PreconditionFailed):
        ask(cluster, "change_replication_factor", "orders", 6)
    ask(cluster, "change_replication_factor", "orders", 5)
    for request in (("change_replication_factor", "orders", 3), ("drain_node", NodeId(held.node % 5 + 1))):
        with pytest.raises(PreconditionFailed):
            ask(cluster, *request)
    (held,) = cluster.create_topic("other", replicas=1).partitions[0].replicas
    down = NodeId(next(number for number in cluster.others(cluster.leader()) if number != held.node))
    cluster.stop(down)
    cluster.until(lambda: cluster.image(cluster.leader()).nodes[down].fenced)
    with pytest.raises(PreconditionFailed):
        ask(cluster, "change_replication_factor", "other", 5)


def test_deleting_a_topic_cancels_its_replication_factor_change(cluster: Nodes) -> None:
    cluster.create_topic("orders", replicas=1)
    operation = ask(cluster, "change_replication_factor", "orders", 3)
    leader = cluster.leader()
    cluster.do(leader, cluster.at(leader).delete_topic("orders", TIMEOUT_MS))
    assert until_over(cluster, operation).state is OperationState.CANCELLED


def test_delayed_replica_removal_is_rejected_after_its_operation_is_cancelled(cluster: Nodes) -> None:
    cluster.create_topic("orders")
    leader = cluster.leader()
    groups = cluster.node_core(leader).operations._groups
    delayed = []
    send = groups.change

    async def delay_removals(*command: Any) -> None:
        if len(command[2].voters) == 3:
            return await send(*command)
        delayed.append(command)
        raise DeadlineExceeded("still in flight")

    groups.change = delay_removals
    operation = ask(cluster, "change_replication_factor", "orders", 1)
    cluster.until(lambda: bool(delayed))
    assert topic_of(cluster).settings.min_in_sync_replicas == 1
    assert until_over(cluster, ask(cluster, "cancel", operation.id)).state is OperationState.CANCELLED
    with pytest.raises(PreconditionFailed):
        cluster.do(leader, send(*delayed[-1]))
    assert topic_of(cluster).settings.min_in_sync_replicas == 2
    check_groups(cluster, topic_of(cluster), 3)


def test_stale_reassignment_step_does_not_remove_replicas_of_a_later_change(cluster: Nodes) -> None:
    cluster.create_topic("orders")
    operation = ask(cluster, "change_replication_factor", "orders", 1)
    leader = cluster.leader()
    cluster.until(lambda: topic_of(cluster).partitions[0].move is not None)
    image = cluster.image(leader)
    partition = topic_of(cluster).partitions[0]
    until_over(cluster, operation)
    topic = change(cluster, 3)
    cluster.do(leader, cluster.node_core(leader).operations._advance_move(image, operation, partition))
    cluster.pass_time(1)
    check_groups(cluster, topic, 3)


def test_growing_from_one_node_to_three_replicates_the_metadata_and_consumer_offsets_topic() -> None:
    with running(nodes=1) as cluster:
        old = cluster.create_topic("old", replicas=1)
        cluster.do(1, cluster.at(1).ensure_groups_topic(TIMEOUT_MS))
        grow_to_three(cluster)
        check_groups(cluster, topic_of(cluster, "__groups"), 3)
        assert len(cluster.group(cluster.leader(), CONTROLLER_GROUP).node.membership.voters) == 3
        assert (old.has_chosen_replicas, cluster.create_topic("new", replicas=1).has_chosen_replicas) == (False, True)


def test_higher_factor_names_the_node_that_it_lacks() -> None:
    with running() as cluster:
        (partition,) = cluster.create_topic("orders", replicas=2).partitions
        (spare,) = cluster.nodes.keys() - {replica.node for replica in partition.replicas}
        operation = ask(cluster, "change_replication_factor", "orders", 3)
        cluster.stop(spare)
        cluster.until(lambda: cluster.image(cluster.others(spare)[0]).nodes[spare].fenced)
        cluster.pass_time(5)
        operations = cluster.node_core(cluster.leader()).operations
        assert f": waiting for node {spare}" in operations.waiting_reason_of(operations.get(operation.id))
