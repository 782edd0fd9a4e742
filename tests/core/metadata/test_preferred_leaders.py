"""Leadership moves back to the preferred replica only where it is safe and likely to stay."""

from __future__ import annotations

from collections.abc import Collection

import pytest

from raftmq.common.ids import BootCount, GroupId, NodeId, PartitionId, ReplicaId, StoreId
from raftmq.core.metadata.events import NodeFenced, NodeRegistered, PartitionAssigned, TopicCreated
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.placement import LeadershipTransfer, plan_transfers
from raftmq.settings import TopicSettings

G1 = GroupId(1)
G2 = GroupId(2)
G3 = GroupId(3)
N1 = NodeId(1)
N2 = NodeId(2)
N3 = NodeId(3)
ALL = (N1, N2, N3)
OLD_ENOUGH = {N1: 30_000, N2: 30_000, N3: 30_000}


def replica(node: int) -> ReplicaId:
    return ReplicaId(NodeId(node), StoreId(node))


def cluster() -> MetadataImage:
    """Three nodes; partition 0 prefers node 1, 1 prefers 2, 2 prefers 3."""
    image = MetadataImage()
    for node in ALL:
        image = image.replay(NodeRegistered(replica(node), BootCount(1), "h", 1, "h", 2, 3, "", 1))
    orders = ((1, 2, 3), (2, 3, 1), (3, 1, 2))
    assigned = tuple(
        PartitionAssigned(GroupId(number + 1), PartitionId(number), tuple(replica(node) for node in order))
        for number, order in enumerate(orders)
    )
    return image.replay(TopicCreated(1, "t", 3, assigned, TopicSettings(2, 1024)))


IMAGE = cluster()
SKEWED = {G1: N1, G2: N1, G3: N1}
IN_SYNC: dict[GroupId, Collection[NodeId]] = {G1: ALL, G2: ALL, G3: ALL}
TO_2 = LeadershipTransfer(G2, N1, N2)
TO_3 = LeadershipTransfer(G3, N1, N3)


def test_leadership_returns_to_the_preferred_replica() -> None:
    assert plan_transfers(IMAGE, SKEWED, IN_SYNC, OLD_ENOUGH, limit=10) == [TO_2, TO_3]


def test_no_leadership_transfer_when_all_leaders_are_preferred() -> None:
    assert plan_transfers(IMAGE, {G1: N1, G2: N2, G3: N3}, IN_SYNC, OLD_ENOUGH, limit=10) == []


@pytest.mark.parametrize(("limit", "expected"), [(0, []), (1, [TO_2]), (2, [TO_2, TO_3])])
def test_preferred_leader_election_plans_no_more_transfers_than_the_given_limit(
    limit: int, expected: list[LeadershipTransfer]
) -> None:
    assert plan_transfers(IMAGE, SKEWED, IN_SYNC, OLD_ENOUGH, limit=limit) == expected


def test_leadership_is_not_transferred_to_an_out_of_sync_replica() -> None:
    assert plan_transfers(IMAGE, SKEWED, {**IN_SYNC, G2: (N1, N3)}, OLD_ENOUGH, limit=10) == [TO_3]
    assert plan_transfers(IMAGE, SKEWED, {G3: ALL}, OLD_ENOUGH, limit=10) == [TO_3]


@pytest.mark.parametrize("sessions", [{**OLD_ENOUGH, N2: 29_999}, {N3: 30_000}])
def test_leadership_is_not_transferred_to_a_recently_restarted_node(sessions: dict[NodeId, int]) -> None:
    assert plan_transfers(IMAGE, SKEWED, IN_SYNC, sessions, limit=10) == [TO_3]


def test_leadership_is_not_transferred_to_a_fenced_node() -> None:
    fenced = IMAGE.replay(NodeFenced(N2))
    assert plan_transfers(fenced, SKEWED, IN_SYNC, OLD_ENOUGH, limit=10) == [TO_3]


def test_leader_balancing_skips_raft_groups_that_are_in_cooldown_or_have_no_leader() -> None:
    assert plan_transfers(IMAGE, SKEWED, IN_SYNC, OLD_ENOUGH, limit=10, resting={G2}) == [TO_3]
    assert plan_transfers(IMAGE, {G3: N1}, IN_SYNC, OLD_ENOUGH, limit=10) == [TO_3]


def test_leadership_is_not_transferred_to_a_node_with_a_replaced_disk() -> None:
    other = NodeRegistered(ReplicaId(N2, StoreId(99)), BootCount(1), "h", 1, "h", 2, 3, "", 1)
    assert plan_transfers(IMAGE.replay(other), SKEWED, IN_SYNC, OLD_ENOUGH, limit=10) == [TO_3]
