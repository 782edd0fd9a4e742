"""What nodes do by themselves: register, fence, admit, bring leaders back."""

from __future__ import annotations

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
from tests.node.controller.nodes import Nodes, running
from tests.support.messages import says


@pytest.fixture
def cluster() -> Iterator[Nodes]:
    with running() as nodes:
        yield nodes


def fenced(cluster: Nodes, at: int) -> list[int]:
    return [node.id.node for node in cluster.image(at).nodes.values() if node.fenced]


def test_every_node_registers_with_disk_boot_and_addresses(cluster: Nodes) -> None:
    for number, known in cluster.image(1).nodes.items():
        process = cluster.process(number)
        assert (known.id.store, known.boot_count) == (process.info.store, process.info.boot)
        assert known.client_port == cluster.config.node(number).client_address.port
    cluster.restart(2)
    cluster.settle()
    cluster.until(lambda: cluster.image(1).nodes[NodeId(2)].boot_count == cluster.process(2).info.boot)


def test_a_node_that_is_gone_is_fenced_and_unfenced_when_it_is_back(cluster: Nodes) -> None:
    leader = cluster.leader()
    down = cluster.others(leader)[0]
    cluster.stop(down)
    cluster.until(lambda: fenced(cluster, leader) == [down])
    assert len(cluster.create_topic("orders", replicas=2).partitions[0].replicas) == 2
    assert down not in [replica.node for replica in cluster.image(leader).topics["orders"].partitions[0].replicas]
    cluster.nodes[down].boot()
    cluster.until(lambda: fenced(cluster, leader) == [])


def test_a_fenced_node_keeps_what_it_leads(cluster: Nodes) -> None:
    """Fencing takes a node out of placement. It never stops a group that has its quorum."""
    topic = cluster.create_topic("orders", partitions=3)
    controller = cluster.leader()
    group = next(partition.group for partition in topic.partitions if cluster.leader(partition.group) != controller)
    leader = cluster.leader(group)
    term = cluster.group(leader, group).node.term
    cluster.do(controller, cluster.at(controller).fence([NodeId(leader)], [], 5_000))
    assert cluster.group(leader, group).can_serve()
    assert cluster.group(leader, group).node.term == term


def test_leaders_come_back_to_where_they_belong(cluster: Nodes) -> None:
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


def test_a_node_that_is_about_to_stop_gets_nothing_back(cluster: Nodes) -> None:
    """Finishing in-flight requests can take seconds, and any group that it led by then would need an election."""
    cluster.create_topic("orders", partitions=3)
    cluster.pass_time(SESSION_MIN_MS / 1000 + 5)
    stopping = cluster.others(cluster.leader())[0]
    node_core = cluster.node_core(stopping)
    assert node_core.local_partitions.led_groups(), "each node leads one"
    cluster.do(stopping, node_core.hand_over())
    cluster.pass_time(5)
    assert node_core.local_partitions.led_groups() == []


def test_a_mistake_in_upkeep_does_not_end_it(cluster: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = cluster.leader()
    times = 0
    watch = ControlLoop._watch_sessions

    async def stumbling(self: ControlLoop) -> None:
        nonlocal times
        times += 1
        if times == 1:
            raise KeyError("a mistake")
        await watch(self)

    monkeypatch.setattr(ControlLoop, "_watch_sessions", stumbling)
    down = cluster.others(leader)[0]
    cluster.stop(down)
    cluster.until(lambda: fenced(cluster, leader) == [down])
    assert times > 1


def test_upkeep_bears_with_a_leadership_that_is_just_over(cluster: Nodes) -> None:
    """As on a node that goes on after a pause: its replica has heard of a newer leader, and nobody has looked yet."""
    orders = cluster.create_topic("orders").partitions[0].group
    leader = cluster.leader(orders)
    cluster.pass_time(5)
    node_core, group = cluster.node_core(leader), cluster.group(leader, orders)
    me, other = (cluster.group(number, orders).me for number in (leader, cluster.others(leader)[0]))
    group.node.propose(EntryKind.DATA, None, 1)
    group.node.step(Heartbeat(other, me, Term(group.node.term + 1), LogIndex(0)), Tick(0))
    assert orders in node_core.replicas.led
    assert not group.is_leader
    node_core._control_loop._leave_bad_disks()


def test_upkeep_looks_at_no_partition_while_nothing_happens(cluster: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.create_topic("orders", partitions=6)
    cluster.pass_time(5)
    looked_at: list[str] = []
    for owner, name in ((MetadataImage, "partitions"), (MetadataImage, "running"), (ControlLoop, "_lags")):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *call, name=name, real=real: looked_at.append(name) or real(*call))  # type: ignore[func-returns-value]
    monkeypatch.setattr(cluster, "turned", lambda *_: None)  # the simulator's own checks do
    cluster.pass_time(10)
    assert looked_at == []


def test_a_controller_without_a_quorum_fences_nobody(cluster: Nodes) -> None:
    leader = cluster.leader()
    cluster.cut_off(leader)
    cluster.pass_time(10)
    assert fenced(cluster, leader) == []
    with pytest.raises(NoLeader):
        cluster.do(leader, cluster.at(leader).ask_leader(IMAGE_VERSION, IMAGE_VERSION.request(), 1_000))


# -- replaced disks --------------------------------------------------------------------------------------------------


def test_a_replaced_disk_of_a_voter_waits_and_the_cluster_goes_on(cluster: Nodes) -> None:
    down = cluster.others(cluster.leader())[0]
    cluster.replace_disk(down, store=4242)
    cluster.until(lambda: fenced(cluster, cluster.leader()) == [down])
    assert says(cluster.process(down).waiting_for, "node-belongs-to-cluster")
    assert cluster.nodes[down].node_core is None
    assert cluster.create_topic("orders", replicas=2).topic_id == 1


def test_a_replaced_disk_under_a_known_id_is_no_sign_of_life_of_the_old_one() -> None:
    """A node that never voted joins again with an empty disk; what was placed on the old one does not live there."""
    with running(nodes=6) as cluster:
        down = 6
        cluster.replace_disk(down, store=4242)
        cluster.until(lambda: cluster.nodes[down].node_core is not None)
        leader = cluster.leader()
        cluster.until(lambda: fenced(cluster, leader) == [down])
        assert cluster.at(leader).node_silence_ms(NodeId(down)) < 1_000, "it is heard all the same"


def test_every_node_beyond_the_voters_learns_the_metadata() -> None:
    with running(nodes=7) as cluster:
        cluster.create_topic("orders", partitions=7, replicas=3)
        cluster.until(lambda: len({cluster.image(number).digest() for number in range(1, 8)}) == 1)
        membership = cluster.group(1).node.membership
        assert (len(membership.voters), len(membership.learners)) == (5, 2)
