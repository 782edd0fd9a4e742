"""Bugs around votes and terms, and around those who must not vote."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftmq.core.raft import voting
from raftmq.core.raft.log_terms import LogTerms
from raftmq.core.raft.messages import Ready
from raftmq.core.raft.node import RaftNode, Transitions
from raftmq.core.raft.progress import ProgressTracker
from raftmq.core.raft.replica_state import Core
from raftmq.core.raft.types import HardState, Role
from raftmq.node.controller import disk_rollback_detection
from raftmq.node.replica.in_sync import GroupFollowers
from raftmq.node.storage import lost_write_detection
from raftmq.testing.sim.world import memory_store
from tests.mutants.table import Patch, instead, mutant

AREA = "votes"
OLD_COPIES = "tests/node/controller/test_disk_rollback_detection.py"
PREVOTE = "tests/core/raft/paper/test_dissertation_9_6_prevote.py"
RETURNING = "tests/core/raft/test_readded_replica.py"


@mutant(AREA, "tests/core/raft/paper/test_5_2_elections.py", "test_vote_survives_a_restart")
def forget_the_vote(patch: Patch) -> None:
    """A restart remembers the term and not the vote."""

    @instead(patch, Core, "__init__")
    def init(begin: Any, self: Any, config: Any, me: Any, restored: Any, *rest: Any) -> None:
        begin(self, config, me, replace(restored, hard_state=HardState(restored.hard_state.term)), *rest)


@mutant(AREA, "tests/core/raft/test_storm.py", "test_raft_is_safe_under_random_faults_and_recovers_afterwards")
def vote_not_written(patch: Patch) -> None:
    """A vote given in a term that was written before does not reach the disk."""

    @instead(patch, RaftNode, "ready")
    def ready(take: Any, self: RaftNode) -> Ready:
        before = self._core._handed_state.term
        taken = take(self)
        if taken.hard_state is not None and taken.hard_state.term == before:
            taken.hard_state = None
        return taken


@mutant(AREA)
def term_not_written(patch: Patch) -> None:
    """A new term without a vote does not reach the disk."""

    @instead(patch, RaftNode, "ready")
    def ready(take: Any, self: RaftNode) -> Ready:
        taken = take(self)
        if taken.hard_state is not None and taken.hard_state.vote is None:
            taken.hard_state = None
        return taken


@mutant(
    AREA, "tests/core/raft/paper/test_5_2_elections.py", "test_replica_votes_only_for_the_first_candidate_of_a_term"
)
def vote_twice(patch: Patch) -> None:
    """Whoever asks gets a vote, whoever got one before."""

    def vote_for(self: Core, candidate: Any) -> None:
        self.hard_state = HardState(self.term, candidate)

    answer = voting.answer_vote_request

    def answering(core: Core, request: Any) -> None:
        if not request.pre_vote and request.term == core.term and core.leader is None:
            core.hard_state = HardState(core.term)
        answer(core, request)

    patch.setattr(Core, "vote_for", vote_for)
    patch.setattr(voting, "answer_vote_request", answering)


@mutant(
    AREA, "tests/core/raft/paper/test_5_4_safety.py", "test_vote_is_granted_only_to_a_candidate_with_an_up_to_date_log"
)
def vote_for_a_shorter_log(patch: Patch) -> None:
    """Whether the candidate's log is up to date does not matter."""
    patch.setattr(LogTerms, "is_up_to_date", lambda self, index, term: True)


@mutant(
    AREA, "tests/core/raft/paper/test_5_4_safety.py", "test_vote_is_granted_only_to_a_candidate_with_an_up_to_date_log"
)
def longer_log_beats_newer_log(patch: Patch) -> None:
    """Logs are compared by length, not by their last term first."""
    patch.setattr(LogTerms, "is_up_to_date", lambda self, index, term: index >= self.last)


@mutant(AREA, "tests/core/raft/paper/test_5_1_terms.py", "test_leader_or_candidate_becomes_a_follower_on_a_higher_term")
def no_pre_vote(patch: Patch) -> None:
    """A candidate enters a new term without asking whether it could win."""
    patch.setattr(Transitions, "pre_campaign", lambda self: self.campaign())


@mutant(AREA, PREVOTE, "test_votes_are_rejected_while_the_leader_is_alive")
def no_vote_stickiness(patch: Patch) -> None:
    """A replica that hears its leader votes for somebody else all the same."""
    patch.setattr(voting, "knows_live_leader", lambda core: core.role.role is Role.LEADER)


@mutant(AREA)
def suspect_votes(patch: Patch) -> None:
    """A disk that lost what it synced goes on as if it had not."""

    @instead(patch, Core, "__init__")
    def init(begin: Any, self: Any, config: Any, me: Any, restored: Any, *rest: Any) -> None:
        begin(self, config, me, replace(restored, suspect=False), *rest)


@mutant(
    AREA,
    "tests/node/storage/test_memory_store.py",
    "test_simulated_disk_losing_fsynced_writes_flags_replicas_for_data_loss_and_raises_their_term",
)
def loss_not_noticed(patch: Patch) -> None:
    """The sync checkpoint is not compared with what the disk holds."""
    patch.setattr(memory_store, "detect_loss", lambda mark, boot_count, sequence: None)


@mutant(
    AREA,
    "tests/node/storage/test_lost_write_detection.py",
    "test_disk_that_lost_writes_raises_its_replicas_raft_term_above_every_recorded_term",
)
def suspect_keeps_its_term(patch: Patch) -> None:
    """A disk that lost what it synced does not rise above the terms in which it may have voted."""

    @instead(patch, lost_write_detection, "mark_suspect")
    def judging(judge: Any, rows: Any, mark: Any, before: Any, *known: Any) -> Any:
        judged = judge(rows, mark, before, *known)
        kept = tuple(replace(row, suspect=True) for row in rows)
        return replace(judged, rows=kept)

    patch.setattr(memory_store, "mark_suspect", judging)


@mutant(AREA, "tests/node/replica/test_manager.py", "test_restarted_follower_is_in_sync_only_after_an_append_reply")
def suspect_counts_as_in_sync(patch: Patch) -> None:
    """A replica whose disk lost something is in sync like any other."""

    @instead(patch, GroupFollowers, "__init__")
    def init(begin: Any, self: Any, *sources: Any) -> None:
        begin(self, *sources)
        self.is_suspect = lambda member: False


@mutant(AREA, RETURNING, "test_stale_append_reply_does_not_advance_a_readded_replica")
def believe_answers_of_a_removed_replica(patch: Patch) -> None:
    """What a replica acknowledged before it was removed counts for the one that comes back to the same disk."""

    @instead(patch, ProgressTracker, "on_membership_changed")
    def changing(changed: Any, self: ProgressTracker) -> None:
        changed(self)
        for progress in self._progress.values():
            progress.admission = 0


@mutant(AREA, "tests/core/raft/test_checklist.py", "test_election_timeout_is_randomized_on_every_reset")
def election_timeouts_alike(patch: Patch) -> None:
    """All replicas wait equally long before they ask for votes, and so split them again and again."""

    def starting(self: Core, timeout: int) -> None:
        self._timer_start = self.now
        self._timer_length = timeout

    patch.setattr(Core, "_start_timer", starting)


@mutant(AREA, OLD_COPIES, "test_rolled_back_node_does_not_help_elect_a_leader_missing_committed_data")
def older_copies_unnoticed(patch: Patch) -> None:
    """Nobody tells a disk that was put back from an older copy from the one that it was."""
    patch.setattr(disk_rollback_detection, "_is_consistent_with", lambda *epochs: True)
