"""Mistakes that Raft implementations have made, from the checklist in ``raftmq/core/raft/README.md``.

Each test's docstring gives its item's number. ``paper/`` tests the items that the paper also covers more broadly; each
still has a test here, so that no item is without one.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from raftmq.common.ids import LogIndex, Term, Tick
from raftmq.core.raft.config import RaftConfig
from raftmq.core.raft.errors import MembershipRefused, NotLeader, TooMuchUncommitted, TransferRefused
from raftmq.core.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from raftmq.core.raft.replica_state import LONG_AGO
from raftmq.core.raft.types import Entry, EntryKind, Membership, Role, SnapshotMeta

from .harness import ELECTION, HEARTBEAT, Cluster, Solo, append_reply, members, rejection, replica, vote_reply


def test_term_and_vote_are_persisted_before_the_vote_is_sent() -> None:
    """Checklist item 1."""
    solo = Solo([1], term=1)
    solo.node.step(RequestVote(replica(2), replica(1), Term(2), LogIndex(1), Term(1)), solo.now)
    ready = solo.node.ready()
    assert ready.send_now == ()
    assert ready.send_after_persist == (vote_reply(1, 2, 2, True),)
    assert ready.hard_state is not None
    assert (ready.hard_state.term, ready.hard_state.vote) == (2, replica(2))


def test_follower_persists_entries_before_acknowledging_them() -> None:
    """Checklist item 2."""
    solo = Solo(term=1)
    entry = Entry(LogIndex(1), Term(1), EntryKind.DATA)
    solo.node.step(
        AppendEntries(replica(2), replica(1), Term(1), LogIndex(0), Term(0), (entry,), LogIndex(0)), solo.now
    )
    ready = solo.node.ready()
    assert (ready.send_now, ready.entries) == ((), (entry,))
    assert ready.send_after_persist == (append_reply(1, 2, 1, match=1),)


def test_follower_does_not_ack_entries_that_a_new_leader_overwrote_before_they_were_persisted() -> None:
    """Checklist item 2. The entry is acknowledged and overwritten within one Ready, so the old leader gets no reply."""
    solo = Solo(term=1)
    for source, term in ((2, 1), (3, 2)):
        entry = Entry(LogIndex(1), Term(term), EntryKind.DATA)
        solo.node.step(
            AppendEntries(replica(source), replica(1), Term(term), LogIndex(0), Term(0), (entry,), LogIndex(0)),
            solo.now,
        )
    ready = solo.node.ready()
    assert ready.send_after_persist == (append_reply(1, 3, 2, match=1),)
    assert ([entry.term for entry in ready.entries], ready.truncate_from) == ([2], None)


def test_leader_counts_its_own_entry_only_after_fsync() -> None:
    """Checklist item 3."""
    solo = Solo(term=1)
    solo.lead(2)
    solo.acked(2, 1)
    solo.acked(3, 1)
    solo.take()
    solo.node.propose(EntryKind.DATA, "x", 1)
    solo.host.pump()
    solo.node.step(append_reply(2, 1, solo.node.term, 2), solo.now)
    assert (solo.node.match_index(replica(1)), solo.node.commit_index) == (1, 1)
    solo.host.sync()
    assert (solo.node.match_index(replica(1)), solo.node.commit_index) == (2, 2)


def test_single_voter_commits_only_after_fsync() -> None:
    """Checklist item 3."""
    cluster = Cluster(1)
    node = cluster.elect(1)
    cluster.settle()
    node.propose(EntryKind.DATA, "x", 1)
    cluster.hosts[1].pump()
    assert node.commit_index == 1
    cluster.hosts[1].sync()
    assert node.commit_index == 2


def test_candidate_counts_its_own_vote_only_after_fsync() -> None:
    """Checklist item 3."""
    solo = Solo(term=1)
    solo.tick(2 * ELECTION)
    solo.node.step(vote_reply(2, 1, 2, True, True), solo.now)
    solo.host.pump()
    solo.node.step(vote_reply(2, 1, 2, True), solo.now)
    assert solo.node.role.value == "candidate"
    solo.host.sync()
    assert solo.node.role.value == "leader"


def test_fsync_from_an_older_term_does_not_make_the_candidates_vote_durable() -> None:
    """Checklist item 3."""
    solo = Solo(term=1)
    entry = Entry(LogIndex(1), Term(1), EntryKind.DATA)
    solo.node.step(
        AppendEntries(replica(2), replica(1), Term(1), LogIndex(0), Term(0), (entry,), LogIndex(0)), solo.now
    )
    solo.host.pump()
    solo.now = Tick(2 * ELECTION)
    solo.node.tick(solo.now)
    solo.host.pump()
    solo.node.step(vote_reply(2, 1, 2, True, True), solo.now)
    solo.host.pump()
    solo.node.step(vote_reply(2, 1, 2, True), solo.now)
    while len(solo.host.unsynced) > 1:
        solo.host.sync(1)
        assert solo.node.role.value == "candidate"
    solo.host.sync(1)
    assert solo.node.role.value == "leader"


def test_replica_that_may_have_lost_writes_neither_votes_nor_campaigns() -> None:
    """Checklist item 6."""
    solo = Solo([1, 1], term=5, suspect=True)
    assert solo.node.deadline() is None
    assert solo.tick(100 * ELECTION) == []
    assert solo.ask(2, 6, (9, 4), pre_vote=True) == [vote_reply(1, 2, 5, False, True)]
    assert solo.ask(2, 6, (9, 4)) == [vote_reply(1, 2, 6, False)]
    solo.node.campaign(solo.now)
    assert solo.take() == []
    assert solo.node.role is Role.FOLLOWER


def test_replica_stops_reporting_possible_data_loss_after_a_commit_in_the_leaders_term() -> None:
    """Checklist item 6."""
    solo = Solo([1], term=5, suspect=True)
    suspect = replace(append_reply(1, 2, 5, match=2, commit=1), suspect=True)
    assert solo.append(2, 5, (1, 1), [1], commit=1) == [suspect]
    assert solo.append(2, 5, (2, 1), [5], commit=2) == [
        replace(suspect, match_index=LogIndex(3), commit_index=LogIndex(2))
    ]
    assert solo.host.written.suspect
    assert solo.append(2, 5, (3, 5), [], commit=3) == [append_reply(1, 2, 5, match=3, commit=3)]
    assert not solo.node.suspect
    assert not solo.host.synced.suspect


def test_leadership_transfer_to_a_replica_that_may_have_lost_writes_is_rejected() -> None:
    """Checklist item 6."""
    solo = Solo(term=1)
    solo.lead(2)
    term = solo.node.term
    solo.step(replace(append_reply(3, 1, term, 1), suspect=True))
    assert solo.node.is_member_suspect(replica(3))
    with pytest.raises(TransferRefused):
        solo.node.transfer_leadership(replica(3), solo.now)
    solo.step(append_reply(3, 1, term, 1))
    solo.step(replace(append_reply(3, 1, term, 1), suspect=True))
    assert not solo.node.is_member_suspect(replica(3))


def test_raft_follower_persists_new_term_truncation_and_entries_together_on_a_conflicting_append() -> None:
    """Checklist item 8."""
    solo = Solo([1, 1, 1], term=1)
    entry = Entry(LogIndex(2), Term(3), EntryKind.DATA)
    solo.node.step(
        AppendEntries(replica(2), replica(1), Term(3), LogIndex(1), Term(1), (entry,), LogIndex(2)), solo.now
    )
    ready = solo.node.ready()
    assert ready.hard_state is not None
    assert (ready.hard_state.term, ready.truncate_from, ready.entries) == (3, 2, (entry,))
    assert (ready.committed_to, ready.persist_mark, ready.term) == (2, 2, 3)
    assert not solo.node.has_ready()


def test_election_timeout_is_randomized_on_every_reset() -> None:
    """Checklist item 10."""
    drawn = set()
    solo = Solo(term=1)
    for _ in range(30):
        deadline = solo.node.deadline()
        assert deadline is not None
        assert ELECTION <= deadline - solo.now < 2 * ELECTION
        drawn.add(deadline - solo.now)
        solo.tick(deadline - solo.now)
    assert len(drawn) > 20
    with pytest.raises(ValueError, match="must be at least ten times heartbeat_interval"):
        RaftConfig(election_timeout=999, heartbeat_interval=100)


def test_five_simultaneous_candidates_eventually_elect_a_leader() -> None:
    """Checklist item 10."""
    for seed in range(30):
        cluster = Cluster(5, seed=seed)
        cluster.now = Tick(2 * ELECTION)
        for node in cluster:
            node.campaign(cluster.now)
        cluster.settle()
        cluster.run(10 * ELECTION)
        assert cluster.leader is not None


def test_pre_vote_does_not_raise_the_term() -> None:
    """Checklist item 11."""
    solo = Solo(term=1)
    for _ in range(10):
        solo.tick(2 * ELECTION)
    assert (solo.node.term, solo.node.role) == (1, Role.PRE_CANDIDATE)
    assert solo.host.synced.hard_state.vote is None


def test_follower_with_a_live_leader_rejects_a_vote_and_keeps_its_term() -> None:
    """Checklist item 12."""
    solo = Solo([1], term=1)
    solo.append(2, term=1)
    solo.tick(ELECTION - 1)
    assert solo.ask(3, 4, (9, 3)) == [vote_reply(1, 3, 1, False)]
    assert (solo.node.term, solo.node.leader) == (1, replica(2))


def test_leader_without_a_quorum_steps_down_after_one_election_timeout() -> None:
    """Checklist item 13."""
    for heartbeats in (True, False):
        solo = Solo(term=1, config=RaftConfig(ELECTION, HEARTBEAT, heartbeats))
        solo.lead(2)
        since = solo.now
        while solo.node.role is Role.LEADER:
            deadline = solo.node.deadline()
            assert deadline is not None
            solo.tick(max(1, deadline - solo.now))
        assert solo.now - since == ELECTION


def test_node_heartbeats_keep_an_idle_leader_from_stepping_down() -> None:
    """Checklist item 13."""
    solo = Solo(term=1, config=RaftConfig(ELECTION, HEARTBEAT, group_heartbeats=False))
    solo.host.contact = lambda member: solo.now if member == replica(3) else LONG_AGO
    solo.host.start(solo.now)
    solo.lead(2)
    for _ in range(30):
        solo.tick(ELECTION // 2)
    assert solo.node.role is Role.LEADER


def test_leader_that_sees_a_higher_term_fails_pending_reads() -> None:
    """Checklist item 15."""
    solo = Solo(term=1)
    solo.lead(2)
    solo.acked(2, 1)
    solo.node.read_index(1, solo.now)
    solo.step(append_reply(2, 1, term=9, match=0))
    assert (solo.node.role, solo.node.term, solo.host.reads_failed) == (Role.FOLLOWER, 9, [1])


def test_voter_compares_logs_by_last_term_then_last_index() -> None:
    """Checklist item 16."""
    solo = Solo([1, 3, 3], term=3)
    table = {(3, 3): True, (2, 3): False, (9, 2): False, (1, 4): True, (4, 3): True}
    for term, (last, granted) in enumerate(table.items(), 5):
        assert solo.ask(2, term, last) == [vote_reply(1, 2, term, granted)]


def test_only_current_term_entries_commit_by_counting_replicas() -> None:
    """Checklist item 17."""
    solo = Solo([1, 1], term=1)
    solo.lead(2)
    solo.acked(2, 2)
    solo.acked(3, 2)
    assert solo.node.commit_index == 0
    solo.acked(3, 3)
    assert solo.node.commit_index == 3


@pytest.mark.parametrize("terms", [[], [1], [1, 1], [1, 1, 2]])
def test_delayed_append_entries_with_a_prefix_of_the_followers_log_does_not_truncate_it(terms: list[int]) -> None:
    """Checklist item 18. Such an append says nothing about the entries after its last one."""
    solo = Solo([1, 1, 2, 2], term=2)
    assert solo.append(2, 2, (0, 0), terms) == [append_reply(1, 2, 2, match=len(terms))]
    assert solo.log() == [1, 1, 2, 2]


def test_truncating_a_committed_entry_fails_an_assertion() -> None:
    """Checklist item 19."""
    solo = Solo([1, 1, 2], term=2, commit=3)
    with pytest.raises(AssertionError, match="the leader's log conflicts with this replica's"):
        solo.append(2, 3, (1, 1), [3])


def test_stale_append_replies_do_not_lower_the_match_index() -> None:
    """Checklist item 20."""
    solo = Solo([1, 1, 1], term=1)
    solo.lead(2)
    solo.acked(2, 4)
    before = solo.node.status()
    assert solo.acked(2, 2) == []
    assert solo.acked(2, 3, term=1) == []
    assert solo.step(rejection(2, 1, solo.node.term, prev=3, hint=0, hint_term=0)) == []
    assert solo.step(append_reply(2, 1, solo.node.term, match=99)) == []
    assert solo.node.status() == before


def test_restarted_follower_is_probed_again_and_keeps_its_match_index() -> None:
    """Checklist item 20."""
    solo = Solo([1, 1, 1], term=1)
    solo.lead(2)
    solo.acked(2, 4)
    solo.take()
    solo.node.on_member_restarted(replica(2))
    sent = [m for m in solo.take() if m.target == replica(2)]
    assert [(type(m), m.prev_index, m.entries) for m in sent if isinstance(m, AppendEntries)] == [
        (AppendEntries, 4, ())
    ]
    status = solo.node.status().peers[replica(2)]
    assert (status.state, status.match_index, status.next_index) == ("probe", 4, 5)


def test_leader_assumes_a_restarted_follower_may_have_lost_writes_until_it_replies() -> None:
    """Checklist item 20. Only the new process knows whether its disk has lost synced writes. A new stream to the same
    process is no reason for doubt."""
    solo = Solo([1, 1, 1], term=1)
    solo.lead(2)
    solo.acked(2, 4)
    solo.node.on_member_restarted(replica(2), is_new_process=False)
    assert not solo.node.is_member_suspect(replica(2))
    solo.node.on_member_restarted(replica(2), is_new_process=True)
    assert solo.node.is_member_suspect(replica(2))
    solo.acked(2, 4)
    assert not solo.node.is_member_suspect(replica(2))


def test_follower_commits_only_up_to_the_last_entry_of_the_append() -> None:
    """Checklist item 21. Its later entries may be from another leader."""
    solo = Solo([1, 1, 1, 1], term=2)
    assert solo.append(2, 2, (1, 1), [1], commit=4) == [append_reply(1, 2, 2, match=2, commit=2)]
    assert solo.node.commit_index == 2


def test_log_backtracking_takes_one_probe_per_term_not_per_entry() -> None:
    """Checklist item 22."""
    cluster = Cluster(3)
    long = Solo([1] * 10 + [2] * 3000, term=3).host.synced
    short = Solo([1] * 10 + [3] * 5, term=3).host.synced
    for number, disk in ((1, long), (2, short), (3, long)):
        cluster.add(number, members(1, 2, 3), disk.copy())
    cluster.elect_by(2, 1, 3)
    probes = 0
    while cluster.network:
        probes += sum(isinstance(m, AppendReply) and m.rejected for m in cluster.network)
        cluster.deliver()
    assert cluster.log(1) == cluster.log(2)
    assert cluster[1].last_index == 16
    assert probes <= 4


def test_proposals_are_rejected_above_max_uncommitted_bytes() -> None:
    """Checklist item 23."""
    solo = Solo(term=1, config=RaftConfig(ELECTION, HEARTBEAT, max_uncommitted_bytes=100))
    solo.lead(2)
    solo.node.propose(EntryKind.DATA, "x", 60)
    solo.node.propose(EntryKind.DATA, "x", 40)
    before = solo.node.status()
    with pytest.raises(TooMuchUncommitted):
        solo.node.propose(EntryKind.DATA, "x", 1)
    assert solo.node.status() == before
    solo.take()
    solo.acked(2, 2)
    assert solo.node.propose(EntryKind.DATA, "x", 60) == 4


def test_oversized_proposal_is_accepted_when_nothing_is_uncommitted() -> None:
    """Checklist item 23."""
    solo = Solo(term=1, config=RaftConfig(ELECTION, HEARTBEAT, max_uncommitted_bytes=100))
    solo.lead(2)
    assert solo.node.propose(EntryKind.DATA, "x", 1000) == 2


def test_first_append_after_an_idle_period_is_not_resent_early() -> None:
    """Checklist item 23. The timeout starts when the append is sent. Otherwise it would be overdue at once, and be sent
    twice."""
    solo = Solo(term=1, config=RaftConfig(ELECTION, HEARTBEAT, group_heartbeats=False))
    solo.lead(2)
    for follower in (2, 3):
        solo.acked(follower, 1)
    solo.now = Tick(solo.now + ELECTION - HEARTBEAT)
    solo.node.set_clock(solo.now)
    solo.node.propose(EntryKind.DATA, "x", 1)
    sent = [
        [m for m in messages if isinstance(m, AppendEntries) and m.entries] for messages in (solo.take(), solo.tick(1))
    ]
    assert [len(appends) for appends in sent] == [2, 0]


def test_follower_rejects_a_proposal_without_changing_state() -> None:
    """Checklist item 24."""
    solo = Solo(term=1)
    solo.append(2, term=1)
    before = solo.node.status()
    with pytest.raises(NotLeader):
        solo.node.propose(EntryKind.DATA, "x", 1)
    assert solo.node.status() == before
    assert solo.node.leader == replica(2)


def test_read_waits_for_the_terms_first_commit_and_a_new_heartbeat_round() -> None:
    """Checklist item 25."""
    solo = Solo(term=1)
    solo.lead(2)
    solo.node.read_index(1, solo.now)
    assert [m for m in solo.take() if isinstance(m, Heartbeat)] == []
    sent = solo.acked(2, 1)
    assert [m.round for m in sent if isinstance(m, Heartbeat)] == [1, 1]
    solo.step(HeartbeatReply(replica(2), replica(1), solo.node.term, 0))
    assert solo.host.reads == []
    solo.step(HeartbeatReply(replica(2), replica(1), solo.node.term, 1))
    assert [(grant.request_id, grant.index) for grant in solo.host.reads] == [(1, 1)]


def test_read_is_not_served_from_a_leader_lease() -> None:
    """Checklist item 26. Every read needs a new heartbeat round, however recently a quorum has replied."""
    solo = Solo(term=1)
    solo.lead(2)
    solo.acked(2, 1)
    solo.acked(3, 1)
    solo.node.read_index(1, solo.now)
    solo.take()
    assert solo.host.reads == []


def test_entries_beyond_the_commit_index_are_not_applied() -> None:
    """Checklist item 27."""
    solo = Solo(term=1)
    solo.append(2, 1, (0, 0), [1, 1, 1], commit=1)
    assert solo.host.readies[-1].committed_to == 1
    assert solo.host.written.applied == 1


def test_membership_change_needs_a_commit_in_the_leaders_term() -> None:
    """Checklist item 35."""
    solo = Solo(term=1)
    solo.lead(2)
    with pytest.raises(MembershipRefused, match="until the leader has committed an entry"):
        solo.node.change_membership(members(1, 2))
    solo.acked(2, 1)
    assert solo.node.change_membership(members(1, 2)) == 2
    with pytest.raises(MembershipRefused, match="previous membership change is not committed"):
        solo.node.change_membership(members(1, 2, 3))


def test_learner_counts_towards_the_quorum_only_after_promotion() -> None:
    """Checklist item 36."""
    cluster = Cluster(members(1, 2, learners=[3]))
    node = cluster.elect(1)
    cluster.propose("x")
    cluster.exchange(cut=[2])
    assert node.commit_index == 1
    cluster.exchange()
    cluster.run(ELECTION)
    node.change_membership(members(1, 2, 3))
    cluster.settle()
    cluster.exchange(cut=[2])
    assert node.commit_index == 3


def removed(commit: int) -> Solo:
    """Return replica 1 after it has appended the entry that removes it, with commit index `commit`."""
    solo = Solo([1], term=1, commit=1)
    entry = Entry(LogIndex(2), Term(1), EntryKind.MEMBERSHIP, membership=members(2, 3))
    solo.step(AppendEntries(replica(2), replica(1), Term(1), LogIndex(1), Term(1), (entry,), LogIndex(commit)))
    return solo


def test_removed_replica_stops_campaigning_once_the_removal_is_committed() -> None:
    """Checklist item 37."""
    solo = removed(commit=2)
    assert solo.node.deadline() is None
    assert solo.tick(100 * ELECTION) == []
    assert (solo.node.role, solo.node.term) == (Role.FOLLOWER, 1)


def test_replica_with_an_uncommitted_removal_campaigns_without_its_own_vote() -> None:
    """Checklist item 37. It may be the only replica with the newest entry, and then no other can win."""
    solo = removed(commit=1)
    sent = solo.tick(2 * ELECTION)
    assert [m.target for m in sent if isinstance(m, RequestVote)] == [replica(2), replica(3)]
    solo.voted(2, pre_vote=True)
    assert solo.node.status().role.value == "pre_candidate"
    solo.voted(3, pre_vote=True)
    assert solo.node.status().role.value == "candidate"
    solo.voted(2)
    assert solo.node.status().role.value == "candidate"
    solo.voted(3)
    assert solo.node.status().role.value == "leader"
    solo.acked(2, 3)
    assert solo.node.status().role.value == "leader"
    solo.acked(3, 3)
    assert (solo.node.status().role.value, solo.node.commit_index) == ("follower", 3)


def test_membership_without_voters_is_rejected() -> None:
    """Checklist item 38."""
    solo = Solo(term=1)
    solo.lead(2)
    solo.acked(2, 1)
    with pytest.raises(MembershipRefused, match="at least one voter and must not be joint"):
        solo.node.change_membership(members(learners=[1, 2, 3]))


def test_leadership_transfer_blocks_proposals_until_it_times_out() -> None:
    """Checklist item 39."""
    solo = Solo(term=1)
    solo.lead(2)
    solo.acked(2, 1)
    solo.node.transfer_leadership(replica(3), solo.now)
    with pytest.raises(NotLeader):
        solo.node.propose(EntryKind.DATA, "x", 1)
    assert [m for m in solo.take() if isinstance(m, TimeoutNow)] == []
    assert [m.target for m in solo.acked(3, 1) if isinstance(m, TimeoutNow)] == [replica(3)]
    solo.tick(ELECTION - 1)
    solo.acked(2, 1)
    assert solo.node.status().transfer_target == replica(3)
    solo.tick(1)
    assert solo.node.status().transfer_target is None
    assert solo.node.propose(EntryKind.DATA, "x", 1) == 2


def test_timeout_now_is_not_sent_to_a_lagging_transfer_target() -> None:
    """Checklist item 40."""
    solo = Solo([1] * 5, term=1)
    solo.lead(2)
    solo.acked(2, 6)
    solo.node.transfer_leadership(replica(3), solo.now)
    solo.acked(3, 5)
    assert [m for m in solo.take() if isinstance(m, TimeoutNow)] == []
    assert [m for m in solo.tick(ELECTION - 1) if isinstance(m, TimeoutNow)] == []


def test_leader_paused_past_the_election_timeout_steps_down_and_fails_reads() -> None:
    """Checklist item 50."""
    solo = Solo(term=1)
    solo.lead(2)
    solo.acked(2, 1)
    solo.node.read_index(1, solo.now)
    solo.take()
    solo.tick(10 * ELECTION)
    assert (solo.node.role, solo.host.reads, solo.host.reads_failed) == (Role.FOLLOWER, [], [1])


def test_clock_going_backwards_does_not_shorten_the_election_timeout() -> None:
    """Checklist item 50."""
    solo = Solo(term=1)
    solo.append(2, term=1)
    solo.tick(500)
    deadline = solo.node.deadline()
    solo.node.tick(Tick(0))
    solo.node.step(Heartbeat(replica(2), replica(1), Term(1), LogIndex(0)), Tick(0))
    assert deadline is not None
    assert solo.node.deadline() == deadline + 500


def malformed_message(rng: Random) -> Message:
    """A message that no correct replica would send, or would send to somebody else."""
    number = [-(2**63), -1, 0, 1, 2, 3, 5, 2**62, 2**64]

    def index() -> LogIndex:
        return LogIndex(rng.choice(number))

    def term() -> Term:
        return Term(rng.choice(number))

    source = replica(rng.randint(1, 5))
    target = replica(rng.choice((1, 1, 1, 2)))
    config: Membership | None = rng.choice([None, members(1, 2), members()])
    entries = tuple(
        Entry(index(), term(), rng.choice(list(EntryKind)), None, rng.choice((-1, 0, 9)), config)
        for _ in range(rng.randint(0, 3))
    )
    at = Term(rng.choice((0, 1, 2, 3, -1, 2**62)))
    makers: list[Message] = [
        RequestVote(source, target, at, index(), term(), rng.random() < 0.5, rng.random() < 0.5),
        VoteReply(source, target, at, rng.random() < 0.5, rng.random() < 0.5),
        AppendEntries(source, target, at, index(), term(), entries, index()),
        AppendReply(source, target, at, index(), rng.random() < 0.5, index(), term(), False, index()),
        Heartbeat(source, target, at, index(), rng.choice(number)),
        HeartbeatReply(source, target, at, rng.choice(number)),
        InstallSnapshot(source, target, at, SnapshotMeta(index(), term(), config or members())),
        TimeoutNow(source, target, at),
    ]
    return rng.choice(makers)


@pytest.mark.parametrize("role", ["follower", "pre_candidate", "leader"])
def test_malformed_peer_messages_neither_raise_nor_lose_committed_entries(role: str) -> None:
    for seed in range(150):
        rng = Random(seed)
        solo = Solo([1, 1, 1], term=1, commit=2)
        if role == "leader":
            solo.lead(2)
        elif role == "pre_candidate":
            solo.tick(2 * ELECTION)
        for _ in range(40):
            message = malformed_message(rng)
            if isinstance(message, AppendEntries) and overwrites_committed(message):
                continue
            solo.step(message)
        assert solo.node.commit_index >= 2
        assert solo.node.term_at(LogIndex(2)) in (1, None)
        assert solo.node.term < 2**62


def overwrites_committed(message: AppendEntries) -> bool:
    """Whether it overwrites the committed entries 1 and 2 of the log under test: that is a crash (item 19)."""
    return any(entry.index in (1, 2, 3) and entry.term != 1 for entry in message.entries)
