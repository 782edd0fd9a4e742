"""Safety at every step of a run with random faults, and liveness after it. ``storm.py`` lists the invariants.

The last tests insert known bugs to show that the checks catch them. Committing an older term's entry by counting
replicas needs a schedule that random runs do not find, so ``paper/test_5_4_safety.py`` scripts it.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftmq.common.ids import LogIndex
from raftmq.core.raft.follower import Follower
from raftmq.core.raft.leader import Leader
from raftmq.core.raft.log_terms import Durability
from raftmq.core.raft.messages import AppendEntries

from .storm import RandomFaultRun

STEPS = 3000


def weather(seed: int, steps: int = STEPS) -> RandomFaultRun:
    """Three or five voters, with and without spares, with and without the group's own heartbeats, tight windows."""
    voters, spares = ((3, 0), (5, 0), (3, 2), (3, 0))[seed % 4]
    storm = RandomFaultRun(seed, voters, spares, group_heartbeats=seed % 3 != 0, small=seed % 5 == 0)
    storm.run(steps, changes=spares > 0)
    return storm


@pytest.mark.parametrize("first", range(0, 160, 20))
def test_raft_is_safe_under_random_faults_and_recovers_afterwards(first: int) -> None:
    for seed in range(first, first + 20):
        weather(seed).calm()


def test_cluster_recovers_when_only_a_removed_replica_can_win_the_election() -> None:
    weather(32386).calm()


def test_cluster_recovers_when_a_new_member_leads_and_sends_a_snapshot() -> None:
    weather(20506).calm()


def test_random_fault_run_is_deterministic_for_a_seed() -> None:
    one = weather(7)
    other = weather(7)
    assert one.cluster.network == other.cluster.network
    assert [node.status() for node in one.cluster] == [node.status() for node in other.cluster]


def test_random_fault_run_does_not_depend_on_the_hash_seed() -> None:
    """Two processes that order their sets of strings differently produce the same run."""
    program = (
        "from tests.core.raft.test_storm import weather\n"
        "for seed in range(8):\n"
        "    storm = weather(seed)\n"
        "    print(storm.cluster.network, [host.synced.entries for host in storm.cluster.hosts.values()])\n"
    )
    outputs = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(Path(__file__).parents[3])},
            check=True,
            capture_output=True,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(outputs) == 1


def test_random_fault_runs_cover_elections_reads_membership_and_snapshots() -> None:
    storms = [weather(seed) for seed in range(40)]
    assert sum(storm.truth.newest_commit for storm in storms) > 400
    assert sum(len(storm.truth.leaders) for storm in storms) > 100
    assert sum(storm.truth.reads_granted for storm in storms) > 100
    disks = [host.written for storm in storms for host in storm.cluster.hosts.values()]
    assert sum(index > 0 for disk in disks for index, _ in disk.memberships) > 10
    assert sum(storm.installed for storm in storms) > 10


def first_violation(seeds: range) -> str:
    """Return the first invariant violation in the runs with these seeds."""
    for seed in seeds:
        try:
            weather(seed)
        except AssertionError as violation:
            return str(violation)
    return ""


def test_fault_runs_catch_a_leader_that_counts_itself_before_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    advance_commit = Leader._advance_commit

    def count_itself(leader: Leader, index: LogIndex) -> None:
        if leader.core.me in leader.voter_matches:
            leader.voter_matches[leader.core.me] = index

    def advance(leader: Leader) -> None:
        count_itself(leader, leader.core.log.last)
        advance_commit(leader)
        count_itself(leader, leader.core.durability.index)  # or the harness would notice before any harm is done

    monkeypatch.setattr(Leader, "_advance_commit", advance)
    assert "without a quorum" in first_violation(range(100))


def test_raft_fault_simulation_catches_a_follower_that_truncates_entries_without_a_conflict(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    original = Follower.on_append_entries

    def eager(follower: Follower, message: AppendEntries) -> None:
        original(follower, message)
        core = follower.core
        end = LogIndex(message.prev_index + len(message.entries))
        if message.entries and core.commit_index <= end < core.log.last:
            core.truncate(LogIndex(end + 1))

    monkeypatch.setitem(Follower.handlers, AppendEntries, eager)
    assert first_violation(range(100))


def test_raft_fault_simulation_catches_a_durable_index_that_ignores_log_truncation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Durability, "note_truncated", lambda self, index: None)
    assert "not durable" in first_violation(range(100))
