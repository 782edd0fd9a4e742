"""Recovery after a majority of disks is permanently lost: the survivors continue once an operator approves the plan."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.common.ids import CONTROLLER_GROUP, NodeId, StoreId
from raftmq.core.metadata.image import is_vacant
from raftmq.core.raft.forced_reconfiguration import recovery_era
from raftmq.errors import NotReady, PreconditionFailed
from raftmq.testing.sim.world.memory_store import MemoryStore
from raftmq.testing.sim.world.network import CutMode
from tests.node.controller.nodes import Nodes, running
from tests.support.controller.recovery import TIMEOUT_MS, plan, produce, recover, repair, values
from tests.support.errors import field


@pytest.fixture
def cluster() -> Iterator[Nodes]:
    with running(nodes=3) as nodes:
        yield nodes


def test_cluster_recovers_from_one_surviving_disk_of_three(cluster: Nodes) -> None:
    topic = cluster.create_topic("orders", partitions=2)
    produce(cluster, 30)
    for lost in (2, 3):
        cluster.replace_disk(lost, 900 + lost)
    cluster.pass_time(2)
    assert plan(cluster, 1).id == plan(cluster, 1).id
    made = recover(cluster, 1)
    assert [disk.node for disk in made.given_up] == [2, 3]
    assert cluster.leader() == 1
    for partition in topic.partitions:
        assert cluster.leader(partition.group) == 1
    assert values(cluster) == list(range(30))
    assert not plan(cluster, 1).id
    for lost in (2, 3):
        repair(cluster, lost)
    produce(cluster, 10)
    assert len(values(cluster)) == 40
    image = cluster.image(1)
    for partition in image.topics["orders"].partitions:
        assert not any(map(is_vacant, partition.replicas))
        assert cluster.node_core(1).replicas.in_sync(partition.group) == (1, 2, 3)
    cluster.until(lambda: len(cluster.group(1).node.membership.voters) == 3)


@pytest.fixture
def grown() -> Iterator[Nodes]:
    """A cluster that grew from one node to three, and then lost the disks of nodes 1 and 2."""
    with running(nodes=1) as nodes:
        for _ in range(2):
            node = nodes.add()
            node.boot()
            nodes.pass_time(1)
            entry, operations = node.config.entry, nodes.node_core(1).operations
            nodes.do(1, operations.add_node(NodeId(node.number), entry.host, entry.peer_port, TIMEOUT_MS))
            nodes.until(lambda: not nodes.image(1).running_operations())
        nodes.until(lambda: len(nodes.group(1).node.membership.voters) == 3)
        nodes.create_topic("single", partitions=6, replicas=1)
        nodes.create_topic("orders")
        produce(nodes, 5)
        nodes.stop(1)
        nodes.nodes[2].config = nodes.nodes[3].config.cluster.node(2)  # Only this file lists node 3.
        nodes.replace_disk(2, 902)
        nodes.pass_time(10)
        yield nodes


def test_an_added_node_with_an_empty_disk_refuses_to_plan_a_recovery(grown: Nodes) -> None:
    with pytest.raises(NotReady):
        plan(grown, 2)


def test_recovery_ignores_an_added_nodes_empty_disk(grown: Nodes) -> None:
    process, client = grown.client()
    preview = grown.finish(process, client.cluster.recover())
    assert [(disk.node_id, disk.replaced) for disk in preview.given_up] == [(1, False), (2, True)]
    assert {group.topic for group in preview.groups} >= {"orders", "single"}
    grown.checker.mute()  # The partitions of "single" lose committed entries.
    made = recover(grown, 3)
    assert {disk.node for group in made.groups for disk in group.left} == {3}
    grown.nodes[1].config = grown.nodes[3].config.cluster.node(1)
    grown.nodes[1].boot()
    grown.replace_disk(1, 901)
    for lost in (2, 1):
        repair(grown, lost)
    produce(grown, 6, "single")
    assert values(grown) == list(range(5))


def keep_disk(cluster: Nodes, number: int) -> MemoryStore:
    """Cut the node's power and return its disk, which has only the synced writes."""
    node = cluster.nodes[number]
    node.kill()
    node.store.crash()
    return node.store


def put_disk(cluster: Nodes, number: int, store: MemoryStore) -> None:
    node = cluster.nodes[number]
    if node.process is not None:
        node.kill()
    node.store = store
    node.boot()


def test_node_that_returns_with_its_old_disk_after_a_forced_quorum_recovery_halts_its_replicas(cluster: Nodes) -> None:
    """They are a majority of the old cluster, and would otherwise continue as that cluster."""
    topic = cluster.create_topic("orders")
    produce(cluster, 5)
    disks = {number: keep_disk(cluster, number) for number in (2, 3)}
    cluster.pass_time(2)
    recover(cluster, 1)
    for number, store in disks.items():
        put_disk(cluster, number, store)
    cluster.until(lambda: all(cluster.process(number).node_core is not None for number in disks))
    cluster.until(lambda: all(cluster.node_core(number).blocking_problem for number in disks))
    cluster.pass_time(10)
    for group in (CONTROLLER_GROUP, topic.partitions[0].group):
        assert cluster.leader(group) == 1
        assert all(cluster.group(number, group).status.is_halted for number in disks)
    assert values(cluster) == list(range(5))
    for number in disks:
        cluster.nodes[number].disks += 1  # its processes have names of their own
        cluster.replace_disk(number, 900 + number)
        cluster.until(lambda number=number: "was abandoned" in cluster.process(number).waiting_for)  # type: ignore[misc]
        repair(cluster, number)
    assert cluster.node_core(1).replicas.in_sync(topic.partitions[0].group) == (1, 2, 3)


@pytest.fixture
def five() -> Iterator[Nodes]:
    with running(nodes=5) as nodes:
        yield nodes


def test_recovery_from_two_of_five_nodes_elects_the_more_complete_log(five: Nodes) -> None:
    topic = five.create_topic("orders", replicas=5)
    group = topic.partitions[0].group
    produce(five, 3)
    five.cut_off(1)
    five.until(lambda: five.leader(group) != 1 and five.leader() != 1)
    produce(five, 4)
    five.until(lambda: five.group(2, group).machine.next_offset == 7)
    for lost in (3, 4, 5):
        keep_disk(five, lost)
    five.restart(2)  # or it might lead for another moment, and bring node 1 up to date
    five.network.heal_all()
    five.pass_time(3)
    made = plan(five, 1)
    assert {lost.group: lost.best.replica.node for lost in made.groups} == {CONTROLLER_GROUP: 2, group: 2}
    five.do(1, five.node_core(1).recovery.execute_plan(made.id))
    assert (five.leader(), five.leader(group)) == (2, 2)
    assert values(five) == [0, 0, 1, 1, 2, 2, 3]
    # The other one has a vote again, as soon as it has all of it.
    five.until(lambda: {voter.node for voter in five.group(2, group).node.membership.voters} == {1, 2})
    for lost in (3, 4, 5):
        five.nodes[lost].store = MemoryStore(node=NodeId(lost), store_id=StoreId(900 + lost))
        five.nodes[lost].store.kill()
        five.nodes[lost].boot()
        five.until(lambda lost=lost: "repair-node" in five.process(lost).waiting_for)  # type: ignore[misc]
        repair(five, lost)
    five.until(lambda: len(five.node_core(2).replicas.in_sync(group)) == 5)


def test_recovery_refuses_to_abandon_a_node_that_a_peer_can_reach(five: Nodes) -> None:
    """Node 1 is cut off from three others, and node 2 from none."""
    five.leader()
    for other in (3, 4, 5):
        five.network.cut(1, other, CutMode.DROP)
        five.network.cut(other, 1, CutMode.DROP)
    five.pass_time(2)
    assert not plan(five, 2).id
    with pytest.raises(PreconditionFailed, match="node 3 is still running: node 2 has heard from it"):
        plan(five, 1)


def test_recovery_repairs_only_the_partitions_that_lost_their_quorum(five: Nodes) -> None:
    topics = [five.create_topic(f"topic-{number}") for number in range(4)]
    lost = {replica.node for replica in topics[0].partitions[0].replicas[:2]}
    for number in lost:
        keep_disk(five, number)
    short = {
        topic.partitions[0].group
        for topic in topics
        if len({replica.node for replica in topic.partitions[0].replicas} & lost) == 2
    }
    five.pass_time(3)
    asked = min(set(five.nodes) - lost)
    terms = {topic.partitions[0].group: 0 for topic in topics}
    made = recover(five, asked)
    assert {group.group for group in made.groups} == short
    assert {disk.node for disk in made.given_up} == lost
    for group in terms:
        leader = five.leader(group)
        assert (recovery_era(five.group(leader, group).node.term) == 1) == (group in short)
    with pytest.raises(PreconditionFailed, check=field("plan_id")):
        five.do(asked, five.node_core(asked).recovery.execute_plan(made.id))


def test_recovery_recreates_a_completely_lost_partition_empty(five: Nodes) -> None:
    topic = five.create_topic("orders")
    group = topic.partitions[0].group
    produce(five, 3)
    lost = [replica.node for replica in topic.partitions[0].replicas]
    for number in lost:
        keep_disk(five, number)
    five.pass_time(3)
    asked = min(set(five.nodes) - set(lost))
    five.checker.mute()  # what was committed is gone: that is what it looks for
    made = recover(five, asked)
    assert [(group.group, group.is_recreated) for group in made.groups] == [(CONTROLLER_GROUP, False), (group, True)]
    assert five.leader(group) not in lost
    assert values(five) == []
    for number in lost:
        five.nodes[number].store = MemoryStore(node=NodeId(number), store_id=StoreId(900 + number))
        five.nodes[number].store.kill()
        five.nodes[number].boot()
        five.until(lambda number=number: "repair-node" in five.process(number).waiting_for)  # type: ignore[misc]
        repair(five, number)
    five.until(lambda: len(five.node_core(asked).replicas.in_sync(group)) == 3)
    produce(five, 2)
    assert values(five) == [0, 1]
