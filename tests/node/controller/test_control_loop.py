"""The control loop registers, fences and admits nodes, and moves leadership back to preferred replicas."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from raftmq.common.ids import LogIndex, NodeId, Term, Tick
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.placement import SESSION_MIN_MS
from raftmq.core.raft.messages import Heartbeat
from raftmq.core.raft.types import EntryKind
from raftmq.errors import NoLeader
from raftmq.node.controller.control_loop import ControlLoop
from raftmq.node.controller.controller import IMAGE_VERSION
from raftmq.node.replica.local_replicas import LocalReplicas
from tests.node.controller.nodes import Nodes, running

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster() -> Iterator[Nodes]:
    with running() as nodes:
        yield nodes


def fenced(cluster: Nodes, at: int) -> list[int]:
    return [node.id.node for node in cluster.image(at).nodes.values() if node.fenced]


def test_every_node_registers_its_disk_id_boot_count_and_client_port_in_the_metadata(cluster: Nodes) -> None:
    for number, known in cluster.image(1).nodes.items():
        process = cluster.process(number)
        assert (known.id.store, known.boot_count) == (process.info.store, process.info.boot)
        assert known.client_port == cluster.config.node(number).client_address.port
    cluster.restart(2)
    cluster.settle()
    cluster.until(lambda: cluster.image(1).nodes[NodeId(2)].boot_count == cluster.process(2).info.boot)


def test_offline_node_is_fenced_and_unfenced_when_it_returns(cluster: Nodes) -> None:
    leader = cluster.leader()
    down = cluster.others(leader)[0]
    cluster.stop(down)
    cluster.until(lambda: fenced(cluster, leader) == [down])
    assert len(cluster.create_topic("orders", replicas=2).partitions[0].replicas) == 2
    assert down not in [replica.node for replica in cluster.image(leader).topics["orders"].partitions[0].replicas]
    cluster.nodes[down].boot()
    cluster.until(lambda: fenced(cluster, leader) == [])


def test_node_fenced_by_the_controller_remains_the_leader_of_its_partitions(cluster: Nodes) -> None:
    """Fencing takes a node out of placement. It never stops a group that has its quorum."""
    topic = cluster.create_topic("orders", partitions=3)
    controller = cluster.leader()
    group = next(partition.group for partition in topic.partitions if cluster.leader(partition.group) != controller)
    leader = cluster.leader(group)
    term = cluster.group(leader, group).node.term
    cluster.do(controller, cluster.at(controller).update_node_fencing([NodeId(leader)], [], 5_000))
    assert cluster.group(leader, group).can_serve()
    assert cluster.group(leader, group).node.term == term


def test_leadership_returns_to_the_preferred_replica_after_a_delay(cluster: Nodes) -> None:
    topic = cluster.create_topic("orders", partitions=3)
    led = [partition.group for partition in topic.partitions if cluster.leader(partition.group) == 2]
    assert led, "each node leads one"
    cluster.stop(2)
    for group in led:
        cluster.leader(group)  # somebody else, before it is back
    cluster.nodes[2].boot()
    cluster.settle()
    misplaced = [
        partition.group
        for partition in topic.partitions
        if partition.replicas[0].node != cluster.leader(partition.group)
    ]
    assert misplaced, "somebody else took over meanwhile"
    cluster.pass_time(20)
    assert [
        partition.group
        for partition in topic.partitions
        if partition.replicas[0].node != cluster.leader(partition.group)
    ] == misplaced, "a node that has just come back is left in peace"
    cluster.until(
        lambda: all(partition.replicas[0].node == cluster.leader(partition.group) for partition in topic.partitions),
        seconds=120,
    )


def test_node_gets_no_leaderships_back_while_it_catches_up_on_another_topic(
    cluster: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = cluster.create_topic("orders", partitions=3)
    (group,) = (partition.group for partition in topic.partitions if partition.replicas[0].node == 2)
    archive = cluster.create_topic("archive").partitions[0].group
    cluster.stop(2)
    substitute = cluster.leader(group)
    in_sync = LocalReplicas.in_sync
    with monkeypatch.context() as patch:
        patch.setattr(LocalReplicas, "in_sync", lambda self, one: (1, 3) if one == archive else in_sync(self, one))
        cluster.nodes[2].boot()
        cluster.pass_time(SESSION_MIN_MS / 1000 + 15)
        assert cluster.leader(group) == substitute
    cluster.until(lambda: cluster.group(2, group).can_serve())


def test_only_a_saturated_leader_returns_leadership_to_a_restarted_node_at_once(
    cluster: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = cluster.create_topic("orders", partitions=3)
    (group,) = (partition.group for partition in topic.partitions if partition.replicas[0].node == 2)
    cluster.stop(2)
    substitute = cluster.leader(group)
    cluster.nodes[2].boot()
    cluster.pass_time(5)
    assert cluster.leader(group) == substitute
    history = cluster.node_core(substitute).scheduler.history
    monkeypatch.setattr(history, "is_saturated", lambda _: True)
    monkeypatch.setattr(history, "longest_wait_s", lambda _: 0.3)
    cluster.pass_time(1)
    assert cluster.leader(group) == 2
    cluster.node_core(2).replicas.transfer(group, NodeId(substitute))
    cluster.pass_time(12)
    assert cluster.leader(group) == substitute, "a partition that was passed on again must not bounce"


def test_stopping_node_does_not_get_leaderships_back(cluster: Nodes) -> None:
    """Finishing in-flight requests can take seconds, and any group that it led by then would need an election."""
    cluster.create_topic("orders", partitions=3)
    cluster.pass_time(SESSION_MIN_MS / 1000 + 5)
    stopping = cluster.others(cluster.leader())[0]
    node_core = cluster.node_core(stopping)
    assert node_core.replicas.led_groups(), "each node leads one"
    cluster.do(stopping, node_core.transfer_leaderships())
    cluster.pass_time(5)
    assert node_core.replicas.led_groups() == []


def test_moving_leaders_off_a_slow_disk_does_not_raise_if_a_leadership_was_just_lost(cluster: Nodes) -> None:
    """This happens on a node that resumes after a pause: its replica has seen a newer leader, but no round has run
    since."""
    orders = cluster.create_topic("orders").partitions[0].group
    leader = cluster.leader(orders)
    cluster.pass_time(5)
    node_core = cluster.node_core(leader)
    group = cluster.group(leader, orders)
    me, other = (cluster.group(number, orders).me for number in (leader, cluster.others(leader)[0]))
    group.node.propose(EntryKind.DATA, None, 1)
    group.node.step(Heartbeat(other, me, Term(group.node.term + 1), LogIndex(0)), Tick(0))
    assert orders in node_core.replicas.led_replicas
    assert not group.is_leader
    node_core._control_loop._shed_leaders_on_bad_disk()


def test_idle_control_loop_scans_no_partitions(cluster: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.create_topic("orders", partitions=6)
    cluster.pass_time(5)
    looked_at: list[str] = []
    for owner, name in (
        (MetadataImage, "partitions"),
        (MetadataImage, "running_operations"),
        (ControlLoop, "_is_lagging"),
    ):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *call, name=name, real=real: looked_at.append(name) or real(*call))  # type: ignore[func-returns-value]
    monkeypatch.setattr(cluster, "on_turn", lambda *_: None)  # the simulator's own checks do
    cluster.pass_time(10)
    assert looked_at == []


def test_controller_without_a_quorum_fences_no_node(cluster: Nodes) -> None:
    leader = cluster.leader()
    cluster.cut_off(leader)
    cluster.pass_time(10)
    assert fenced(cluster, leader) == []
    with pytest.raises(NoLeader):
        cluster.do(leader, cluster.at(leader).ask_leader(IMAGE_VERSION, IMAGE_VERSION.request(), 1_000))


# -- replaced disks --------------------------------------------------------------------------------------------------


def test_voter_with_a_replaced_disk_waits_while_the_cluster_keeps_working(cluster: Nodes) -> None:
    down = cluster.others(cluster.leader())[0]
    cluster.replace_disk(down, store=4242)
    cluster.until(lambda: fenced(cluster, cluster.leader()) == [down])
    assert re.search(r"which knows node .* with another disk", cluster.process(down).waiting_for)
    assert cluster.nodes[down].node_core is None
    assert cluster.create_topic("orders", replicas=2).topic_id == 1


def test_node_with_a_replaced_disk_is_fenced_by_the_controller_despite_its_heartbeats() -> None:
    """A non-voter rejoins with an empty disk, which does not have the replicas that were placed on the old one."""
    with running(nodes=6) as cluster:
        down = 6
        cluster.replace_disk(down, store=4242)
        cluster.until(lambda: cluster.nodes[down].node_core is not None)
        leader = cluster.leader()
        cluster.until(lambda: fenced(cluster, leader) == [down])
        assert cluster.at(leader).node_silence_ms(NodeId(down)) < 1_000, "it is heard all the same"


def test_nodes_beyond_five_voters_replicate_the_metadata_as_learners() -> None:
    with running(nodes=7) as cluster:
        cluster.create_topic("orders", partitions=7, replicas=3)
        cluster.until(lambda: len({cluster.image(number).digest() for number in range(1, 8)}) == 1)
        membership = cluster.group(1).node.membership
        assert (len(membership.voters), len(membership.learners)) == (5, 2)
