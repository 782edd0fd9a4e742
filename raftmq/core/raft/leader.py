"""The leader role, which replicates and commits entries and confirms reads (Raft, sections 5.3, 5.4, 6 and 8).

The leader's own disk is a voter like any other, whose match index is what ``on_persisted`` reported. Appends may be
sent before that (dissertation, section 10.2.1), so a follower may persist an entry first.
"""

from __future__ import annotations

from collections import deque
from typing import ClassVar

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LogIndex, ReplicaId, Tick
from raftmq.core.raft.errors import MembershipRefused, NotLeader, TooMuchUncommitted, TransferRefused
from raftmq.core.raft.membership import leave_joint, next_configuration, quorum_value
from raftmq.core.raft.messages import AppendReply, HeartbeatReply, ReadGrant, TimeoutNow
from raftmq.core.raft.progress import ProgressTracker
from raftmq.core.raft.replica_state import LONG_AGO, Core, Handlers, RoleBehaviour
from raftmq.core.raft.types import Entry, EntryKind, Membership, Role, earlier_deadline


@frozen
class _Round:
    number: int
    index: LogIndex
    requests: tuple[int, ...]


class ReadRounds:
    """Tracks the heartbeat rounds that confirm linearizable reads (Raft, section 8; dissertation, section 6.4).

    A leader may have been deposed without knowing it, so before it serves a read it must hear from a quorum *after* the
    request arrived. Requests wait for the next round. Each heartbeat carries a round number, and a member that replies
    to round n confirms every round up to n. Round numbers only increase within a term, and replies carry the term, so a
    reply to an older round, to a retry, or from another term can never confirm a newer request.

    No round starts before an entry of the leader's own term is committed, because until then its commit index may be
    behind what an earlier leader has acknowledged.

    An instance serves one term. It holds the requests that wait for a round, and the rounds that wait for a quorum.
    """

    __slots__ = ("_rounds", "newest", "requests")

    def __init__(self) -> None:
        self.newest = 0
        self.requests: list[int] = []
        self._rounds: deque[_Round] = deque()

    @property
    def has_unconfirmed(self) -> bool:
        return bool(self._rounds)

    def request(self, request_id: int) -> None:
        self.requests.append(request_id)

    def begin(self, commit_index: LogIndex) -> int:
        """Start a heartbeat round for all pending read requests, which may be served once `commit_index` is applied."""
        self.newest += 1
        self._rounds.append(_Round(self.newest, commit_index, tuple(self.requests)))
        self.requests.clear()
        return self.newest

    def confirm(self, number: int) -> list[ReadGrant]:
        """Return the linearizable reads that are confirmed now that a quorum has answered heartbeat round `number` or a
        later one.
        """
        granted: list[ReadGrant] = []
        while self._rounds and self._rounds[0].number <= number:
            done = self._rounds.popleft()
            granted.extend(ReadGrant(request, done.index) for request in done.requests)
        return granted

    def abandon(self) -> list[int]:
        """Remove and return all unanswered read requests, because leadership is lost."""
        waiting = [request for done in self._rounds for request in done.requests] + self.requests
        self._rounds.clear()
        self.requests = []
        return waiting


ALWAYS = 2**62
"""The leader's own value in quorums over contact times and read rounds, since it always agrees with itself."""


class Leader(RoleBehaviour):
    """The leader role. Each instance serves one term."""

    role: ClassVar[Role] = Role.LEADER

    def __init__(self, core: Core) -> None:
        super().__init__(core)
        core.on_elected()
        self.replication = ProgressTracker(core)
        self.voter_matches: dict[ReplicaId, LogIndex] = {}
        """The ``match_index`` of each voter, sorted by voter. It changes with a sync, a reply or the configuration."""
        self.reads = ReadRounds()
        self.transfer_target: ReplicaId | None = None
        self._transfer_until = core.now
        self._first_index = LogIndex(core.log.last + 1)  # this term's no-op
        self._uncommitted: deque[tuple[LogIndex, int]] = deque()
        self._uncommitted_bytes = 0
        self._has_other_voters = False
        self._heartbeat_at = core.now
        self._quorum_until = Tick(core.now + core.election_timeout)

    def start(self) -> None:
        self.on_membership_changed()
        self._append(EntryKind.NOOP, None, 0)

    # -- proposals -----------------------------------------------------------------------------------------------

    def propose(self, kind: EntryKind, payload: object, size: int) -> LogIndex:
        self.expect_room(size)
        return self._append(kind, payload, size)

    def expect_room(self, size: int) -> None:
        self._refuse_in_transfer()
        limit = self.core.config.max_uncommitted_bytes
        if self._uncommitted_bytes and self._uncommitted_bytes + size > limit:
            raise TooMuchUncommitted(
                f"{self._uncommitted_bytes} bytes are waiting for a quorum, and this entry would exceed the limit of "
                f"{limit}"
            )

    def _append(self, kind: EntryKind, payload: object, size: int, membership: Membership | None = None) -> LogIndex:
        core = self.core
        index = LogIndex(core.log.last + 1)
        self._uncommitted.append((index, size))
        self._uncommitted_bytes += size
        self.has_appends = True
        core.append(Entry(index, core.term, kind, payload, size, membership))
        return index

    # -- commitment ----------------------------------------------------------------------------------------------

    @property
    def has_committed_in_term(self) -> bool:
        """Whether the leader's no-op is committed, and with it everything that earlier leaders committed."""
        return self.core.commit_index >= self._first_index

    @property
    def can_serve(self) -> bool:
        """Whether this term's no-op entry is applied, so that the state machine has every acknowledged write."""
        return self.core.applied_index >= self._first_index

    def match_index(self, member: ReplicaId) -> LogIndex:
        if member == self.core.me:
            return self.core.durability.index
        progress = self.replication.get(member)
        return progress.match_index if progress is not None else LogIndex(0)

    def on_persisted(self) -> None:
        self._note_match(self.core.me, self.core.durability.index)

    def _note_match(self, member: ReplicaId, index: LogIndex) -> None:
        """Record that `member` durably holds the log up to `index`."""
        if member in self.voter_matches:
            self.voter_matches[member] = index
        if self.core.commit_index < self.core.log.last:
            self._advance_commit()

    def _advance_commit(self) -> None:
        """Advance the commit index to the last entry that a quorum holds, if that entry is from the current term.

        An entry from an older term may still be overwritten, however many replicas hold it (section 5.4.2, figure 8).
        """
        core = self.core
        reached = quorum_value(core.membership, self.voter_matches.__getitem__)
        if reached is None or reached <= core.commit_index or core.log.term_at(LogIndex(reached)) != core.term:
            return
        core.commit_to(LogIndex(reached))
        if self.replication.on_commit_advanced():
            self.has_appends = True
        while self._uncommitted and self._uncommitted[0][0] <= reached:
            self._uncommitted_bytes -= self._uncommitted.popleft()[1]
        if self.reads.requests:  # they may have waited for the term's first commit
            core.has_output = True
        self._on_configuration_committed()

    # -- membership ----------------------------------------------------------------------------------------------

    def change_membership(self, target: Membership) -> LogIndex:
        self._refuse_in_transfer()
        if not self.has_committed_in_term:
            raise MembershipRefused("the membership cannot change until the leader has committed an entry in its term")
        if self.core.memberships.current_index > self.core.commit_index:
            raise MembershipRefused("the previous membership change is not committed yet")
        return self._append(EntryKind.MEMBERSHIP, None, 0, next_configuration(self.core.membership, target))

    def force_membership(self, target: Membership) -> None:
        """Append the configuration `target` without the consent of a majority of the previous voters, to recover from a
        permanent loss of quorum.
        """
        self._append(EntryKind.MEMBERSHIP, None, 0, target)

    def on_membership_changed(self) -> None:
        self.replication.on_membership_changed()
        self.voter_matches = {voter: self.match_index(voter) for voter in self.core.membership.voters_in_order}
        self._has_other_voters = bool(self.voter_matches.keys() - {self.core.me})
        self._confirm_reads()  # a quorum of the new configuration may have answered already

    def _on_configuration_committed(self) -> None:
        """Leave a joint configuration once it is committed, and step down once this replica's removal is committed."""
        core = self.core
        if core.memberships.current_index > core.commit_index:
            return
        if core.membership.outgoing:
            if self.transfer_target is None:
                self._append(EntryKind.MEMBERSHIP, None, 0, leave_joint(core.membership))
        elif core.me not in core.membership.voters:
            self._step_down_after_removal()

    def _step_down_after_removal(self) -> None:
        """Step down after this replica's removal is committed (section 6).

        The voter with the longest log is asked to take over at once. If it cannot, the others elect a leader when their
        timers expire.
        """
        core = self.core
        best = max(core.membership.voters, key=lambda voter: (self.match_index(voter), voter))
        core.send_now(TimeoutNow(core.me, best, core.term))
        core.roles.become_follower()

    # -- transfer of leadership ----------------------------------------------------------------------------------

    def transfer_leadership(self, target: ReplicaId) -> None:
        core = self.core
        if target == core.me or target not in core.membership.voters:
            raise TransferRefused(
                f"cannot transfer leadership to {target}, which is not a voter or is the leader already"
            )
        progress = self.replication.get(target)
        assert progress is not None
        if progress.suspect:
            raise TransferRefused(
                f"cannot transfer leadership to {target}, because that replica may have lost log entries"
            )
        if self.transfer_target == target:
            return
        self.transfer_target = target
        self._transfer_until = Tick(core.now + core.election_timeout)
        self._send_timeout_now()

    def _send_timeout_now(self) -> None:
        """Send TimeoutNow to the target of a leadership transfer once it has the whole log. Before that, the target
        would lose the election.
        """
        core = self.core
        target = self.transfer_target
        if target is not None and self.match_index(target) == core.log.last:
            core.send_now(TimeoutNow(core.me, target, core.term))

    def _refuse_in_transfer(self) -> None:
        if self.transfer_target is not None:
            raise NotLeader(f"leadership is being handed over to {self.transfer_target}")

    # -- reads ---------------------------------------------------------------------------------------------------

    def read_index(self, request_id: int) -> None:
        self.reads.request(request_id)
        if self.has_committed_in_term:
            self.core.has_output = True  # the next Ready begins a round

    @property
    def read_round_due(self) -> bool:
        return bool(self.reads.requests) and self.has_committed_in_term

    def begin_read_round(self) -> None:
        """Start one heartbeat round for all reads that were requested since the last round."""
        self.replication.heartbeat(self.reads.begin(self.core.commit_index))
        self._heartbeat_at = self.core.now
        self._confirm_reads()

    def _confirm_reads(self) -> None:
        confirmed = quorum_value(self.core.membership, self.round_acked)
        if confirmed is not None:
            self.core.end_reads(granted=self.reads.confirm(confirmed))

    def round_acked(self, member: ReplicaId) -> int:
        if member == self.core.me:
            return ALWAYS
        progress = self.replication.get(member)
        return progress.round_acked if progress is not None else 0

    # -- replies -------------------------------------------------------------------------------------------------

    def on_append_reply(self, reply: AppendReply) -> None:
        core = self.core
        progress = self.replication.get(reply.source)
        if progress is None or (reply.match_index > core.log.last and not reply.rejected):
            return
        if reply.admission != progress.admission:
            return  # the reply is from a removed replica that had the same id
        progress.note_contact(core.now)
        progress.note_suspect(reply.suspect)
        if reply.rejected:
            # Go back to the last index at which the logs may agree. Both sides skip whole terms (end of section 5.3).
            agreed = reply.match_index
            if agreed >= core.log.start:
                agreed, _ = core.log.conflict_hint(agreed, reply.hint_term)
            progress.note_rejected(reply.prev_index, agreed)
        else:
            progress.note_commit_known(min(reply.commit_index, core.commit_index))
            if progress.note_accepted(reply.match_index, max(core.log.start, core.appendable_from), core.now):
                if reply.source == self.transfer_target:
                    self._send_timeout_now()
                self._note_match(reply.source, reply.match_index)
        if progress.may_send(core.log.last, core.commit_index, core.now):
            self.has_appends = True

    def on_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        progress = self.replication.get(reply.source)
        if progress is None or reply.round > self.reads.newest:
            return
        progress.note_contact(self.core.now)
        progress.note_round_acked(reply.round)
        self._confirm_reads()

    handlers: ClassVar[Handlers] = {AppendReply: on_append_reply, HeartbeatReply: on_heartbeat_reply}

    def on_vote_request(self, candidate: ReplicaId) -> None:
        """Immediately contact a member that requests votes, since it does not know that there is a leader."""
        progress = self.replication.get(candidate)
        if progress is not None:
            progress.allow_one_message()
            self.has_appends = True

    def on_member_restarted(self, member: ReplicaId, is_new_process: bool) -> None:
        progress = self.replication.get(member)
        if progress is not None:
            if is_new_process:
                progress.new_process()
            else:
                progress.restart()
            self.has_appends = True

    # -- time ----------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        core = self.core
        if core.now >= self._quorum_until and not self._has_quorum():
            core.roles.become_follower()
            return
        if self.transfer_target is not None and core.now >= self._transfer_until:
            self.transfer_target = None
            self._on_configuration_committed()
            if core.role is not self:
                return
        self._heartbeat()
        if self.replication.retry():
            self.has_appends = True

    def _has_quorum(self) -> bool:
        """Return whether a quorum responded within the last ``quorum_timeout``.

        A leader without one steps down (CheckQuorum; dissertation, section 6.2).
        """
        core = self.core
        heard = quorum_value(core.membership, self._last_contact)
        if heard is None:
            return False
        # A sole voter always counts as heard, but this replica need not stay the sole voter for the whole term.
        self._quorum_until = Tick(min(heard, core.now) + core.quorum_timeout)
        return core.now < self._quorum_until

    def _last_contact(self, member: ReplicaId) -> int:
        if member == self.core.me:
            return ALWAYS
        progress = self.replication.get(member)
        if progress is None:
            return LONG_AGO
        progress.note_contact(self.core.host_contact(member))
        return progress.contact

    def _heartbeat(self) -> None:
        core = self.core
        reads = self.reads
        if core.now < self._heartbeat_at + core.config.heartbeat_interval:
            return
        if core.config.group_heartbeats:
            self.replication.heartbeat(reads.newest)
        elif reads.has_unconfirmed:
            self.replication.heartbeat(reads.newest, unanswered_only=True)
        self._heartbeat_at = core.now

    def deadline(self) -> Tick | None:
        """Return when the leader's next timer expires: for a retry, a heartbeat or a leadership transfer, or to step
        down if no quorum has responded.
        """
        due = self._next_work_at()
        if self._has_other_voters and (due is None or self._quorum_until < due):
            return self._quorum_until
        return due

    def _next_work_at(self) -> Tick | None:
        """Return the earliest time at which the leader must resend a message, abandon a leadership transfer or send
        heartbeats, or None.
        """
        core = self.core
        due = self.replication.retry_at()
        if self.transfer_target is not None:
            due = earlier_deadline(due, self._transfer_until)
        if self.reads.has_unconfirmed or (core.config.group_heartbeats and core.membership.all - {core.me}):
            due = earlier_deadline(due, Tick(self._heartbeat_at + core.config.heartbeat_interval))
        return due

    def idle_while_alive(self, since: Tick) -> list[ReplicaId]:
        core = self.core
        if self._next_work_at() is not None or self.replication.snapshot_due:
            return []
        heard = {
            member for member in core.other_members(core.membership.all_voters) if core.host_contact(member) >= since
        }
        has_quorum = quorum_value(core.membership, lambda member: member == core.me or member in heard)
        return sorted(heard) if has_quorum else []

    def retire(self) -> None:
        self.core.end_reads(failed=self.reads.abandon())
