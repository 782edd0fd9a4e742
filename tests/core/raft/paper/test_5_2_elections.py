"""Raft, section 5.2: leader election."""

from __future__ import annotations

from raftmq.common.ids import LogIndex, Term
from raftmq.core.raft.messages import AppendEntries, Heartbeat, RequestVote
from raftmq.core.raft.types import EntryKind, Role

from ..harness import ELECTION, HEARTBEAT, Cluster, Solo, members, replica, vote_reply


def request(source: int, target: int, term: int, last: tuple[int, int], pre_vote: bool = False) -> RequestVote:
    return RequestVote(replica(source), replica(target), Term(term), LogIndex(last[0]), Term(last[1]), pre_vote)


def test_replica_starts_as_a_follower() -> None:
    solo = Solo([1, 2], term=3)
    assert (solo.node.role, solo.node.leader, solo.take()) == (Role.FOLLOWER, None, [])


def test_follower_does_not_campaign_while_it_hears_the_leader() -> None:
    solo = Solo(term=1)
    for _ in range(50):
        solo.append(2, term=1)
        assert solo.tick(ELECTION - 1) == []
    assert (solo.node.role, solo.node.term) == (Role.FOLLOWER, 1)


def test_follower_starts_an_election_after_the_election_timeout() -> None:
    """It asks for pre-votes first (dissertation, 9.6), then enters a new term, votes for itself, asks the others."""
    solo = Solo([1, 1], term=2)
    deadline = solo.node.deadline()
    assert deadline is not None
    assert ELECTION <= deadline < 2 * ELECTION
    assert solo.tick(deadline - 1) == []
    assert solo.tick(1) == [request(1, 2, 3, (2, 1), True), request(1, 3, 3, (2, 1), True)]
    assert solo.node.term == 2
    assert solo.voted(2, pre_vote=True) == [request(1, 2, 3, (2, 1)), request(1, 3, 3, (2, 1))]
    assert solo.node.role is Role.CANDIDATE
    assert (solo.host.synced.hard_state.term, solo.host.synced.hard_state.vote) == (3, replica(1))


def test_elected_candidate_sends_a_noop_entry_to_all_followers() -> None:
    solo = Solo([1], term=1, voters=5)
    solo.tick(2 * ELECTION)
    solo.voted(2, pre_vote=True)
    solo.voted(3, pre_vote=True)
    assert solo.voted(4) == []
    sent = solo.voted(5)
    assert solo.node.role is Role.LEADER
    assert [type(message) for message in sent] == [AppendEntries] * 4
    assert [message.target for message in sent] == [replica(n) for n in (2, 3, 4, 5)]
    first = sent[0]
    assert isinstance(first, AppendEntries)
    assert (first.prev_index, first.prev_term, [e.kind for e in first.entries]) == (1, 1, [EntryKind.NOOP])


def test_half_of_the_votes_does_not_win_an_election() -> None:
    solo = Solo(term=1, voters=4)
    solo.tick(2 * ELECTION)
    solo.voted(2, pre_vote=True)
    assert solo.node.role.value == "pre_candidate"
    solo.voted(3, pre_vote=True)
    assert solo.node.role.value == "candidate"
    solo.voted(2)
    assert solo.node.role.value == "candidate"


def test_duplicate_pre_vote_reply_counts_once() -> None:
    solo = Solo(term=1, voters=5)
    solo.tick(2 * ELECTION)
    for _ in range(5):
        solo.voted(2, pre_vote=True)
    assert solo.node.role is Role.PRE_CANDIDATE


def test_candidate_rejected_by_a_majority_becomes_a_follower() -> None:
    solo = Solo(term=1)
    solo.tick(2 * ELECTION)
    solo.voted(2, pre_vote=True)
    solo.voted(2, granted=False)
    assert solo.node.role is Role.CANDIDATE
    solo.voted(3, granted=False)
    assert (solo.node.role, solo.node.leader) == (Role.FOLLOWER, None)


def test_replica_votes_only_for_the_first_candidate_of_a_term() -> None:
    solo = Solo(term=1)
    assert solo.ask(2, term=2) == [vote_reply(1, 2, 2, True)]
    assert solo.ask(3, term=2) == [vote_reply(1, 3, 2, False)]
    assert solo.ask(2, term=2) == [vote_reply(1, 2, 2, True)]
    assert solo.ask(3, term=3) == [vote_reply(1, 3, 3, True)]


def test_vote_survives_a_restart() -> None:
    solo = Solo(term=1)
    solo.ask(2, term=2)
    solo.host.crash(solo.now)
    assert solo.ask(3, term=2) == [vote_reply(1, 3, 2, False)]


def test_candidate_steps_down_for_a_leader_of_the_same_term() -> None:
    solo = Solo(term=1)
    solo.tick(2 * ELECTION)
    solo.voted(2, pre_vote=True)
    assert solo.node.role is Role.CANDIDATE
    solo.append(3, term=2)
    assert (solo.node.role, solo.node.term, solo.node.leader) == (Role.FOLLOWER, 2, replica(3))


def test_candidate_does_not_step_down_for_a_leader_of_an_older_term() -> None:
    solo = Solo(term=1)
    solo.tick(2 * ELECTION)
    solo.voted(2, pre_vote=True)
    solo.append(3, term=1)
    assert (solo.node.role, solo.node.term) == (Role.CANDIDATE, 2)


def test_split_vote_is_retried_in_a_new_term() -> None:
    solo = Solo(term=1)
    solo.tick(2 * ELECTION)
    solo.voted(2, pre_vote=True)
    solo.tick(2 * ELECTION)
    assert (solo.node.role, solo.node.term) == (Role.PRE_CANDIDATE, 2)
    solo.voted(2, pre_vote=True)
    assert (solo.node.role, solo.node.term) == (Role.CANDIDATE, 3)


def test_leader_sends_heartbeats_to_all_followers() -> None:
    solo = Solo(term=1)
    solo.lead(2)
    solo.acked(2, 1)
    solo.take()
    beats = [message for message in solo.tick(HEARTBEAT) if isinstance(message, Heartbeat)]
    assert [(beat.target, beat.commit_index) for beat in beats] == [(replica(2), 1), (replica(3), 0)]


def test_single_voter_elects_itself_once_its_vote_is_durable() -> None:
    cluster = Cluster(1)
    node = cluster[1]
    host = cluster.hosts[1]
    cluster.now = type(cluster.now)(2 * ELECTION)
    node.tick(cluster.now)
    host.pump()
    assert node.role is Role.CANDIDATE
    host.sync()
    assert (node.role, node.term) == (Role.LEADER, 1)


def test_three_and_five_replicas_elect_one_leader() -> None:
    for size in (3, 5):
        cluster = Cluster(size)
        cluster.run(5 * ELECTION)
        assert [node.role for node in cluster].count(Role.LEADER) == 1
        assert len({node.leader for node in cluster}) == 1


def test_replica_without_a_configuration_never_campaigns() -> None:
    solo = Solo(voters=members())
    assert solo.node.deadline() is None
    assert solo.tick(100 * ELECTION) == []
    assert solo.node.role is Role.FOLLOWER
