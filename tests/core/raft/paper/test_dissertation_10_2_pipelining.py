"""Pipelining (dissertation, section 10.2): the leader sends appends without waiting for replies or for its own disk."""

from __future__ import annotations

from raftmq.common.ids import LogIndex
from raftmq.core.raft.config import RaftConfig
from raftmq.core.raft.messages import AppendEntries
from raftmq.core.raft.types import EntryKind

from ..harness import ELECTION, HEARTBEAT, Solo, append_reply, rejection, replica


def pipelining_leader(**limits: int) -> Solo:
    """A leader of two followers, of which 2 replicates; 3 never answers."""
    solo = Solo(term=1, config=RaftConfig(ELECTION, HEARTBEAT, **limits))  # type: ignore[arg-type]
    solo.lead(2)
    solo.acked(2, 1)
    solo.take()
    return solo


def indexes_sent_to_replica_2(sent: list[object]) -> list[list[int]]:
    return [[int(e.index) for e in m.entries] for m in sent if isinstance(m, AppendEntries) and m.target == replica(2)]


def propose(solo: Solo, size: int = 1) -> list[list[int]]:
    solo.node.propose(EntryKind.DATA, "x", size)
    return indexes_sent_to_replica_2(list(solo.take()))


def test_pipelining_stops_at_max_inflight_messages() -> None:
    solo = pipelining_leader(max_inflight_messages=2)
    assert propose(solo) == [[2]]
    assert propose(solo) == [[3]]
    assert propose(solo) == []
    assert propose(solo) == []
    assert indexes_sent_to_replica_2(list(solo.acked(2, 2)))[0] == [4, 5]


def test_pipelining_stops_at_max_inflight_bytes() -> None:
    solo = pipelining_leader(max_inflight_bytes=10)
    assert propose(solo, 6) == [[2]]
    assert propose(solo, 6) == [[3]]
    assert propose(solo, 6) == []
    assert indexes_sent_to_replica_2(list(solo.acked(2, 2)))[0] == [4]


def test_append_respects_max_append_bytes_but_holds_at_least_one_entry() -> None:
    solo = pipelining_leader(max_append_bytes=10, max_inflight_messages=1)
    propose(solo)
    for size in (4, 4, 4, 50, 1):
        assert propose(solo, size) == []
    assert indexes_sent_to_replica_2(list(solo.acked(2, 2)))[0] == [3, 4]
    assert indexes_sent_to_replica_2(list(solo.acked(2, 4)))[0] == [5]
    assert indexes_sent_to_replica_2(list(solo.acked(2, 5)))[0] == [6]
    assert indexes_sent_to_replica_2(list(solo.acked(2, 6)))[0] == [7]


def test_lost_in_flight_appends_are_resent_from_the_match_index() -> None:
    solo = pipelining_leader()
    propose(solo)
    propose(solo)
    solo.tick(ELECTION // 2 - 1)
    assert solo.node.status().peers[replica(2)].state == "replicate"
    assert indexes_sent_to_replica_2(list(solo.tick(1))) == [[]], (
        "they may still be in flight, so an empty append asks first"
    )
    term = solo.node.term
    assert indexes_sent_to_replica_2(list(solo.step(rejection(2, 1, term, prev=3, hint=1, hint_term=term)))) == [[2, 3]]
    assert solo.node.status().peers[replica(2)].state == "probe"


def test_rejected_append_is_resent_immediately_and_only_once() -> None:
    solo = pipelining_leader()
    propose(solo)
    propose(solo)
    term = solo.node.term
    sent = solo.step(rejection(2, 1, term, prev=2, hint=1, hint_term=term))
    assert indexes_sent_to_replica_2(list(sent)) == [[2, 3]]
    assert indexes_sent_to_replica_2(list(solo.step(rejection(2, 1, term, prev=2, hint=1, hint_term=term)))) == []


def test_raft_leader_repeats_an_unanswered_append_probe_without_log_entries() -> None:
    solo = Solo([1] * 5, term=1)
    first = [m for m in solo.lead(2) if isinstance(m, AppendEntries) and m.target == replica(3)]
    assert [len(m.entries) for m in first] == [1]
    for wait in (1, 2, 4):
        again = [m for m in solo.tick(wait * HEARTBEAT) if isinstance(m, AppendEntries) and m.target == replica(3)]
        assert [(m.prev_index, len(m.entries)) for m in again] == [(5, 0)]


def test_leader_sends_appends_before_its_own_fsync() -> None:
    solo = pipelining_leader()
    solo.node.propose(EntryKind.DATA, "x", 1)
    solo.host.pump()
    assert indexes_sent_to_replica_2(list(solo.out)) == [[2]]
    assert solo.host.synced.last == 1


def test_majority_of_followers_commits_before_the_leaders_fsync() -> None:
    solo = Solo(term=1)
    solo.lead(2)
    solo.acked(2, 1)
    solo.acked(3, 1)
    solo.take()
    solo.node.propose(EntryKind.DATA, "x", 1)
    solo.host.pump()
    for peer in (2, 3):
        solo.node.step(append_reply(peer, 1, solo.node.term, 2), solo.now)
    assert solo.node.commit_index == 2
    assert solo.node.persisted_index == LogIndex(1)
