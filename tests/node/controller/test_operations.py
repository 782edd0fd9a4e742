"""Cluster operations on whole nodes proceed step by step, finish under any controller, and can be cancelled."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from raftmq.common.ids import CONTROLLER_GROUP, NodeId
from raftmq.core.metadata.cluster_operations import SMALL_MOVES_AT_ONCE
from raftmq.core.metadata.image import OperationRecord, OperationState, TopicRecord
from raftmq.core.metadata.topics import CreateTopic
from raftmq.errors import AlreadyExists, PreconditionFailed, RaftmqError, UnknownNode, UnknownTopic
from raftmq.settings import TopicSettings
from tests.node.controller.nodes import Nodes, running
from tests.support.controller.operations import TIMEOUT_MS, ask, move, spare, until_over


@pytest.fixture
def cluster() -> Iterator[Nodes]:
    with running(nodes=4) as nodes:
        yield nodes


def state(cluster: Nodes, operation: OperationRecord) -> OperationState:
    return cluster.image(cluster.leader()).operations[operation.id].state


def replicas(cluster: Nodes, topic: TopicRecord) -> list[int]:
    partition = cluster.image(cluster.leader()).topics[topic.name].partitions[0]
    return sorted(replica.node for replica in partition.replicas)


@pytest.mark.parametrize("which", ["leader", "follower"])
def test_replica_move_adds_the_target_and_deletes_the_source(cluster: Nodes, which: str) -> None:
    topic = cluster.create_topic("orders")
    group = topic.partitions[0].group
    leader = cluster.leader(group)
    held = [replica.node for replica in topic.partitions[0].replicas]
    source = leader if which == "leader" else next(node for node in held if node != leader)
    target = spare(cluster, topic)
    operation = until_over(cluster, move(cluster, topic, source, target))
    assert operation.state is OperationState.DONE
    assert replicas(cluster, topic) == sorted({*held, target} - {source})
    new = cluster.leader(group)
    assert new != source
    configuration = cluster.group(new, group).node.membership
    assert sorted(voter.node for voter in configuration.voters) == replicas(cluster, topic)
    assert not configuration.is_joint
    assert not configuration.learners
    cluster.until(lambda: cluster.node_core(source).replicas.group(group) is None)
    known_leader = cluster.node_core(source).replicas.leader_of(group)
    assert known_leader is not None, "calls for the group still come here"
    assert known_leader[0] == new
    cluster.restart(target)
    cluster.until(
        lambda: cluster.nodes[target].node_core is not None and cluster.group(target, group).node.leader is not None
    )


def test_replica_moved_back_to_a_former_node_keeps_its_term_and_does_not_vote_until_caught_up(cluster: Nodes) -> None:
    topic = cluster.create_topic("orders")
    group = topic.partitions[0].group
    down = topic.partitions[0].replicas[1].node
    back = spare(cluster, topic)
    until_over(cluster, move(cluster, topic, down, back))
    cluster.until(lambda: cluster.node_core(down).replicas.group(group) is None)
    term = cluster.node_core(down).replicas.tombstones.term(group)
    assert term is not None
    operation = move(cluster, topic, back, down)
    cluster.until(lambda: cluster.node_core(down).replicas.group(group) is not None)
    begun = cluster.group(down, group)
    assert begun.row.suspect
    assert begun.node.term >= term
    assert until_over(cluster, operation).state is OperationState.DONE
    assert not cluster.group(down, group).row.suspect
    leader = cluster.leader()
    cluster.do(leader, cluster.at(leader).delete_topic("orders", TIMEOUT_MS))
    cluster.until(lambda: cluster.node_core(down).replicas.tombstones.groups == [])
    cluster.until(lambda: cluster.node_core(back).replicas.tombstones.groups == [])


def test_replica_move_survives_repeated_controller_restarts(cluster: Nodes) -> None:
    topic = cluster.create_topic("orders")
    source = topic.partitions[0].replicas[0].node
    target = spare(cluster, topic)
    operation = move(cluster, topic, source, target)
    for _ in range(5):
        leader = cluster.leader()
        cluster.restart(leader)
        cluster.until(lambda: all(node.node_core is not None for node in cluster.nodes.values()))
    assert until_over(cluster, operation).state is OperationState.DONE
    assert target in replicas(cluster, topic)


def test_stalled_replica_move_can_be_cancelled(cluster: Nodes) -> None:
    topic = cluster.create_topic("orders")
    group = topic.partitions[0].group
    source = topic.partitions[0].replicas[0].node
    target = spare(cluster, topic)
    cluster.leader(group)
    controller = cluster.leader()
    if controller == target:
        cluster.do(controller, _transfer(cluster, controller))
        cluster.until(lambda: cluster.leader() != target)
    operation = move(cluster, topic, source, target)
    cluster.cut_off(target)  # it is no learner that ever catches up
    cluster.pass_time(3)
    leader = cluster.leader()
    operations = cluster.node_core(leader).operations
    assert re.search(r"is catching up: .* entries behind", operations.waiting_reason_of(operations.get(operation.id)))
    ask(cluster, "cancel", operation.id)
    over = until_over(cluster, operation)
    assert over.state is OperationState.CANCELLED
    assert source in replicas(cluster, topic)
    cluster.network.heal_all()
    cluster.until(lambda: cluster.node_core(target).replicas.group(group) is None)
    configuration = cluster.group(cluster.leader(group), group).node.membership
    assert not configuration.learners


def test_moved_replica_catches_up_by_snapshot_if_the_log_was_trimmed(cluster: Nodes) -> None:
    spec = CreateTopic("orders", partitions=1, replication_factor=3, settings=TopicSettings(retention_bytes=1_000))
    controller = cluster.leader()
    topic = cluster.do(controller, cluster.at(controller).create_topic(spec, 20_000))
    group = topic.partitions[0].group
    process, client = cluster.client()

    async def fill() -> None:
        async with client, client.producer("orders") as producer:
            for number in range(40):
                await producer.send(f"{number}".encode() * 100)

    cluster.finish(process, fill())
    cluster.until(lambda: cluster.group(cluster.leader(group), group).row.raft_start > 10)
    source = topic.partitions[0].replicas[0].node
    target = spare(cluster, topic)
    assert until_over(cluster, move(cluster, topic, source, target)).state is OperationState.DONE
    newcomer = cluster.group(target, group)
    assert newcomer.row.raft_start > 10, "it never had what lies before"
    leader = cluster.leader(group)
    cluster.until(lambda: cluster.group(target, group).end_chain_hash == cluster.group(leader, group).end_chain_hash)


async def _transfer(cluster: Nodes, number: int) -> None:
    cluster.node_core(number).replicas.transfer(CONTROLLER_GROUP, None)


@pytest.mark.parametrize(
    "topic, source, target, error, field",
    [
        ("nowhere", 1, 2, UnknownTopic, "topic"),
        ("orders", 9, 2, UnknownNode, "from_node_id"),
        ("orders", 1, 9, UnknownNode, "to_node_id"),
        ("orders", 1, 2, AlreadyExists, "to_node_id"),
        ("orders", 4, 1, PreconditionFailed, "from_node_id"),
    ],
)
def test_invalid_replica_move_is_rejected_without_changing_the_metadata(
    cluster: Nodes, topic: str, source: int, target: int, error: type[RaftmqError], field: str
) -> None:
    created = cluster.create_topic("orders")
    first, second, _ = (replica.node for replica in created.partitions[0].replicas)
    names = {1: int(first), 2: int(second), 4: spare(cluster, created)}
    leader = cluster.leader()
    version = cluster.image(leader).version
    operations = cluster.node_core(leader).operations
    with pytest.raises(error) as refused:
        cluster.do(
            leader,
            operations.move_replica(
                topic, 0, NodeId(names.get(source, source)), NodeId(names.get(target, target)), TIMEOUT_MS
            ),
        )
    assert refused.value.field == field
    assert cluster.image(leader).version == version


def test_drained_and_removed_node_does_not_rejoin_after_a_restart(cluster: Nodes) -> None:
    topics = [cluster.create_topic(f"t{number}", partitions=2) for number in range(2)]
    cluster.pass_time(2)
    leader = cluster.leader()
    gone = 1
    operation = ask(cluster, "drain_node", NodeId(gone))
    assert until_over(cluster, operation).state is OperationState.DONE
    image = cluster.image(cluster.leader())
    for topic in topics:
        for partition in image.topics[topic.name].partitions:
            assert sorted(replica.node for replica in partition.replicas) == [2, 3, 4]
    cluster.until(
        lambda: [group for group in cluster.node_core(gone).replicas.groups if group != CONTROLLER_GROUP] == []
    )
    leader = cluster.leader()
    voters = cluster.group(leader).node.membership.voters
    assert gone not in {voter.node for voter in voters}
    operation = ask(cluster, "remove_node", NodeId(gone))
    assert until_over(cluster, operation).state is OperationState.DONE
    cluster.pass_time(3)
    assert sorted(cluster.image(cluster.leader()).nodes) == [2, 3, 4]
    with pytest.raises(PreconditionFailed, match="4 replicas need as many nodes"):
        cluster.create_topic("wide", replicas=4)  # not NotReady: nobody is waited for
    cluster.restart(gone)
    cluster.pass_time(5)
    assert sorted(cluster.image(cluster.leader()).nodes) == [2, 3, 4]
    assert gone not in {member.node for member in cluster.group(cluster.leader()).node.membership.all}


def test_node_removed_right_after_being_drained_marks_itself_as_removed(cluster: Nodes) -> None:
    """Otherwise it would keep asking to be admitted. Without replicas, the drain ends as soon as the node is no longer
    a voter."""
    gone = cluster.others(cluster.leader())[0]
    for method in ("drain_node", "remove_node"):
        assert until_over(cluster, ask(cluster, method, NodeId(gone))).state is OperationState.DONE
    cluster.until(lambda: cluster.node_core(gone).is_removed)
    assert not cluster.at(gone).is_current(), "it must not say of topics to come that there are none"


def test_repair_node_replaces_the_old_disk_in_every_raft_group(cluster: Nodes) -> None:
    topic = cluster.create_topic("orders")
    held = [replica.node for replica in topic.partitions[0].replicas]
    group = topic.partitions[0].group
    cluster.pass_time(1)
    lost = next(node for node in held if node != cluster.leader())
    cluster.replace_disk(lost, store=4711)
    cluster.pass_time(2)
    assert "repair-node" in cluster.process(lost).waiting_for
    operation = ask(cluster, "repair_node", NodeId(lost))
    assert until_over(cluster, operation).state is OperationState.DONE
    cluster.pass_time(1)
    for number in (group, CONTROLLER_GROUP):
        membership = cluster.group(cluster.leader(number), number).node.membership
        stores = {voter.store for voter in membership.voters if voter.node == lost}
        assert stores == {4711}, membership
        assert not membership.is_joint
        assert {member.store for member in membership.all if member.node == lost} == {4711}


def test_replica_move_is_cancelled_when_the_target_disk_is_replaced(cluster: Nodes) -> None:
    topic = cluster.create_topic("orders")
    group = topic.partitions[0].group
    source = topic.partitions[0].replicas[0].node
    target = spare(cluster, topic)
    cluster.leader(group)
    controller = cluster.leader()
    if controller == target:
        cluster.do(controller, _transfer(cluster, controller))
        cluster.until(lambda: cluster.leader() != target)
    cluster.cut_off(target)
    operation = move(cluster, topic, source, target)
    cluster.pass_time(3)
    cluster.network.heal_all()
    cluster.replace_disk(target, store=4711)
    cluster.pass_time(2)
    repair = ask(cluster, "repair_node", NodeId(target))
    over = until_over(cluster, operation)
    assert over.state is OperationState.CANCELLED
    assert "disk" in over.reason
    assert until_over(cluster, repair).state is OperationState.DONE
    assert source in replicas(cluster, topic)
    configuration = cluster.group(cluster.leader(group), group).node.membership
    assert sorted(member.node for member in configuration.all) == replicas(cluster, topic)


def test_cancelled_drain_reports_its_progress_and_how_to_undo_it(cluster: Nodes) -> None:
    controller = cluster.leader()
    spec = CreateTopic("orders", partitions=2 * SMALL_MOVES_AT_ONCE, replication_factor=3)
    topic = cluster.do(controller, cluster.at(controller).create_topic(spec, 20_000))

    def held(node: int) -> int:
        partitions = cluster.image(cluster.leader()).topics["orders"].partitions
        return sum(any(replica.node == node for replica in partition.replicas) for partition in partitions)

    node = next(number for number in cluster.nodes if number != controller)
    before = sum(any(replica.node == node for replica in partition.replicas) for partition in topic.partitions)
    operation = ask(cluster, "drain_node", NodeId(node))
    cluster.until(lambda: held(node) < before)
    ask(cluster, "cancel", operation.id)
    over = until_over(cluster, operation)
    assert over.state is OperationState.CANCELLED
    stays = held(node)
    assert 0 < stays < before
    assert over.reason.startswith(
        f"{before - stays} of {before} replicas have moved to other nodes and stay there, {stays}"
    )
    assert "'raftmq cluster balance' moves replicas back to it" in over.reason
    assert not cluster.image(cluster.leader()).nodes[NodeId(node)].leaving


def test_cancelling_a_finished_node_drain_fails_and_suggests_the_add_node_command(cluster: Nodes) -> None:
    controller = cluster.leader()
    node = next(number for number in cluster.nodes if number != controller)
    operation = ask(cluster, "drain_node", NodeId(node))
    assert until_over(cluster, operation).state is OperationState.DONE
    with pytest.raises(PreconditionFailed, match=f"raftmq cluster add-node {node}' returns the node to service"):
        ask(cluster, "cancel", operation.id)
