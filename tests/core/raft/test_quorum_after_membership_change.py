"""A leader's quorum checks use the new members after a membership change."""

from __future__ import annotations

from raftmq.core.raft.config import RaftConfig
from raftmq.core.raft.types import Role
from tests.core.raft.harness import ELECTION, HEARTBEAT, Cluster, members


def grown_from_one_voter() -> Cluster:
    """Replica 1 was alone for a while, and leads two others in the same term."""
    cluster = Cluster(members(1), spares=(2, 3))
    cluster.run(5 * ELECTION)
    cluster[1].change_membership(members(1, learners=(2, 3)))
    cluster.run(ELECTION)
    cluster[1].change_membership(members(1, 2, 3))
    cluster.run(2 * ELECTION)
    assert (cluster[1].role, cluster[1].membership) == (Role.LEADER, members(1, 2, 3))
    return cluster


def test_leader_of_a_group_grown_from_one_voter_steps_down_when_partitioned() -> None:
    cluster = grown_from_one_voter()
    cluster.run(4 * ELECTION, cut=(1,))
    assert cluster[1].role is not Role.LEADER
    assert any(cluster[number].role is Role.LEADER for number in (2, 3))


def test_leader_of_a_group_grown_from_one_voter_steps_down_without_replies() -> None:
    cluster = grown_from_one_voter()
    for _ in range(4 * ELECTION // 50):
        cluster.tick(50)
        for _ in range(20):
            cluster.drop(lambda message: message.target.node == 1)
            if not cluster.deliver():
                break
    assert cluster[1].role is not Role.LEADER


def test_pending_read_is_granted_when_a_membership_change_shrinks_the_quorum() -> None:
    cluster = Cluster(4, config=RaftConfig(ELECTION, HEARTBEAT, group_heartbeats=False))
    for host in cluster.hosts.values():  # as a node hears another one, whatever becomes of single messages
        host.node._core._last_contact = lambda member: cluster.now
    cluster.elect(1)
    cluster.exchange()
    cluster[1].read_index(7, cluster.now)
    cluster.settle()
    cluster.exchange(cut=(3, 4))
    assert cluster.hosts[1].reads == []
    cluster[1].change_membership(members(1, 2, 3))
    cluster.settle()
    assert [read.request_id for read in cluster.hosts[1].reads] == [7]
