"""Leadership transfer (dissertation, section 3.10)."""

from __future__ import annotations

import pytest

from raftmq.core.raft.errors import NotLeader, TransferRefused
from raftmq.core.raft.messages import RequestVote, TimeoutNow
from raftmq.core.raft.types import EntryKind, Role

from ..harness import ELECTION, Cluster, Solo, members, replica


def test_leadership_transfer_elects_the_target_immediately() -> None:
    cluster = Cluster(3)
    node = cluster.elect(1)
    node.transfer_leadership(replica(3), cluster.now)
    cluster.settle()
    cluster.exchange()
    assert (cluster.leader, cluster[3].term) == (3, 2)
    assert cluster[1].role is Role.FOLLOWER


def test_leadership_transfer_first_catches_up_a_lagging_target() -> None:
    cluster = Cluster(3)
    node = cluster.elect(1)
    for n in range(5):
        cluster.propose(n)
        cluster.exchange(cut=[3])
    node.transfer_leadership(replica(3), cluster.now)
    cluster.settle()
    assert not [m for m in cluster.network if isinstance(m, TimeoutNow)]
    cluster.run(ELECTION)
    assert cluster.leader == 3
    assert cluster[3].commit_index == 7


def test_proposals_are_rejected_until_a_leadership_transfer_times_out() -> None:
    cluster = Cluster(3)
    node = cluster.elect(1)
    node.transfer_leadership(replica(3), cluster.now)
    with pytest.raises(NotLeader):
        node.propose(EntryKind.DATA, "x", 1)
    with pytest.raises(NotLeader):
        node.change_membership(members(1, 2))
    cluster.run(ELECTION - 50, cut=[3])
    assert node.status().transfer_target == replica(3)
    cluster.run(100, cut=[3])
    assert node.status().transfer_target is None
    assert node.propose(EntryKind.DATA, "x", 1) == 2
    assert node.role is Role.LEADER


@pytest.mark.parametrize("target", [1, 4, 9], ids=["itself", "a learner", "a non-member"])
def test_leadership_transfer_to_self_learner_or_non_member_is_rejected(target: int) -> None:
    cluster = Cluster(members(1, 2, 3, learners=[4]))
    node = cluster.elect(1)
    before = node.status()
    with pytest.raises(TransferRefused):
        node.transfer_leadership(replica(target), cluster.now)
    assert node.status() == before


def test_timeout_now_starts_an_election_only_from_the_current_leader() -> None:
    solo = Solo(term=3)
    solo.append(2, term=3)
    assert solo.step(TimeoutNow(replica(3), replica(1), solo.node.term)) == []
    assert solo.step(TimeoutNow(replica(2), replica(1), type(solo.node.term)(2))) == []
    sent = solo.step(TimeoutNow(replica(2), replica(1), solo.node.term))
    assert [(type(m), m.term) for m in sent] == [(RequestVote, 4), (RequestVote, 4)]
    assert all(isinstance(m, RequestVote) and m.transfer and not m.pre_vote for m in sent)


def test_learner_ignores_timeout_now() -> None:
    solo = Solo(term=3, voters=members(2, 3, learners=[1]))
    solo.append(2, term=3)
    assert solo.step(TimeoutNow(replica(2), replica(1), solo.node.term)) == []
    assert solo.node.role is Role.FOLLOWER
