"""The follower role, which accepts the leader's entries and campaigns when the leader is silent (Raft, section 5)."""

from __future__ import annotations

from typing import ClassVar

from raftmq.common.ids import LogIndex, ReplicaId, Term, Tick
from raftmq.core.raft.messages import AppendEntries, AppendReply, Heartbeat, HeartbeatReply, InstallSnapshot, TimeoutNow
from raftmq.core.raft.replica_state import Core, Handlers, RoleBehaviour
from raftmq.core.raft.types import Entry, Role


class Follower(RoleBehaviour):
    """The follower role. Learners, non-members and replicas suspected of data loss also follow, but never campaign."""

    role: ClassVar[Role] = Role.FOLLOWER

    def tick(self) -> None:
        core = self.core
        if not core.may_campaign or core.now < core.election_deadline:
            return
        core.merge_leader_contact()
        if core.now >= core.election_deadline:
            core.roles.pre_campaign()

    def deadline(self) -> Tick | None:
        return self.core.election_deadline if self.core.may_campaign else None

    def idle_while_alive(self, since: Tick) -> list[ReplicaId]:
        core = self.core
        leader = core.leader
        return [leader] if leader is not None and core.is_patient and core.host_contact(leader) >= since else []

    # -- from the leader -----------------------------------------------------------------------------------------

    def on_append_entries(self, message: AppendEntries) -> None:
        core = self.core
        core.note_leader_contact(message.source)
        core.heard_commit = LogIndex(max(core.heard_commit or 0, message.commit_index))
        # Entries before the start of the log are committed, so they match those of any leader.
        if core.log.term_at(message.prev_index) != message.prev_term and message.prev_index >= core.log.start - 1:
            hint, hint_term = core.log.conflict_hint(message.prev_index, message.prev_term)
            self._reply(message, hint, rejected=True, prev_index=message.prev_index, hint_term=hint_term)
            return
        for entry in message.entries:
            self._append_entry(entry)
        verified = LogIndex(message.prev_index + len(message.entries))
        self._commit(message.commit_index, verified)
        if core.suspect:
            self._clear_suspicion(message, verified)
        self._reply(message, verified)

    def _append_entry(self, entry: Entry) -> None:
        """Append the leader's `entry` unless the log already has it, first truncating any conflicting entries.

        Only a different term at its index is a conflict. A short, late or duplicated message says nothing about later
        entries, so it never truncates them.
        """
        core = self.core
        if entry.index <= core.log.last:
            if entry.index < core.log.start or core.log.matches(entry.index, entry.term):
                return
            core.truncate(entry.index)
        core.append(entry)

    def _commit(self, leader_commit: LogIndex, verified: LogIndex) -> None:
        """Advance to the leader's commit index, but only as far as this message has shown the logs to match."""
        index = min(leader_commit, verified)
        if index > self.core.commit_index:
            self.core.commit_to(index)

    def _clear_suspicion(self, message: AppendEntries, verified: LogIndex) -> None:
        """Stop treating this replica as suspected of data loss once it has recovered every committed entry.

        A suspect never voted in this term (the host raised its term above every vote), so this leader was elected
        without it, after the loss, and holds every committed entry. Once the leader has committed an entry of its own
        term, its commit index covers all of them. Once this log is verified up to that index, nothing is missing.
        """
        commit = message.commit_index
        if commit <= verified and self.core.log.matches(commit, message.term):
            self.core.set_suspect(False)

    def _reply(
        self,
        message: AppendEntries | InstallSnapshot,
        match_index: LogIndex,
        rejected: bool = False,
        prev_index: LogIndex = LogIndex(0),
        hint_term: Term = Term(0),
    ) -> None:
        core = self.core
        reply = AppendReply(
            core.me,
            message.source,
            core.term,
            match_index,
            rejected,
            prev_index,
            hint_term,
            suspect=core.suspect,
            commit_index=core.commit_index,
            admission=message.admission,
        )
        core.send_after_persist(reply)

    def on_heartbeat(self, message: Heartbeat) -> None:
        """Handle a heartbeat. The leader has capped its commit index at what this replica acknowledged in this term."""
        core = self.core
        core.note_leader_contact(message.source)
        self._commit(message.commit_index, core.log.last)
        core.send_after_persist(HeartbeatReply(core.me, message.source, core.term, message.round))

    def on_install_snapshot(self, message: InstallSnapshot) -> None:
        core = self.core
        meta = message.snapshot
        core.note_leader_contact(message.source)
        core.snapshot_ordered_in = (message.term, message.admission)
        if core.wants_snapshot(meta):
            core.order_snapshot(core.complete_snapshot_meta(meta))
            # The entries that this replica has committed are in the leader's log too. If the leader still has them (a
            # snapshot was installed, but the reply was lost), it can continue with appends.
            self._reply(message, core.commit_index)
            return
        if meta.index > core.commit_index:
            core.commit_to(meta.index)
        self._reply(message, meta.index)

    def on_timeout_now(self, message: TimeoutNow) -> None:
        """Campaign at once, without a pre-vote, for a leadership transfer (dissertation, section 3.10)."""
        core = self.core
        if core.leader == message.source and core.may_campaign:
            core.roles.campaign(transfer=True)

    handlers: ClassVar[Handlers] = {
        AppendEntries: on_append_entries,
        Heartbeat: on_heartbeat,
        InstallSnapshot: on_install_snapshot,
        TimeoutNow: on_timeout_now,
    }


def snapshot_reply(core: Core, index: LogIndex) -> None:
    """Tell the current leader that this replica has installed a snapshot up to `index`. If the leader is unknown, the
    next one finds out when it probes this replica's log.
    """
    if core.leader is not None and core.leader != core.me:
        term, admission = core.snapshot_ordered_in
        reply = AppendReply(
            core.me,
            core.leader,
            core.term,
            index,
            suspect=core.suspect,
            commit_index=core.commit_index,
            admission=admission if term == core.term else 0,
        )
        core.send_after_persist(reply)
