"""``RaftNode``: one replica of one Raft group, without IO, clock, threads or a random source of its own.

The caller's contract, in order. After any call below that may have changed something, and as long as
``has_ready()`` or ``has_appends()`` is true or ``commit_index`` has moved, the host

1.  takes ``ready()`` if ``has_ready()`` (which hands the work over: it is not repeated);
2.  sends ``send_now``; then, for every member of ``append_targets()``, takes ``next_append(member)`` until it is
    None, fills each order with entries and calls ``build_append``; these messages may leave at once too (while all
    members keep up, ``common_append`` and ``build_appends_for_all`` do the same in one step);
3.  writes ``hard_state``, ``truncate_from`` and ``entries`` in ONE atomic batch, in that order, after the batches
    of every earlier Ready;
4.  makes it durable, and only then sends ``send_after_persist`` and calls
    ``on_persisted(ready.term, ready.persist_mark)``, in the order of the Readies;
5.  applies entries up to ``commit_index`` in log order, each exactly once, and calls ``on_applied``.

The host must never send a message in ``send_after_persist`` early, apply an uncommitted entry, or lose a Ready. After a
failed write, it must end the process.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from random import Random

from raftmq.common.ids import LogIndex, ReplicaId, Term, Tick
from raftmq.core.raft import voting
from raftmq.core.raft.config import RaftConfig
from raftmq.core.raft.errors import NotLeader
from raftmq.core.raft.follower import Follower, snapshot_reply
from raftmq.core.raft.forced_reconfiguration import ForcedReconfiguration
from raftmq.core.raft.leader import Leader
from raftmq.core.raft.log_terms import LogTerms
from raftmq.core.raft.messages import (
    AppendEntries,
    AppendOrder,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    Ready,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from raftmq.core.raft.replica_state import Core
from raftmq.core.raft.types import Entry, EntryKind, InitialState, Membership, RaftStatus, Role, SnapshotMeta
from raftmq.core.raft.voting import Candidate, PreCandidate

LIMIT = 2**62
"""An upper bound on terms and indexes, which no correct cluster comes near. It is a power of two, so several numbers
are all between 0 and the limit exactly if their bitwise OR is."""
TERM_JUMP_MAX = 2**32
"""The most that a message's term may exceed the replica's own. One election per second takes a century to get there.
Without this limit, one forged message could use up all terms, and the group could never elect again.
"""

FROM_LEADER = (AppendEntries, Heartbeat, InstallSnapshot, TimeoutNow)
REPLIES = (VoteReply, AppendReply, HeartbeatReply)


def is_admissible(core: Core, message: Message) -> bool:
    """Whether `message` is for this replica, well formed, and from a replica that may send it.

    Peers may be outdated, removed, misconfigured or hostile. Whatever cannot come from a correct replica is dropped
    here, so that the roles can rely on the rest. Vote requests and appends are not checked against the configuration,
    because a lagging replica may not know yet that their sender is a member (Raft, section 6). Replies are checked, so
    only members are counted.
    """
    source = message.source
    term = message.term
    if message.target != core.me or source == core.me:
        return False
    if term != core.term:
        if not 0 <= term < LIMIT:
            return False
        if term > core.term + TERM_JUMP_MAX:
            core.terms_refused += 1
            return False
    if isinstance(message, REPLIES):
        return source in core.membership.all and _is_valid_reply(message)
    if source != core.leader and core.leader is not None and term == core.term and isinstance(message, FROM_LEADER):
        return False  # a term has only one leader
    return _is_valid_append(message) if isinstance(message, AppendEntries) else _is_valid_request(message)


def _is_valid_reply(reply: Message) -> bool:
    if isinstance(reply, AppendReply):
        return (
            0 <= reply.match_index | reply.prev_index | reply.commit_index | reply.hint_term | reply.admission < LIMIT
        )
    return not isinstance(reply, HeartbeatReply) or 0 <= reply.round < LIMIT


def _is_valid_request(message: Message) -> bool:
    match message:
        case RequestVote(term=term):
            return 0 <= message.last_index < LIMIT and 0 <= message.last_term < max(term, 1)
        case Heartbeat():
            return 0 <= message.commit_index | message.round < LIMIT
        case InstallSnapshot(term=term, snapshot=meta):
            return 0 <= meta.index | message.admission < LIMIT and 0 < meta.term <= term
        case _:
            return isinstance(message, TimeoutNow)


def _is_valid_append(message: AppendEntries) -> bool:
    """Return whether the entries follow ``prev_index`` without gaps, their terms neither decrease nor exceed the
    leader's, and their configurations are complete.
    """
    index: int = message.prev_index
    term = message.prev_term
    if index | term < 0:
        return False
    for entry in message.entries:
        index += 1
        if entry.index != index or entry.term < term or entry.size < 0:
            return False
        if entry.kind is EntryKind.MEMBERSHIP:
            if entry.membership is None or not entry.membership.voters:
                return False
        elif entry.membership is not None:
            return False
        term = entry.term
    return term <= message.term and 0 <= index | message.commit_index | message.admission < LIMIT


class Transitions:
    """Switches between roles. Only this class knows all roles, so that they need not know each other.

    Each method replaces ``core.role``, so a role must do nothing more after it has called one.
    """

    def __init__(self, core: Core) -> None:
        self._core = core

    def become_follower(self, term: Term | None = None, leader: ReplicaId | None = None) -> None:
        """Become a follower, optionally in a higher `term` and of a known `leader`."""
        core = self._core
        if term is not None:
            core.set_term(term)
        if core.role.role is not Role.FOLLOWER:
            core.forget_leader()
            core.set_role(Follower(core))
            core.reset_election_timer()
        if leader is not None:
            core.note_leader_contact(leader)

    def pre_campaign(self) -> None:
        """Start a pre-vote, which does not change the term.

        If the host has other elections to hold first, forget the silent leader and wait.
        """
        if not self._core.campaign_allowed():
            self.become_follower()
            self._core.forget_leader()
            self._core.reset_full_election_timer()  # even after a leader's death, since the wait is for the host
            return
        standing = PreCandidate(self._core)
        self._core.set_role(standing)
        standing.start()

    def campaign(self, transfer: bool = False) -> None:
        """Enter a new term and ask for votes. `transfer` means that the election is part of a leadership transfer."""
        standing = Candidate(self._core)
        self._core.set_role(standing)
        standing.start(transfer)

    def become_leader(self) -> None:
        leader = Leader(self._core)
        self._core.set_role(leader)
        leader.start()


class RaftNode(ForcedReconfiguration):
    """One replica of a Raft group. The module docstring gives the caller's contract.

    ``last_contact(member)`` returns the latest tick at which the host knows that `member` was alive *and agreed with
    this replica on the current term and leader* of this group, or a very old tick if it never did. A follower asks
    about the leader, and a leader about its followers. The core takes the later of this tick and its own whenever it
    must decide whether a replica is alive: at its own deadlines, and before it answers a vote request.

    ``campaign_allowed()`` is called before every pre-vote. If it returns False, the host calls ``campaign`` later.

    ``adaptive_timeout(leader)`` returns how long the host would now wait to hear from that leader or, given None, from
    a majority. If that is longer than the configured election timeout, it replaces it. Given this replica, it returns
    how long to lead without hearing from a quorum. See ``RaftConfig``.

    ``is_dead(member)`` returns whether the host knows that `member` is gone. A leader then retransmits nothing to it,
    so the host must call ``on_member_restarted`` when that no longer holds. ``unread_since(member)`` returns the tick
    from which on the member's node is not known to have read what was sent to it, or None if it keeps up. A leader does
    not retransmit what it has sent since then.

    A *suspect* replica (``InitialState.suspect``: its disk may have lost synced entries) never campaigns and grants
    neither votes nor pre-votes. It is cleared when a leader of a term at or above the raised one has committed an entry
    of that term and this replica's verified log reaches that commit index: such a leader was elected without its vote,
    after the loss, so it holds every committed entry.
    """

    def __init__(
        self,
        config: RaftConfig,
        me: ReplicaId,
        restored: InitialState,
        rng: Random,
        now: Tick,
        last_contact: Callable[[ReplicaId], Tick] | None = None,
        campaign_allowed: Callable[[], bool] | None = None,
        adaptive_timeout: Callable[[ReplicaId | None], int] | None = None,
        is_dead: Callable[[ReplicaId], bool] | None = None,
        unread_since: Callable[[ReplicaId], Tick | None] | None = None,
    ) -> None:
        core = Core(
            config, me, restored, rng, now, last_contact, campaign_allowed, adaptive_timeout, is_dead, unread_since
        )
        core.roles = Transitions(core)
        core.role = Follower(core)
        self._core = core

    # -- inputs ------------------------------------------------------------------------------------------------
    def tick(self, now: Tick) -> None:
        """Advance the clock and run due timers. Call this when ``deadline()`` is reached; extra calls are harmless."""
        self._core.advance_clock(now)
        self._core.role.tick()

    def set_clock(self, now: Tick) -> None:
        """Advance the clock without firing any timers.

        Call this before sending anything. Timeouts are counted from the core's clock, which in an idle group was last
        set long ago.
        """
        self._core.advance_clock(now)

    def step(self, message: Message, now: Tick) -> None:
        """Handle a Raft message from another replica.

        This never raises for anything that a correct peer can send, even if it is late, duplicated or reordered. An
        append that contradicts a committed entry raises HistoryConflict, after which this replica must not be used.
        """
        core = self._core
        core.advance_clock(now)
        if not is_admissible(core, message):
            return
        if isinstance(message, RequestVote):
            voting.answer_vote_request(core, message)
            core.role.on_vote_request(message.source)
            return
        if message.term != core.term:
            if message.term < core.term:
                self._answer_stale(message)
                return
            if not self._is_pre_vote_grant(message):
                core.roles.become_follower(term=message.term)
        core.role.step(message)

    def _is_pre_vote_grant(self, message: Message) -> bool:
        """Return whether `message` grants a pre-vote. Its term is only proposed, and no replica has entered it."""
        return isinstance(message, VoteReply) and message.pre_vote and message.granted

    def _answer_stale(self, message: Message) -> None:
        """Send the newer term to a leader of an older one, so that it steps down. Other stale messages are dropped."""
        core = self._core
        reply: Message
        if isinstance(message, Heartbeat):
            reply = HeartbeatReply(core.me, message.source, core.term)
        elif isinstance(message, FROM_LEADER) and not isinstance(message, TimeoutNow):
            reply = AppendReply(core.me, message.source, core.term, LogIndex(0), rejected=True)
        else:
            return
        core.send_after_persist(reply)

    def propose(self, kind: EntryKind, payload: object, size: int) -> LogIndex:
        """Append an entry as leader; it comes out in the next Ready with this index and ``self.term``. Raises NotLeader
        (also while leadership is being transferred away) or TooMuchUncommitted; nothing changed then."""
        assert kind in (EntryKind.DATA, EntryKind.COMMAND), "no-ops and configurations are the core's own"
        return self._leader().propose(kind, payload, size)

    def expect_room(self, size: int) -> None:
        """Check that an entry of `size` bytes could be proposed now. Raises NotLeader or TooMuchUncommitted if not."""
        self._leader().expect_room(size)

    def change_membership(self, target: Membership) -> LogIndex:
        """Propose a new Raft configuration. The leader must have committed an entry in its term, and no other
        membership change may be in progress.

        If more than one voter changes or a voter is replaced, this uses joint consensus, and the leader proposes the
        second half automatically when the first commits. Raises NotLeader, MembershipRefused.
        """
        return self._leader().change_membership(target)

    def transfer_leadership(self, target: ReplicaId, now: Tick) -> None:
        """Transfer leadership to `target`: stop accepting proposals, bring it up to date, and tell it to campaign. The
        transfer is abandoned after one election timeout.

        Raises NotLeader, or TransferRefused if the target is unknown, a learner, suspect or this replica.
        """
        self._core.advance_clock(now)
        self._leader().transfer_leadership(target)

    def read_index(self, request_id: int, now: Tick) -> None:
        """Request a linearizable read. The result appears in ``Ready.reads`` or ``Ready.reads_failed``. Raises
        NotLeader.
        """
        self._core.advance_clock(now)
        self._leader().read_index(request_id)

    def campaign(self, now: Tick) -> None:
        """Start an election without waiting for the timer (through pre-vote)."""
        core = self._core
        core.advance_clock(now)
        if core.may_campaign and core.role.role is not Role.LEADER:
            core.roles.pre_campaign()

    def on_leader_lost(self, now: Tick, turn: int = 0) -> None:
        """Report that the leader's process is known to be dead, so that an election starts without the full timeout.

        The remaining voters campaign one after another. `turn` decides which goes first, and must be the same for all
        replicas of the group.
        """
        self._core.advance_clock(now)
        self._core.on_leader_lost(turn)

    def on_member_restarted(self, member: ReplicaId, is_new_process: bool = True) -> None:
        """Report that `member` has restarted or, if not `is_new_process`, reconnected.

        Its progress returns to PROBE.

        Its earlier acknowledgements still count, because they were durable, but it is probed again. A new process is
        not in sync before its first response (``is_member_suspect``), because its disk may have lost synced entries.
        """
        if isinstance(self._core.role, Leader):
            self._core.role.on_member_restarted(member, is_new_process)

    def on_persisted(self, term: Term, index: LogIndex) -> None:
        """Report that the disk writes of all Raft output batches (``Ready``) are durable, up to the one with this
        `term` and last log `index`. That pair is called its mark.

        Call this at most once per Ready, in order, because equal marks are matched to the oldest Ready. Late or stale
        marks are ignored.
        """
        if self._core.durability.note_persisted(term, index):
            self._core.role.on_persisted()

    def nothing_to_persist(self) -> None:
        """Report that the latest Ready has no hard state, truncation or entries, so ``on_persisted`` will not be
        called.
        """
        self._core.durability.withdraw()

    def on_applied(self, index: LogIndex) -> None:
        """Report that the state machine has applied the log up to `index`.

        The index must not decrease or exceed the commit index.
        """
        core = self._core
        if core.applied_index < core.log.start and isinstance(core.role, Leader):
            core.role.has_appends = True  # an InstallSnapshot may have waited for this
        core.on_applied(index)

    def wants_snapshot(self, meta: SnapshotMeta) -> bool:
        """Return whether a snapshot is needed: it is ahead of the commit index, and the log lacks its last entry."""
        return self._core.wants_snapshot(meta)

    def begin_install(self, meta: SnapshotMeta) -> bool:
        """Prepare to install a fetched snapshot by becoming a follower, or return False if it is no longer needed. The
        call may produce output for ``ready``.

        Call this just before the snapshot replaces the log. The log may have caught up meanwhile, and the snapshot
        would then discard entries that this replica has acknowledged. The snapshot may also have a term that this
        replica does not know yet, which has the same effect as any message of that term: no log may hold an entry of a
        term that its replica never entered, and a leader of an older term steps down.
        """
        core = self._core
        if not core.wants_snapshot(meta):
            return False
        core.roles.become_follower(term=meta.term if meta.term > core.term else None)
        return True

    def snapshot_installed(self, meta: SnapshotMeta, log: LogTerms | None = None) -> None:
        """Report that the requested snapshot, or a newer one, has durably replaced the log up to ``meta.index``.

        `log` describes the entries that came with the snapshot and can be sent to others, or is None if there are none.

        The previous log is gone entirely, since it ended before the snapshot or conflicted with it. (Otherwise
        ``begin_install`` returned False, and the host only calls this method.) All earlier Readies are durable too.
        """
        core = self._core
        if not core.install(meta, log) and meta.index > core.commit_index:
            core.commit_to(meta.index)
        snapshot_reply(core, meta.index)

    def compact(self, start_index: LogIndex) -> None:
        """Report that the caller has deleted the log entries below ``start_index``, which must not exceed the applied
        index + 1.
        """
        assert start_index <= self._core.applied_index + 1, "entries that are not applied are still needed"
        self._core.log.compact(start_index)

    def require_snapshot_before(self, index: LogIndex) -> None:
        """Report that the applied entry before `index` cannot be appended to another log. A member that lacks it has to
        fetch a snapshot."""
        assert index <= self._core.applied_index + 1, "a snapshot covers only applied entries"
        self._core.appendable_from = max(self._core.appendable_from, index)

    def delay_commit_notices(self, ticks: int) -> None:
        """For the rest of this term, let a new commit index wait at least `ticks` for entries to carry it. This suits a
        group whose followers have no readers. Raises NotLeader.
        """
        self._leader().replication.delay_commit_notices(ticks)

    def _leader(self) -> Leader:
        role = self._core.role
        if not isinstance(role, Leader):
            raise NotLeader(f"replica {self._core.me} is not the leader: its role is {role.role.value}")
        return role

    # -- outputs -----------------------------------------------------------------------------------------------
    def has_ready(self) -> bool:
        """Return whether there is state to persist, a message to send or other output to collect with ``ready``. A new
        commit index alone does not count.
        """
        return self._core.has_output

    def has_work(self, commit_seen: LogIndex) -> bool:
        """Return whether the caller has anything to do: output to collect with ``ready``, an AppendEntries to send, or
        a commit index other than `commit_seen`.
        """
        core = self._core
        return core.has_output or core.commit_index != commit_seen or (core.role.has_appends and self.has_appends())

    def has_appends(self) -> bool:
        """Return whether new AppendEntries are ready to send since the last call of ``append_targets``."""
        role = self._core.role
        return role.has_appends and isinstance(role, Leader) and bool(role.replication.targets())

    def ready(self) -> Ready:
        """Return and clear the pending output: the state to persist, the messages to send and the results of reads."""
        role = self._core.role
        if isinstance(role, Leader) and role.read_round_due:
            role.begin_read_round()
        return self._core.take_ready()

    def append_targets(self) -> Iterable[ReplicaId]:
        """Return the members for which ``next_append`` has a message, in order. Only a leader has any."""
        role = self._core.role
        if not isinstance(role, Leader):
            return ()
        role.has_appends = False
        return role.replication.targets()

    def next_append(self, target: ReplicaId, bare: bool = False) -> AppendOrder | None:
        """Return which log entries to send to the follower `target` next, or None if nothing is to be sent. The result
        stays the same until ``build_append`` is called for it.

        With `bare`, the append carries no entries. If `target` needs a snapshot instead, there is a new Ready.
        """
        role = self._core.role
        return role.replication.next_append(target, bare) if isinstance(role, Leader) else None

    def build_append(self, order: AppendOrder, entries: tuple[Entry, ...]) -> AppendEntries:
        """Build the AppendEntries message that ``next_append`` described in `order`, and record it as sent. `entries`
        are the requested log entries, or a non-empty prefix of them.
        """
        return self._leader().replication.build_append(order, entries)

    def common_append(self) -> AppendOrder | None:
        """Return the range of entries to send next if it is the same for all followers, or None if they differ.

        There is one while all members keep up and new entries are due. Its ``target`` is this replica. The host may
        fill it completely and call ``build_appends_for_all``, instead of serving each of the ``append_targets``.
        """
        role = self._core.role
        return role.replication.common_append() if isinstance(role, Leader) else None

    def followers(self) -> Iterable[ReplicaId]:
        """Return the members to which this leader replicates, in order."""
        return self._leader().replication.members

    def build_appends_for_all(self, order: AppendOrder, entries: tuple[Entry, ...], size: int) -> list[AppendEntries]:
        """Build one AppendEntries message per follower for the result of ``common_append``, and record them as sent.
        `size` is the total size of `entries` in bytes.
        """
        leader = self._leader()
        leader.has_appends = False
        return leader.replication.build_appends_for_all(order, entries, size)

    def deadline(self) -> Tick | None:
        """Return the time at which the next timer expires and ``tick`` must be called, or None if no timer is
        running.
        """
        return self._core.role.deadline()

    def idle_while_alive(self, since: Tick) -> list[ReplicaId]:
        """If the next timer only checks that other replicas are alive, return those replicas, so that the caller can
        skip the timer while it hears from them. Otherwise return [].

        All of them have a ``last_contact`` of `since` or later. As long as that contact stays more recent than one
        election timeout, ``tick`` is not needed before the next input.
        """
        return self._core.role.idle_while_alive(since)

    def status(self) -> RaftStatus:
        """Return a consistent view of this replica's state."""
        core = self._core
        leader = core.role if isinstance(core.role, Leader) else None
        learners = core.membership.learners
        peers = {m: p.status(m in learners) for m, p in leader.replication.items()} if leader else {}
        return RaftStatus(
            role=core.role.role,
            term=core.term,
            vote=core.hard_state.vote,
            leader=core.leader,
            last_index=core.log.last,
            persisted_index=core.durability.index,
            commit_index=core.commit_index,
            applied_index=core.applied_index,
            membership=core.membership,
            membership_index=core.memberships.current_index,
            suspect=core.suspect,
            transfer_target=leader.transfer_target if leader else None,
            peers=peers,
        )

    @property
    def refused_term_count(self) -> int:
        """The number of messages that were dropped since the start because their term was implausibly high, and so must
        have been forged.
        """
        return self._core.terms_refused

    # Cheap read-only views, which the host reads in every pass.
    @property
    def term(self) -> Term:
        return self._core.term

    @property
    def role(self) -> Role:
        return self._core.role.role

    def leads(self, term: Term) -> bool:
        """Return whether `term` is the current term and this replica is its leader."""
        core = self._core
        return core.role.role is Role.LEADER and core.term == term

    @property
    def leader(self) -> ReplicaId | None:
        return self._core.leader

    @property
    def last_index(self) -> LogIndex:
        return self._core.log.last

    @property
    def persisted_index(self) -> LogIndex:
        """The highest index of the current log that is known to be durable."""
        return self._core.durability.index

    @property
    def commit_index(self) -> LogIndex:
        return self._core.commit_index

    @property
    def leader_commit_seen(self) -> LogIndex | None:
        """The highest commit index that a leader has sent to this process, if any. It may be beyond the local log."""
        return self._core.heard_commit

    @property
    def previous_leader_seen_at(self) -> Tick:
        """The latest local time at which the previous leader is known to have still been the leader. A new leader uses
        it to work out how much time has passed since the last log entry, so that timers such as message leases do not
        restart after a failover.
        """
        return self._core.led_until

    @property
    def applied_index(self) -> LogIndex:
        return self._core.applied_index

    @property
    def membership(self) -> Membership:
        return self._core.membership

    @property
    def suspect(self) -> bool:
        return self._core.suspect

    def term_at(self, index: LogIndex) -> Term | None:
        """Return the term of the entry at `index`, or None if it is not in the log."""
        return self._core.log.term_at(index)

    @property
    def term_runs(self) -> list[tuple[Term, LogIndex]]:
        """Each term of the log, with the index of its first entry."""
        return self._core.log.runs

    def membership_at(self, index: LogIndex) -> Membership | None:
        """Return the configuration in force at `index` (the applied index or later), or None if it was dropped."""
        return self._core.memberships.at(index)

    def match_index(self, member: ReplicaId) -> LogIndex:
        """Return the highest log index that is known to be on the disk of `member`, which may be the leader itself.

        Only a leader may call this.
        """
        return self._leader().match_index(member)

    def voter_matches(self) -> Mapping[ReplicaId, LogIndex]:
        """Leader only: the ``match_index`` of every voter, sorted by voter. It is valid until the next input."""
        return self._leader().voter_matches

    def next_round(self) -> int:
        """Leader only: the number of the next heartbeat round, which a linearizable read begins."""
        return self._leader().reads.newest + 1

    def has_answered(self, member: ReplicaId, round_number: int) -> bool:
        """Leader only: whether `member` has answered this heartbeat round of the present term, or a later one."""
        return self._leader().round_acked(member) >= round_number

    def is_member_suspect(self, member: ReplicaId) -> bool:
        """Return whether `member` may have lost log entries: it reported so, or has not responded since it restarted.

        Only a leader may call this.
        """
        progress = self._leader().replication.get(member)
        return progress is not None and progress.suspect

    def can_serve(self) -> bool:
        """Whether this replica is the leader and the no-op of its term is both committed and applied."""
        role = self._core.role
        return isinstance(role, Leader) and role.can_serve
