"""Linearizable reads with ReadIndex (Raft, section 8, and dissertation, section 6.4)."""

from __future__ import annotations

import pytest

from raftmq.common.ids import LogIndex, Term
from raftmq.core.raft.config import RaftConfig
from raftmq.core.raft.errors import NotLeader
from raftmq.core.raft.messages import Heartbeat, HeartbeatReply, ReadGrant
from raftmq.core.raft.types import Role

from ..harness import ELECTION, HEARTBEAT, Cluster, Solo, replica


def reply_to_heartbeat(solo: Solo, source: int, number: int, term: int | None = None) -> None:
    at = Term(term) if term is not None else solo.node.term
    solo.step(HeartbeatReply(replica(source), replica(1), at, number))


def rounds(sent: list[object]) -> list[tuple[int, int]]:
    return [(int(m.target.node), m.round) for m in sent if isinstance(m, Heartbeat)]


def leader() -> Solo:
    solo = Solo(term=1)
    solo.lead(2)
    solo.acked(2, 1)
    solo.take()
    return solo


def test_read_index_is_granted_after_a_quorum_answers_the_heartbeat() -> None:
    solo = leader()
    solo.node.read_index(7, solo.now)
    assert rounds(list(solo.take())) == [(2, 1), (3, 1)]
    assert solo.host.reads == []
    reply_to_heartbeat(solo, 3, 1)
    assert solo.host.reads == [ReadGrant(7, LogIndex(1))]


def test_reply_to_an_earlier_heartbeat_round_does_not_confirm_a_newer_read() -> None:
    solo = leader()
    solo.node.read_index(1, solo.now)
    solo.take()
    solo.node.read_index(2, solo.now)
    solo.take()
    reply_to_heartbeat(solo, 2, 1)
    assert [grant.request_id for grant in solo.host.reads] == [1]
    reply_to_heartbeat(solo, 2, 1)
    reply_to_heartbeat(solo, 2, 0)
    assert [grant.request_id for grant in solo.host.reads] == [1]
    reply_to_heartbeat(solo, 3, 2)
    assert [grant.request_id for grant in solo.host.reads] == [1, 2]


def test_read_index_ignores_replies_from_another_term_or_an_unknown_round() -> None:
    solo = leader()
    solo.node.read_index(1, solo.now)
    solo.take()
    reply_to_heartbeat(solo, 2, 1, term=solo.node.term - 1)
    reply_to_heartbeat(solo, 2, 99)
    assert solo.host.reads == []


def test_concurrent_read_index_requests_share_one_heartbeat_round() -> None:
    solo = leader()
    for request in (1, 2, 3):
        solo.node.read_index(request, solo.now)
    assert rounds(list(solo.take())) == [(2, 1), (3, 1)]
    reply_to_heartbeat(solo, 2, 1)
    assert [grant.request_id for grant in solo.host.reads] == [1, 2, 3]


def test_new_leader_defers_read_index_until_it_commits_in_its_term() -> None:
    solo = Solo([1, 1], term=1)
    solo.lead(2)
    solo.node.read_index(5, solo.now)
    assert rounds(list(solo.take())) == []
    assert rounds(list(solo.acked(2, 3))) == [(2, 1), (3, 1)]
    reply_to_heartbeat(solo, 2, 1)
    assert solo.host.reads == [ReadGrant(5, LogIndex(3))]


def test_lost_read_index_heartbeats_are_resent() -> None:
    solo = Solo(term=1, config=RaftConfig(ELECTION, HEARTBEAT, group_heartbeats=False))
    solo.lead(2)
    solo.acked(2, 1)
    solo.acked(3, 1)
    solo.take()
    solo.node.read_index(1, solo.now)
    solo.take()
    assert rounds(list(solo.tick(HEARTBEAT))) == [(2, 1), (3, 1)]
    reply_to_heartbeat(solo, 3, 1)
    assert len(solo.host.reads) == 1
    assert rounds(list(solo.tick(HEARTBEAT))) == []


def test_pending_reads_fail_when_the_leader_steps_down() -> None:
    solo = leader()
    solo.node.read_index(1, solo.now)
    solo.take()
    solo.node.read_index(2, solo.now)
    solo.append(2, term=9)
    assert (solo.host.reads, solo.host.reads_failed) == ([], [1, 2])
    with pytest.raises(NotLeader):
        solo.node.read_index(3, solo.now)


def test_single_voter_grants_read_index_immediately() -> None:
    cluster = Cluster(1)
    node = cluster.elect(1)
    node.read_index(1, cluster.now)
    cluster.settle()
    assert cluster.hosts[1].reads == [ReadGrant(1, LogIndex(1))]


def test_deposed_leader_does_not_serve_a_stale_read() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.elect_by(2, 3)
    cluster.exchange(cut=[1])
    cluster.propose("new", 2)
    cluster.exchange(cut=[1])
    assert cluster[1].role is Role.LEADER
    cluster[1].read_index(1, cluster.now)
    cluster.settle()
    cluster.exchange()
    assert cluster.hosts[1].reads == []
    assert cluster.hosts[1].reads_failed == [1]
