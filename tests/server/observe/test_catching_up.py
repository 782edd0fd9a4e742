"""All nodes are ready only while every replica is in sync, and lag takes at most one node out of service."""

from __future__ import annotations

from itertools import combinations, product
from types import SimpleNamespace

from raftmq.node.io_interfaces import LeaderNotice
from raftmq.server.observe.catching_up import DOWN_AFTER_S, ReplicaCatchUpTracker

NODES = (1, 2, 3)
PARTITION = SimpleNamespace(group=1, replicas=[SimpleNamespace(node=node) for node in NODES])
IMAGE = SimpleNamespace(nodes=dict.fromkeys(NODES), topics={"orders": SimpleNamespace(partitions=[PARTITION])})
SETS = [found for size in (1, 2, 3) for found in combinations(NODES, size)]


def behind(me, metadata, orders, down=(), catch_up=None):
    notices = {group: LeaderNotice(group, 1, 1, in_sync) for group, in_sync in enumerate((metadata, orders))}
    return (catch_up or ReplicaCatchUpTracker()).count_out_of_sync(
        me, IMAGE, NODES, notices, lambda node: DOWN_AFTER_S * (node in down)
    )


def test_exactly_one_node_fails_its_readiness_check_while_any_replica_is_out_of_sync():
    for metadata, orders in product(SETS, SETS):
        unready = [node for node in NODES if behind(node, metadata, orders)]
        assert len(unready) == (metadata != NODES or orders != NODES)
        assert not set(unready) & set(metadata) & set(orders)


def test_no_node_is_unready_merely_because_another_is_down():
    for in_sync in ((), (1,), (1, 2)):
        assert [behind(node, (1, 2), in_sync, down=[3]) for node in (1, 2)] == [0, 0]


def test_leaderless_partition_fails_readiness_only_until_the_node_first_catches_up():
    catch_up = ReplicaCatchUpTracker()
    assert behind(3, NODES, (), catch_up=catch_up) == 1
    assert behind(3, NODES, NODES, catch_up=catch_up) == 0
    assert behind(3, NODES, (), catch_up=catch_up) == 0
    assert behind(3, NODES, (1, 2), catch_up=catch_up) == 1
