"""The leader's ``Progress`` of a follower: each transition, and its invariants under random events."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.common.ids import LogIndex, Tick
from raftmq.core.raft.config import RaftConfig
from raftmq.core.raft.progress import Progress, ProgressState, RetryTimes

pytestmark = pytest.mark.extended

CONFIG = RaftConfig(1000, 100, max_inflight_messages=3, max_inflight_bytes=30)
LAST = LogIndex(20)
COMMIT = LogIndex(10)


def probing(next_index: int = 11) -> Progress:
    return Progress(
        CONFIG, LogIndex(next_index), Tick(0), RetryTimes(CONFIG.election_timeout, CONFIG.heartbeat_interval)
    )


def replicating(match: int = 10) -> Progress:
    progress = probing()
    progress.note_sent(LogIndex(match), 0, COMMIT, Tick(0))
    progress.note_accepted(LogIndex(match), LogIndex(1), Tick(0))
    assert progress.state is ProgressState.REPLICATE
    return progress


def test_replication_window_is_full_at_max_inflight_entries() -> None:
    progress = replicating()
    last = LogIndex(10_000)
    progress.note_sent(LogIndex(10 + CONFIG.max_inflight_entries), 1, COMMIT, Tick(0))
    assert not progress.may_send(last, COMMIT, Tick(0))
    progress.note_accepted(LogIndex(11), LogIndex(1), Tick(0))
    assert progress.may_send(last, COMMIT, Tick(0))


def test_replication_probe_is_not_repeated_before_its_retry_time() -> None:
    progress = probing()
    assert progress.may_send(LAST, COMMIT, Tick(0))
    progress.note_sent(LogIndex(12), 5, COMMIT, Tick(7))
    assert not progress.may_send(LAST, COMMIT, Tick(0))
    assert progress.retry_at(COMMIT) == 107
    assert not progress.retry(COMMIT, Tick(106))
    assert progress.retry(COMMIT, Tick(107))
    assert progress.may_send(LAST, COMMIT, Tick(0))
    assert not progress.wants_entries


def test_probes_of_a_silent_follower_back_off_exponentially() -> None:
    progress = probing()
    now = 0
    waits = []
    for _ in range(6):
        progress.note_sent(LogIndex(10), 0, COMMIT, Tick(now))
        at = progress.retry_at(COMMIT)
        assert at is not None
        waits.append(at - now)
        now = at
        assert progress.retry(COMMIT, at)
    assert waits == [100, 200, 400, 800, 1000, 1000]
    progress.restart()
    progress.note_sent(LogIndex(10), 0, COMMIT, Tick(now))
    assert progress.retry_at(COMMIT) == now + 100


def test_follower_accepting_an_append_probe_lets_the_leader_pipeline_up_to_the_in_flight_limit() -> None:
    progress = replicating()
    assert (progress.match_index, progress.next_index) == (10, 11)
    for last in (11, 12, 13):
        assert progress.may_send(LAST, COMMIT, Tick(0))
        progress.note_sent(LogIndex(last), 1, COMMIT, Tick(0))
    assert progress.window_full
    assert not progress.may_send(LAST, COMMIT, Tick(0))
    progress.note_accepted(LogIndex(12), LogIndex(1), Tick(5))
    assert progress.status(False).in_flight == 1
    assert progress.may_send(LAST, COMMIT, Tick(0))


def test_rejected_append_lowers_next_index_but_not_below_match_index() -> None:
    progress = replicating()
    progress.note_sent(LogIndex(15), 1, COMMIT, Tick(0))
    assert progress.note_rejected(LogIndex(15), LogIndex(2))
    assert (progress.state, progress.next_index) == (ProgressState.PROBE, 11)
    assert not progress.note_rejected(LogIndex(15), LogIndex(2)), "the same rejection twice"
    assert not progress.note_rejected(LogIndex(10), LogIndex(2)), "what is acknowledged cannot be refused"


def stalled() -> Progress:
    """Return a member whose window is full with entries 11 to 13, all sent at tick 0."""
    progress = replicating()
    progress.note_commit_known(COMMIT)
    for last in (11, 12, 13):
        progress.note_sent(LogIndex(last), 1, COMMIT, Tick(0))
    return progress


@pytest.mark.quick
def test_raft_leader_sends_an_empty_append_when_in_flight_appends_stay_unanswered() -> None:
    progress = stalled()
    checks = []
    for _ in range(3):
        at = progress.retry_at(COMMIT)
        assert at is not None
        assert progress.retry(COMMIT, at)
        assert progress.may_send(LAST, COMMIT, at)
        assert (progress.next_index, progress.wants_entries) == (14, False)
        progress.note_sent(LogIndex(13), 0, COMMIT, at)
        assert not progress.may_send(LAST, COMMIT, at)
        checks.append(at)
    assert checks == [500, 1500, 2500]
    progress.note_accepted(LogIndex(11), LogIndex(1), Tick(2600))
    assert (progress.next_index, progress.wants_entries, progress.retry_at(COMMIT)) == (14, True, 3100)


def test_raft_leader_resends_in_flight_entries_if_the_follower_rejects_its_empty_append_probe() -> None:
    progress = stalled()
    progress.retry(COMMIT, Tick(500))
    progress.note_sent(LogIndex(13), 0, COMMIT, Tick(500))
    assert progress.note_rejected(LogIndex(13), LogIndex(11))
    assert (progress.next_index, progress.wants_entries) == (12, True)
    assert progress.may_send(LAST, COMMIT, Tick(500))


def test_appends_pause_until_the_follower_installs_its_snapshot() -> None:
    progress = probing(5)
    progress.snapshot_ordered(LogIndex(12), Tick(0))
    assert not progress.may_send(LAST, COMMIT, Tick(0))
    assert not progress.note_rejected(LogIndex(4), LogIndex(0))
    progress.note_accepted(LogIndex(3), LogIndex(8), Tick(0))
    assert progress.state is ProgressState.SNAPSHOT
    progress.note_accepted(LogIndex(12), LogIndex(8), Tick(0))
    assert (progress.state, progress.next_index) == (ProgressState.PROBE, 13)


def test_raft_leader_keeps_a_restarted_followers_match_index_and_goes_back_to_probing_it() -> None:
    progress = replicating()
    progress.note_sent(LogIndex(15), 1, COMMIT, Tick(0))
    progress.restart()
    assert (progress.state, progress.match_index, progress.next_index) == (ProgressState.PROBE, 10, 11)
    unknown = probing(900)
    unknown.restart()
    assert unknown.next_index == 900


EVENTS = st.lists(
    st.tuples(
        st.sampled_from(["send", "accept", "reject", "retry", "snapshot", "restart", "poke", "wait"]),
        st.integers(0, 25),
    ),
    max_size=80,
)


@settings(max_examples=200, deadline=None)
@given(EVENTS)
def test_follower_progress_invariants_hold_under_random_events(events: list[tuple[str, int]]) -> None:
    progress = probing()
    now = 0
    match = 0
    for verb, number in events:
        if verb == "send" and progress.may_send(LAST, COMMIT, Tick(0)):
            end = min(LAST, progress.next_index + number % 3) if progress.wants_entries else progress.next_index - 1
            progress.note_sent(LogIndex(end), number, COMMIT, Tick(now))
        elif verb == "accept":
            progress.note_accepted(LogIndex(min(number, LAST)), LogIndex(1), Tick(now))
            match = max(match, min(number, LAST))
        elif verb == "reject":
            before = progress.next_index
            if progress.note_rejected(LogIndex(number), LogIndex(max(number - 3, 0))):
                assert progress.next_index <= before
        elif verb == "retry":
            progress.retry(COMMIT, Tick(now))
        elif verb == "snapshot":
            progress.snapshot_ordered(COMMIT, Tick(now))
        elif verb == "restart":
            progress.restart()
        elif verb == "poke":
            progress.allow_one_message()
        now += number * 20
        status = progress.status(is_learner=False)
        assert status.match_index == match
        assert status.match_index < status.next_index
        assert status.in_flight <= CONFIG.max_inflight_messages
        assert status.in_flight == 0 or progress.state is ProgressState.REPLICATE


@settings(max_examples=100, deadline=None)
@given(EVENTS)
def test_leader_always_schedules_a_retry_when_replication_to_a_lagging_follower_is_paused(
    events: list[tuple[str, int]],
) -> None:
    progress = probing()
    now = 0
    for verb, number in events:
        if verb == "send" and progress.may_send(LAST, COMMIT, Tick(0)):
            progress.note_sent(LogIndex(progress.next_index - (not progress.wants_entries)), 12, COMMIT, Tick(now))
        elif verb == "accept":
            progress.note_accepted(LogIndex(number % 12), LogIndex(1), Tick(now))
        elif verb == "retry":
            progress.retry(COMMIT, Tick(now))
        elif verb == "snapshot":
            progress.snapshot_ordered(COMMIT, Tick(now))
        now += number
        if progress.match_index < LAST and not progress.may_send(LAST, COMMIT, Tick(0)) and not progress.snapshot_due:
            assert progress.retry_at(COMMIT) is not None
