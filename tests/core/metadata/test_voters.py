"""The voters of the metadata group change one step at a time, and a node keeps its vote until another can
take it over."""

from __future__ import annotations

from dataclasses import replace

from raftmq.common.ids import BootCount, LogIndex, NodeId, ReplicaId, StoreId
from raftmq.core.metadata.image import MetadataImage, NodeRecord
from raftmq.core.metadata.placement import plan_voters
from raftmq.core.raft.types import Membership


def replica_of(node: int, store: int = 7) -> ReplicaId:
    return ReplicaId(NodeId(node), StoreId(store))


def replicas_of(*nodes: int) -> frozenset[ReplicaId]:
    return frozenset(replica_of(node) for node in nodes)


def image_of(*nodes: int, leaving: tuple[int, ...] = (), fenced: tuple[int, ...] = (), store: int = 7) -> MetadataImage:
    records = {
        NodeId(node): NodeRecord(
            replica_of(node, store if node == nodes[-1] else 7), BootCount(1), "h", 1, "p", 2, 3, "", 1, node in fenced,
            leaving=node in leaving,
        )
        for node in nodes
    }  # fmt: skip
    return MetadataImage(version=LogIndex(40), nodes=records)


def step(image: MetadataImage, now: Membership, *caught_up: int) -> Membership | str:
    """The next configuration, or what it waits for."""
    plan = plan_voters(image, now, replicas_of(*caught_up), {})
    return plan.waits if plan.target is None else plan.target


def test_initial_controller_voters_stay_in_the_quorum_even_if_they_have_not_registered() -> None:
    assert step(image_of(1), Membership(replicas_of(1, 2, 3))) == ""
    assert step(image_of(1, 2, 3), Membership(replicas_of(1, 2, 3))) == ""


def test_new_nodes_join_as_learners_and_voters_grow_only_to_odd_counts() -> None:
    learning = Membership(replicas_of(1, 2, 3), learners=replicas_of(4))
    assert step(image_of(1, 2, 3, 4), Membership(replicas_of(1, 2, 3))) == learning
    assert step(image_of(1, 2, 3, 4), learning, 4) == ""
    five = Membership(replicas_of(1, 2, 3), learners=replicas_of(4, 5))
    assert step(image_of(1, 2, 3, 4, 5), five, 4) == "node 5 is catching up with the metadata"
    assert step(image_of(1, 2, 3, 4, 5), five, 4, 5) == Membership(replicas_of(1, 2, 3, 4, 5))
    assert step(image_of(1, 2, 3, 4, 5, fenced=(5,)), five, 4, 5) == ""


def test_controller_quorum_replaces_a_leaving_voter_only_with_a_caught_up_learner() -> None:
    now = Membership(replicas_of(1, 2, 3), learners=replicas_of(4))
    image = image_of(1, 2, 3, 4, leaving=(1,))
    assert step(image, now) == "node 4 is catching up with the metadata"
    assert step(image, now, 4) == Membership(replicas_of(2, 3, 4))
    assert step(image, Membership(replicas_of(2, 3, 4))) == Membership(replicas_of(2, 3, 4), learners=replicas_of(1))
    assert step(image_of(1, 2, 3, leaving=(1,)), Membership(replicas_of(1, 2, 3))) == (
        "no live node can take over the controller's vote of node 1"
    )


def test_controller_voter_with_a_replaced_disk_rejoins_as_a_learner_and_then_becomes_a_voter_again() -> None:
    image = image_of(1, 2, 4, 3, store=9)
    new = frozenset({replica_of(3, 9)})
    learning = Membership(replicas_of(1, 2, 3), learners=replicas_of(4) | new)
    assert step(image, Membership(replicas_of(1, 2, 3), learners=replicas_of(4))) == learning
    plan = plan_voters(image, learning, new | replicas_of(4), {})
    assert plan.target == Membership(replicas_of(1, 2) | new, learners=replicas_of(4))


def test_removed_node_stays_a_learner_until_it_has_seen_its_removal() -> None:
    image = replace(image_of(2, 3, 4), removed=replicas_of(1))
    now = Membership(replicas_of(2, 3, 4), learners=replicas_of(1))
    assert plan_voters(image, now, (), {replica_of(1): LogIndex(39)}).target is None
    assert plan_voters(image, now, (), {replica_of(1): LogIndex(40)}).target == Membership(replicas_of(2, 3, 4))
    assert plan_voters(image, now, (), {}, silent=replicas_of(1)).target == Membership(replicas_of(2, 3, 4))
