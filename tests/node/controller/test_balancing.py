"""Balancing a cluster that is in use, while controllers change, nodes fail, and topics are created and deleted."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftmq.common.ids import GroupId, NodeId
from raftmq.core.metadata import cluster_operations
from raftmq.core.metadata.balance import Measurements, plan_balance
from raftmq.core.metadata.events import MoveBegun, OperationKind
from raftmq.core.metadata.image import MetadataImage, OperationState
from raftmq.errors import PreconditionFailed
from raftmq.node.controller.balancing import Balancer
from raftmq.node.controller.reassignment_driver import DryRunOperation
from tests.node.controller.nodes import Nodes, running
from tests.support.controller.operations import TIMEOUT_MS, ask, until_over
from tests.support.metadata.balance_plan import cluster as registered
from tests.support.metadata.balance_plan import healthy, topic
from tests.support.metadata.decisions import replayed

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster() -> Iterator[Nodes]:
    """Four nodes with twelve partitions. Node 4 holds none, because it was drained and then added again."""
    with running(nodes=4) as nodes:
        nodes.create_topic("orders", partitions=12)
        for method, arguments in (("drain_node", ()), ("add_node", ("", 0))):
            assert until_over(nodes, ask(nodes, method, NodeId(4), *arguments)).state is OperationState.DONE
        assert not replicas_per_node(nodes)[4]
        yield nodes


def replicas_per_node(cluster: Nodes) -> Counter[int]:
    image = cluster.image(cluster.leader())
    return Counter(int(replica.node) for _, partition in image.partitions() for replica in partition.replicas)


def wait_until_moves(cluster: Nodes) -> None:
    cluster.until(lambda: any(partition.move for _, partition in cluster.image(cluster.leader()).partitions()))


def expect_settled(cluster: Nodes) -> None:
    """The members of every group are its replicas, all of them in sync."""
    image = cluster.image(cluster.leader())
    for _, partition in image.partitions():
        assert partition.move is None
        membership = cluster.group(cluster.leader(partition.group), partition.group).node.membership
        assert membership.all == membership.voters == frozenset(partition.replicas)
        cluster.until(lambda group=partition.group: len(in_sync(cluster, group)) == 3)  # type: ignore[misc]


def in_sync(cluster: Nodes, group: GroupId) -> tuple[NodeId, ...]:
    return cluster.node_core(cluster.leader()).replicas.in_sync(group)


def test_balance_spreads_replicas_and_leaders_evenly_and_is_idempotent(cluster: Nodes) -> None:
    least = 3

    def is_over() -> bool:
        nonlocal least
        image = cluster.image(cluster.leader())
        known = [len(in_sync(cluster, group)) for group in image.groups]
        least = min([least, *filter(None, known)])
        return not image.running_operations()

    cluster.pass_time(2)
    planned = ask(cluster, "balance")
    assert (planned.kind, planned.moves) == (OperationKind.BALANCE, 9)
    with pytest.raises(PreconditionFailed, match="is already balancing the cluster"):
        ask(cluster, "balance")
    cluster.until(is_over, 60)
    assert least >= 2, "every partition takes records all the time; of a third one a new leader has yet to hear"
    assert replicas_per_node(cluster) == {1: 9, 2: 9, 3: 9, 4: 9}
    partitions = cluster.image(cluster.leader()).topics["orders"].partitions
    assert Counter(int(partition.replicas[0].node) for partition in partitions) == {1: 3, 2: 3, 3: 3, 4: 3}
    cluster.until(lambda: Counter(cluster.at(cluster.leader()).leaders().values())[NodeId(4)] == 3, 90)
    again = ask(cluster, "balance")
    assert (again.id, again.state) == (0, OperationState.DONE)
    expect_settled(cluster)


def test_balance_survives_a_controller_restart_and_topic_changes(cluster: Nodes) -> None:
    cluster.create_topic("payments", partitions=6)
    cluster.pass_time(2)
    operation = ask(cluster, "balance")
    wait_until_moves(cluster)
    cluster.restart(cluster.leader())
    cluster.until(lambda: all(node.node_core is not None for node in cluster.nodes.values()))
    leader = cluster.leader()
    cluster.do(leader, cluster.at(leader).delete_topic("payments", TIMEOUT_MS))
    cluster.create_topic("refunds", partitions=4)
    assert until_over(cluster, operation).state is OperationState.DONE
    assert max(replicas_per_node(cluster).values()) - min(replicas_per_node(cluster).values()) <= 1
    expect_settled(cluster)


def test_balance_whose_target_node_dies_ends_as_cancelled_and_says_why(cluster: Nodes) -> None:
    controller = cluster.leader()
    if controller == 4:
        cluster.node_core(4).replicas.transfer(GroupId(0), None)
        cluster.until(lambda: cluster.leader() != 4)
    cluster.pass_time(2)
    operation = ask(cluster, "balance")
    wait_until_moves(cluster)
    cluster.stop(4)
    over = until_over(cluster, operation, 120)
    assert over.state is OperationState.CANCELLED
    assert "stopped early, because node 4 is down" in over.reason
    moved = replicas_per_node(cluster)[4]
    assert moved < 9, "the others stay where they are"
    cluster.nodes[4].boot()
    cluster.settle()
    cluster.until(lambda: not cluster.image(cluster.leader()).nodes[NodeId(4)].fenced)
    cluster.pass_time(5)
    assert until_over(cluster, ask(cluster, "balance")).state is OperationState.DONE
    assert replicas_per_node(cluster)[4] == 9
    expect_settled(cluster)


def test_balance_that_begins_without_a_node_is_done_without_it() -> None:
    with running(nodes=5) as cluster:
        spare, *_, down = (node for node in (1, 2, 3, 4, 5) if node != cluster.leader())
        for node in (spare, down):
            until_over(cluster, ask(cluster, "drain_node", NodeId(node)))
        cluster.create_topic("orders", partitions=4)
        for node in (spare, down):
            until_over(cluster, ask(cluster, "add_node", NodeId(node), "", 0))
        cluster.stop(down)
        cluster.until(lambda: cluster.image(cluster.leader()).nodes[NodeId(down)].fenced, 60)
        assert until_over(cluster, ask(cluster, "balance"), 120).state is OperationState.DONE
        assert replicas_per_node(cluster)[spare] == 3


def test_cancelled_balance_leaves_every_partition_fully_replicated(cluster: Nodes) -> None:
    cluster.pass_time(2)
    operation = ask(cluster, "balance")
    wait_until_moves(cluster)
    ask(cluster, "cancel", operation.id)
    over = until_over(cluster, operation)
    assert over.state is OperationState.CANCELLED
    assert "'raftmq cluster balance' moves the rest" in over.reason
    assert replicas_per_node(cluster)[4] < 9
    expect_settled(cluster)


def test_node_drain_dry_run_lists_the_same_replica_moves_as_the_real_drain() -> None:
    with running(nodes=4) as cluster:
        before = {partition.group: partition.replicas for partition in cluster.create_topic("orders", 4).partitions}
        cluster.pass_time(2)
        leader = cluster.leader()
        drain = cluster.node_core(leader).operations.drain_node
        checked = cluster.do(leader, drain(NodeId(1), TIMEOUT_MS, validate_only=True))
        assert isinstance(checked, DryRunOperation)
        assert checked.outlook is not None
        assert not cluster.image(leader).operations
        assert until_over(cluster, ask(cluster, "drain_node", NodeId(1))).state is OperationState.DONE
        partitions = cluster.image(cluster.leader()).topics["orders"].partitions
        moved = {
            (partition.group, *(set(before[partition.group]) ^ set(partition.replicas)))
            for partition in partitions
            if partition.replicas != before[partition.group]
        }
        assert {frozenset(change) for change in moved} == {
            frozenset({move.group, move.source, move.target}) for move in checked.outlook.moves
        }
        shares = checked.outlook.after
        assert [shares[NodeId(node)].replicas for node in (1, 2, 3, 4)] == [
            replicas_per_node(cluster)[node] for node in (1, 2, 3, 4)
        ]


def test_balancer_waits_the_estimated_transfer_time_of_a_replica_move_before_starting_the_next() -> None:
    image = topic(registered("", "", "", ""), "orders", *[(1, 2, 3)] * 4)
    image = replayed(image, cluster_operations.start_rebalance(image, 3, 1))
    (operation,) = image.running_operations()
    size = dict.fromkeys(image.groups, 10_000)
    measured = Measurements(size, {}, {})
    now = SimpleNamespace(ms=0)
    clock = SimpleNamespace(tick=lambda: now.ms)
    host = SimpleNamespace(in_sync=lambda group: healthy(image)[group])
    balancing = Balancer(cast(Any, host), cast(Any, None), cast(Any, clock), bytes_per_s=1_000)
    balancing.set_plan(operation.id, plan_balance(image, measured, healthy(image)), measured)

    def begin(image: MetadataImage) -> list[MoveBegun]:
        begun = balancing.next_moves(image, operation)
        balancing.note_moves_started(operation, begun)
        return [event for event in begun if isinstance(event, MoveBegun)]

    assert balancing.moves_left(image, operation) == 3
    (first,) = begin(image)
    image = replayed(image, [first])
    now.ms = 9_999
    assert not begin(image), "so long takes the first one at least"
    now.ms = 10_000
    (second,) = begin(image)
    assert second.group != first.group
