"""Leader stickiness, check-quorum and pre-vote (dissertation, sections 4.2.3, 6.2 and 9.6)."""

from __future__ import annotations

import pytest

from raftmq.common.ids import ReplicaId, Tick
from raftmq.core.raft.config import RaftConfig
from raftmq.core.raft.types import Role

from ..harness import ELECTION, HEARTBEAT, Cluster, Solo, vote_reply

pytestmark = pytest.mark.extended


def test_granting_a_pre_vote_does_not_change_the_voters_state() -> None:
    solo = Solo([1], term=1)
    before = solo.node.status()
    deadline = solo.node.deadline()
    assert solo.ask(2, 2, (1, 1), pre_vote=True) == [vote_reply(1, 2, 2, True, True)]
    assert solo.ask(3, 2, (1, 1), pre_vote=True) == [vote_reply(1, 3, 2, True, True)]
    assert (solo.node.status(), solo.node.deadline()) == (before, deadline)


def test_partitioned_replica_does_not_raise_the_term() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.run(20 * ELECTION, cut=[3])
    assert [node.term for node in cluster] == [1, 1, 1]
    cluster.run(5 * ELECTION)
    assert [node.term for node in cluster] == [1, 1, 1]
    assert cluster[1].role is Role.LEADER


def test_pre_candidate_learns_a_newer_term_from_a_rejection() -> None:
    solo = Solo([1], term=1)
    solo.tick(2 * ELECTION)
    assert solo.step(vote_reply(2, 1, 5, False, True)) == []
    assert (solo.node.role, solo.node.term) == (Role.FOLLOWER, 5)


@pytest.mark.quick
def test_votes_are_rejected_while_the_leader_is_alive() -> None:
    solo = Solo([1], term=1)
    solo.append(2, term=1)
    solo.tick(ELECTION - 1)
    before = solo.node.status()
    assert solo.ask(3, 9, (5, 5), pre_vote=True) == [vote_reply(1, 3, 1, False, True)]
    assert solo.ask(3, 9, (5, 5)) == [vote_reply(1, 3, 1, False)]
    assert solo.node.status() == before
    solo.tick(1)
    assert solo.ask(3, 9, (5, 5)) == [vote_reply(1, 3, 9, True)]


def test_leadership_transfer_vote_is_granted_while_the_leader_is_alive() -> None:
    solo = Solo([1], term=1)
    solo.append(2, term=1)
    assert solo.ask(3, 2, (1, 1), transfer=True) == [vote_reply(1, 3, 2, True)]


def test_node_heartbeats_keep_the_follower_of_an_idle_leader_from_campaigning() -> None:
    """Node-level heartbeats show that an idle group's leader is alive, so the follower neither votes nor campaigns."""
    alive: dict[ReplicaId, Tick] = {}
    config = RaftConfig(ELECTION, HEARTBEAT, group_heartbeats=False)
    solo = Solo([1], term=1, config=config)
    solo.host.contact = lambda member: alive.get(member, Tick(-(10**6)))
    solo.host.start(solo.now)
    solo.append(2, term=1)
    for _ in range(20):
        solo.tick(ELECTION // 2)
        alive[solo.node.leader or solo.me] = solo.now
        assert solo.ask(3, 9, (5, 5), pre_vote=True) == [vote_reply(1, 3, 1, False, True)]
    assert solo.node.role is Role.FOLLOWER
    deadline = solo.node.deadline()
    assert deadline is not None
    assert deadline > solo.now
    solo.tick(2 * ELECTION)
    assert solo.node.role.value == "pre_candidate"


@pytest.mark.quick
def test_leader_without_a_quorum_steps_down_within_one_election_timeout() -> None:
    solo = Solo(term=1)
    solo.lead(2)
    solo.acked(2, 1)
    for _ in range(ELECTION // HEARTBEAT - 1):
        solo.tick(HEARTBEAT)
        assert solo.node.role is Role.LEADER
    solo.tick(HEARTBEAT)
    assert (solo.node.role.value, solo.node.leader, solo.node.term) == ("follower", None, 2)


def test_leader_that_can_send_but_not_receive_is_replaced() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    for _ in range(40):
        cluster.tick(HEARTBEAT)
        while cluster.network:
            cluster.drop(lambda m: m.target.node == 1)
            cluster.deliver()
    assert cluster[1].role is not Role.LEADER
    assert cluster.leader in (2, 3)


def test_pre_vote_elects_a_leader_with_two_of_five_replicas_down() -> None:
    for seed in range(20):
        cluster = Cluster(5, seed=seed)
        cluster.run(6 * ELECTION, cut=[1, 2])
        assert cluster.leader in (3, 4, 5)


def test_followers_told_that_the_leader_is_down_campaign_early_and_one_after_another() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    waits = []
    for number in (2, 3):
        cluster[number].on_leader_lost(cluster.now, turn=1)
        deadline = cluster[number].deadline()
        assert deadline is not None
        waits.append(deadline - cluster.now)
    assert max(waits) >= 150 > 20 >= min(waits), "one after the other"
    cluster.run(30, cut=[1], step=10)
    assert cluster.leader == 3
    assert cluster[2].term == 2


def test_follower_told_its_leader_is_down_restores_the_election_timeout_on_a_new_append() -> None:
    solo = Solo([1], term=1)
    solo.append(2, term=1)
    solo.node.on_leader_lost(solo.now)
    solo.append(2, term=1)
    deadline = solo.node.deadline()
    assert deadline is not None
    assert deadline >= solo.now + ELECTION


def test_failed_election_after_known_leader_loss_is_retried_quickly() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    for number in (2, 3):
        cluster[number].on_leader_lost(cluster.now)
    cluster.run(400, cut=[1, 2, 3], step=10)  # every vote is lost
    for number in (2, 3):
        deadline = cluster[number].deadline()
        assert deadline is not None
        assert deadline <= cluster.now + 300, "nobody is waited for, so nothing is gained by a full timeout"
    cluster.run(700, cut=[1], step=10)
    assert cluster.leader in (2, 3)


def test_fast_election_retries_fall_back_to_the_normal_timeout() -> None:
    solo = Solo([1], term=1)
    solo.append(2, term=1)
    solo.node.on_leader_lost(solo.now)
    waits = []
    for _ in range(20):
        deadline = solo.node.deadline()
        assert deadline is not None
        waits.append(deadline - solo.now)
        solo.tick(deadline - solo.now)
    assert max(waits[:8]) <= 300
    assert min(waits[12:]) >= ELECTION
