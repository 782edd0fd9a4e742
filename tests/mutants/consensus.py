"""Bugs of the consensus core: log, commitment, reads, configurations."""

from __future__ import annotations

from typing import Any

from raftmq.common.ids import LogIndex, Tick
from raftmq.core.raft import membership
from raftmq.core.raft.follower import Follower
from raftmq.core.raft.leader import Leader, ReadRounds
from raftmq.core.raft.log_terms import Durability
from raftmq.core.raft.membership import quorum_value
from raftmq.core.raft.messages import AppendEntries, AppendReply, TimeoutNow
from raftmq.core.raft.node import RaftNode
from raftmq.core.raft.replica_state import Core
from raftmq.core.raft.types import EntryKind
from raftmq.node.replica.liveness.leader_tracking import ReadBarriers
from tests.mutants.table import Patch, instead, mutant

AREA = "consensus"
MEMBERSHIP = "tests/core/raft/paper/test_6_membership.py"
PREVOTE = "tests/core/raft/paper/test_dissertation_9_6_prevote.py"
REPLICATION = "tests/core/raft/paper/test_5_3_replication.py"
TRANSFER = "tests/core/raft/paper/test_dissertation_3_10_transfer.py"


@mutant(AREA)
def answer_before_sync(patch: Patch) -> None:
    """Votes and append answers leave before they are durable."""
    patch.setattr(Core, "send_after_persist", Core.send_now)


@mutant(AREA)
def leader_counts_itself_unsynced(patch: Patch) -> None:
    """A leader takes its own log for durable."""

    @instead(patch, Leader, "match_index")
    def match_index(matched: Any, self: Leader, member: Any) -> LogIndex:
        return self.core.log.last if member == self.core.me else matched(self, member)

    @instead(patch, Leader, "_advance_commit")
    def advancing(advance: Any, self: Leader) -> None:
        if self.core.me in self.voter_matches:
            self.voter_matches[self.core.me] = self.core.log.last
        advance(self)


@mutant(AREA)
def commit_earlier_terms_by_counting(patch: Patch) -> None:
    """An entry of an earlier term is committed because a majority holds it (figure 8 of the paper)."""

    def advance(self: Leader) -> None:
        reached = quorum_value(self.core.membership, self.match_index)
        if reached is not None and reached > self.core.commit_index:
            self.core.commit_to(LogIndex(reached))
            self.has_appends = True
            self.core.has_output |= self.read_round_due

    patch.setattr(Leader, "_advance_commit", advance)


@mutant(AREA)
def no_first_entry(patch: Patch) -> None:
    """A new leader appends no entry of its own term, and waits for somebody else to."""
    patch.setattr(Leader, "start", lambda self: self.on_membership_changed())


@mutant(AREA)
def majority_is_half(patch: Patch) -> None:
    """Half of the voters decide."""
    patch.setattr(membership, "majority", lambda voters: max(1, voters // 2))


@mutant(AREA)
def truncate_on_a_short_append(patch: Patch) -> None:
    """Whatever lies behind the last entry of a message is cut, conflict or not."""
    take = Follower.on_append_entries

    def on_append(self: Follower, message: AppendEntries) -> None:
        end = message.prev_index + len(message.entries)
        log = self.core.log
        if message.entries and log.matches(message.prev_index, message.prev_term):
            cut = LogIndex(max(end, self.core.commit_index) + 1)
            if cut <= log.last:
                self.core.truncate(cut)
        take(self, message)

    patch.setitem(Follower.handlers, AppendEntries, on_append)


@mutant(AREA, REPLICATION, "test_append_that_fails_the_consistency_check_is_rejected_with_a_hint")
def append_without_matching(patch: Patch) -> None:
    """A follower takes entries whatever the entry before them is."""
    take = Follower.on_append_entries

    def on_append(self: Follower, message: AppendEntries) -> None:
        term = self.core.log.term_at(message.prev_index)
        if term is not None and message.prev_index <= self.core.log.last and term <= message.term:
            message = AppendEntries(
                message.source, message.target, message.term, message.prev_index, term, message.entries,
                message.commit_index,
            )  # fmt: skip
        take(self, message)

    patch.setitem(Follower.handlers, AppendEntries, on_append)


@mutant(AREA, REPLICATION, "test_follower_truncates_only_conflicting_entries")
def keep_what_conflicts(patch: Patch) -> None:
    """A follower keeps its own entry where the leader has another one."""

    @instead(patch, Follower, "_append_entry")
    def taking(take: Any, self: Follower, entry: Any) -> None:
        if entry.index > self.core.log.last:
            take(self, entry)


@mutant(AREA, "tests/core/raft/test_checklist.py", "test_follower_commits_only_up_to_the_last_entry_of_the_append")
def commit_beyond_verified(patch: Patch) -> None:
    """A follower commits its own end as soon as the leader's commit index is there."""
    commit = Follower._commit
    patch.setattr(Follower, "_commit", lambda self, leader, verified: commit(self, leader, self.core.log.last))


@mutant(AREA, "tests/core/raft/paper/test_5_1_terms.py", "test_replies_and_timeout_now_from_an_older_term_are_ignored")
def match_index_from_an_older_term(patch: Patch) -> None:
    """An answer to an append of an earlier term counts in this one."""

    @instead(patch, RaftNode, "step")
    def stepping(step: Any, self: RaftNode, message: Any, now: Any) -> None:
        role = self._core.role
        if isinstance(message, AppendReply) and message.term < self._core.term and isinstance(role, Leader):
            role.step(message)
        else:
            step(self, message, now)


@mutant(AREA, REPLICATION, "test_divergent_follower_logs_of_figure_7_converge_to_the_leaders_log")
def rejection_counts_as_match(patch: Patch) -> None:
    """Where a follower's log may agree is taken for where it does."""
    take = Leader.on_append_reply

    def on_reply(self: Leader, reply: AppendReply) -> None:
        progress = self.replication.get(reply.source)
        if reply.rejected and progress is not None and reply.match_index <= self.core.log.last:
            progress.note_accepted(reply.match_index, self.core.log.start, self.core.now)
            self._note_match(reply.source, progress.match_index)
        else:
            take(self, reply)

    patch.setitem(Leader.handlers, AppendReply, on_reply)


@mutant(AREA)
def leader_rewrites_its_log(patch: Patch) -> None:
    """A new leader throws away what it does not know to be committed."""

    @instead(patch, Leader, "start")
    def starting(start: Any, self: Leader) -> None:
        if self.core.log.last > self.core.commit_index:
            self.core.truncate(LogIndex(self.core.commit_index + 1))
        self._first_index = LogIndex(self.core.log.last + 1)
        start(self)


@mutant(
    AREA,
    "tests/core/raft/test_durability.py",
    "test_late_fsync_confirmation_does_not_make_rewritten_raft_entries_durable",
)
def old_mark_speaks_for_new_entries(patch: Patch) -> None:
    """A sync that was begun before a truncation vouches for what was appended after it."""

    def truncated(self: Durability, index: LogIndex) -> None:
        self.index = min(self.index, LogIndex(index - 1))

    patch.setattr(Durability, "note_truncated", truncated)


@mutant(AREA, "tests/node/partition/test_local_partitions.py", "test_reading_the_latest_offset_requires_a_quorum")
def read_without_a_quorum(patch: Patch) -> None:
    """A leader takes its own word for being one."""
    patch.setattr(ReadBarriers, "barrier", lambda self, group, now, done: done(True))


@mutant(
    AREA,
    "tests/core/raft/paper/test_8_reads.py",
    "test_reply_to_an_earlier_heartbeat_round_does_not_confirm_a_newer_read",
)
def read_round_reused(patch: Patch) -> None:
    """An answer to an earlier round confirms reads that were asked for after it."""
    confirm = ReadRounds.confirm
    patch.setattr(ReadRounds, "confirm", lambda self, number: confirm(self, self.newest if number else 0))


@mutant(AREA)
def serve_before_the_first_entry(patch: Patch) -> None:
    """A new leader answers before an entry of its own term is applied."""
    patch.setattr(Leader, "can_serve", property(lambda self: True))
    patch.setattr(Leader, "has_committed_in_term", property(lambda self: True))


@mutant(AREA, MEMBERSHIP, "test_joint_configuration_commits_nothing_without_both_majorities")
def joint_quorum_of_the_new_half(patch: Patch) -> None:
    """In a joint configuration the incoming voters decide alone."""
    patch.setattr(membership, "voter_sets", lambda membership: (membership.voters,))


@mutant(AREA, MEMBERSHIP, "test_single_server_membership_changes_cannot_create_disjoint_majorities")
def change_before_the_first_entry(patch: Patch) -> None:
    """A leader changes the configuration before an entry of its own term is committed."""
    patch.setattr(Leader, "has_committed_in_term", property(lambda self: True))


@mutant(AREA, TRANSFER, "test_leadership_transfer_first_catches_up_a_lagging_target")
def transfer_to_a_lagging_replica(patch: Patch) -> None:
    """Leadership is handed to a replica that does not hold the whole log yet."""

    def hand_over(self: Leader) -> None:
        if self.transfer_target is not None:
            self.core.send_now(TimeoutNow(self.core.me, self.transfer_target, self.core.term))

    patch.setattr(Leader, "_send_timeout_now", hand_over)


@mutant(AREA, TRANSFER, "test_proposals_are_rejected_until_a_leadership_transfer_times_out")
def propose_during_a_transfer(patch: Patch) -> None:
    """A leader takes records while it hands over, so that the target never holds the whole log."""
    patch.setattr(Leader, "_refuse_in_transfer", lambda self: None)


@mutant(AREA, PREVOTE, "test_leader_without_a_quorum_steps_down_within_one_election_timeout")
def lead_without_a_quorum(patch: Patch) -> None:
    """A leader that hears from nobody goes on leading."""
    patch.setattr(Leader, "_has_quorum", lambda self: True)


@mutant(AREA)
def payload_lost_on_resend(patch: Patch) -> None:
    """An append that is repeated leaves out its first entry."""

    @instead(patch, RaftNode, "build_append")
    def sending(sent: Any, self: RaftNode, order: Any, entries: Any) -> Any:
        message = sent(self, order, entries)
        if len(entries) > 2 and entries[0].kind is EntryKind.DATA:
            return AppendEntries(
                message.source, message.target, message.term, LogIndex(message.prev_index + 1), entries[0].term,
                message.entries[1:], message.commit_index,
            )  # fmt: skip
        return message


@mutant(AREA, "tests/core/raft/test_checklist.py", "test_truncating_a_committed_entry_fails_an_assertion")
def cut_what_is_committed(patch: Patch) -> None:
    """A follower takes away what is committed when somebody who calls itself the leader has something else."""

    @instead(patch, Core, "truncate")
    def truncating(truncate: Any, self: Core, index: LogIndex) -> None:
        self.commit_index = min(self.commit_index, LogIndex(index - 1))
        truncate(self, index)


@mutant(AREA, "tests/core/raft/test_checklist.py", "test_leadership_transfer_blocks_proposals_until_it_times_out")
def transfer_never_given_up(patch: Patch) -> None:
    """A leader rejects records forever if the target of a leadership transfer never takes over."""

    @instead(patch, Leader, "transfer_leadership")
    def transferring(begin: Any, self: Leader, target: Any) -> None:
        begin(self, target)
        self._transfer_until = Tick(1 << 60)
