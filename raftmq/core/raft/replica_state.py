"""The state that all roles of a replica share: term, vote, log, commit index, configuration and outbox.

Roles decide, and change this state through the methods below, each of which keeps one invariant:

    set_term       the term never falls, and a new term comes without a vote
    append         entries are contiguous; a configuration is in force from here on
    truncate       never at or below the commit index; configurations are rolled back
    commit_to      the commit index never falls, never passes the end of the log

The outbox collects the contents of the next ``Ready``. Every method that adds to it, or that changes the hard state,
role, leader or suspect flag, also sets ``has_output``, so the host can check one flag to see whether there is a Ready.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import Any, ClassVar, Protocol

from raftmq.common.ids import LogIndex, ReplicaId, Term, Tick
from raftmq.core.raft.config import RaftConfig
from raftmq.core.raft.errors import HistoryConflict
from raftmq.core.raft.log_terms import Durability, LogTerms
from raftmq.core.raft.membership import MembershipLog
from raftmq.core.raft.messages import AppendReply, Message, ReadGrant, Ready
from raftmq.core.raft.types import Entry, HardState, InitialState, Role, SnapshotMeta

LONG_AGO = Tick(-(2**62))


QUICK_ELECTIONS = 8
"""The number of elections that use a short timeout after the leader is known to be dead."""


class RoleChanges(Protocol):
    """The changes of role that a role may ask for. ``node.Transitions`` carries them out."""

    def become_follower(self, term: Term | None = None, leader: ReplicaId | None = None) -> None: ...
    def pre_campaign(self) -> None: ...
    def campaign(self, transfer: bool = False) -> None: ...
    def become_leader(self) -> None: ...


class Core:
    """The Raft state that all roles of a replica share. Only the role classes and ``RaftNode`` may call its methods."""

    def __init__(
        self,
        config: RaftConfig,
        me: ReplicaId,
        restored: InitialState,
        rng: Random,
        now: Tick,
        last_contact: Callable[[ReplicaId], Tick] | None,
        campaign_allowed: Callable[[], bool] | None,
        adaptive_timeout: Callable[[ReplicaId | None], int] | None = None,
        is_dead: Callable[[ReplicaId], bool] | None = None,
        unread_since: Callable[[ReplicaId], Tick | None] | None = None,
    ) -> None:
        self.config = config
        self.me = me
        self.now = now
        self.rng = rng
        self.hard_state = restored.hard_state
        self.term = restored.hard_state.term
        """The term of ``hard_state``."""
        self.log = LogTerms(restored.start_index, restored.start_term, restored.last_index, restored.runs)
        self.memberships = MembershipLog(restored.memberships)
        self.membership = self.memberships.current
        """The configuration in force."""
        # Invariant: applied <= commit <= log.last, and neither ever falls.
        self.commit_index = restored.commit_index
        self.applied_index = restored.applied_index
        assert restored.applied_index <= restored.commit_index <= restored.last_index
        assert restored.start_index <= restored.applied_index + 1
        self.durability = Durability(restored.hard_state.term, restored.last_index)
        self.suspect = restored.suspect
        self.appendable_from = LogIndex(0)
        """Entries before this index reach other members only as part of a snapshot."""
        self.terms_refused = 0
        """The number of messages dropped for a term that no correct cluster can have reached."""
        self.heard_commit: LogIndex | None = None
        """The highest commit index that a leader has sent to this process, even if it is beyond the local log."""
        self.leader: ReplicaId | None = None
        self.led_until = LONG_AGO
        """The last tick at which the leader of the last log entry's term is known to have been leading."""
        self.snapshot_ordered_in: tuple[Term, int] = (Term(0), 0)
        """The term and the ``admission`` number of the last InstallSnapshot."""
        self.outbox = Ready()
        self.appended: list[Entry] = []
        """The entries for the next Ready."""
        self.has_output = False
        """Whether the next Ready has work, or reports a change of the hard state, role, leader or suspect flag."""
        self._handed_out = restored.last_index  # the last index that was passed to the caller to persist
        self._handed_state = restored.hard_state
        self._last_contact = last_contact
        self._campaign_allowed = campaign_allowed
        self._adaptive_timeout = adaptive_timeout
        self._is_dead = is_dead
        self._unread_since = unread_since
        self._leader_seen = LONG_AGO
        self._timer_start = now
        self._timer_length = 0
        self._quick_elections = 0
        """The number of elections left that use a short timeout, because the leader is dead and no new one is known."""
        self.reset_election_timer()
        self.role: RoleBehaviour
        self.roles: RoleChanges

    # -- identity ------------------------------------------------------------------------------------------------

    @property
    def may_campaign(self) -> bool:
        """Whether this replica may start an election: it is a voter, and is not suspected of having lost log entries.

        This includes a voter that the newest configuration removes, until that configuration is known to be committed.
        The voter may be the only replica with that entry, and then no other log is as up to date (dissertation, section
        4.2.2). It does not count its own vote, because votes are counted by the newest configuration.
        """
        if self.suspect:
            return False
        return self.me in self.membership.voters or any(
            self.me in membership.all_voters for membership in self.memberships.since(self.commit_index)
        )

    def other_members(self, members: frozenset[ReplicaId]) -> list[ReplicaId]:
        """Return `members` without this replica, in a deterministic order."""
        return sorted(members - {self.me})

    # -- term and vote -------------------------------------------------------------------------------------------

    def set_term(self, term: Term, vote: ReplicaId | None = None) -> None:
        """Enter a higher term. Unsent replies to appends of an older term are dropped, since they are of no use."""
        assert term > self.term, f"term would fall from {self.term} to {term}"
        self.merge_leader_contact()  # the timer counts from the last contact, so read it first
        self.hard_state = HardState(term, vote)
        self.term = term
        self.leader = None
        self.outbox.send_after_persist = tuple(
            m for m in self.outbox.send_after_persist if not (isinstance(m, AppendReply) and m.term < term)
        )
        self.has_output = True

    def vote_for(self, candidate: ReplicaId) -> None:
        assert self.hard_state.vote in (None, candidate), "one vote a term"
        self.hard_state = HardState(self.term, candidate)
        self.has_output = True

    def set_suspect(self, suspect: bool) -> None:
        self.suspect = suspect
        self.has_output = True

    def set_role(self, role: RoleBehaviour) -> None:
        self.role.retire()
        if role.role is not self.role.role:
            self.has_output = True
        self.role = role

    # -- log -----------------------------------------------------------------------------------------------------

    def append(self, entry: Entry) -> None:
        self.log.append(entry.index, entry.term)
        self.appended.append(entry)
        self.has_output = True
        if entry.membership is not None:
            self.memberships.append(entry.index, entry.membership)
            self._on_membership_changed()

    def truncate(self, index: LogIndex) -> None:
        """Remove the entries that conflict with the leader's log.

        Raises HistoryConflict if one of them is committed.
        """
        if index <= self.commit_index:
            raise HistoryConflict(
                f"the leader's log conflicts with this replica's at index {index}, but entries up to "
                f"{self.commit_index} are committed"
            )
        self.log.truncate(index)
        self.durability.note_truncated(index)
        self.appended = [entry for entry in self.appended if entry.index < index]
        if index <= self._handed_out:
            self.outbox.truncate_from = index
            self._handed_out = LogIndex(index - 1)
            self.has_output = True
        if self.memberships.truncate(index):
            self._on_membership_changed()

    def _on_membership_changed(self) -> None:
        self.membership = self.memberships.current
        self.role.on_membership_changed()

    def commit_to(self, index: LogIndex) -> None:
        assert self.commit_index <= index <= self.log.last, f"commit {self.commit_index} -> {index}"
        self.commit_index = index

    def on_applied(self, index: LogIndex) -> None:
        assert self.applied_index <= index <= self.commit_index, f"applied {index} of {self.commit_index}"
        if self.applied_index < self.memberships.current_index:
            self.memberships.drop_below(index)
        self.applied_index = index

    def complete_snapshot_meta(self, meta: SnapshotMeta) -> SnapshotMeta:
        """Return the snapshot metadata `meta`, with the Raft configuration filled in if the sender did not know it.

        A sender that joined the group without a configuration has since read the whole log. If the log holds no
        configuration up to ``meta.index``, the group's initial one is still in force there. The original replicas know
        it. Other new members learn the next one from the log, as the sender did.
        """
        return meta if meta.membership.voters else replace(meta, membership=self.memberships.oldest)

    def install(self, meta: SnapshotMeta, log: LogTerms | None) -> bool:
        """Replace the log up to ``meta.index`` with a snapshot, and return False if the snapshot is no longer needed.

        `log` describes the entries that came with it.
        """
        if not self.wants_snapshot(meta):
            return False
        meta = self.complete_snapshot_meta(meta)
        assert meta.term <= self.term, f"entries of term {meta.term} in term {self.term}"
        if log is None:
            self.log.reset(meta.index, meta.term)
        else:
            assert (log.last, log.last_term) == (meta.index, meta.term), "the log must end where the snapshot does"
            self.log = log
        self.durability.note_truncated(LogIndex(meta.index + 1))
        self.durability.snapshot(meta.index)
        self.appended = []
        self.outbox.truncate_from = None
        self._handed_out = meta.index
        self.memberships.reset(meta.index, meta.membership)
        self.commit_index = self.applied_index = meta.index
        self._on_membership_changed()
        return True

    def wants_snapshot(self, meta: SnapshotMeta) -> bool:
        """Return whether the snapshot is needed: it is ahead of the commit index, and the log lacks its last entry.

        If the log has the snapshot's last entry, it is enough to advance the commit index.
        """
        return meta.index > self.commit_index and not self.log.matches(meta.index, meta.term)

    # -- time and leader -----------------------------------------------------------------------------------------

    def advance_clock(self, now: Tick) -> None:
        if now > self.now:
            self.now = now

    def reset_election_timer(self) -> None:
        """Restart the election timer with a new random length (Raft, section 5.2)."""
        if self._quick_elections:
            self._quick_elections -= 1
            self._start_timer(self.config.lost_leader_timeout)
        else:
            self.reset_full_election_timer()

    def reset_full_election_timer(self) -> None:
        """Restart the election timer with the full timeout, to give an election in progress time for its two disk
        writes. This is used after a vote, for example.
        """
        self._start_timer(self.config.election_timeout)

    @property
    def election_timeout(self) -> int:
        """The election timeout in effect. It is the configured timeout, or the longer adaptive timeout that the caller
        derives from the measured delays of the leader or of a majority of the voters.

        See ``RaftConfig``.
        """
        return self.scale_to_election_timeout(self.config.election_timeout)

    @property
    def quorum_timeout(self) -> int:
        """How long this replica stays the leader without hearing from a quorum. It is at least the election timeout."""
        adaptive = 0 if self._adaptive_timeout is None else self._adaptive_timeout(self.me)
        return max(self.election_timeout, adaptive)

    def scale_to_election_timeout(self, ticks: int) -> int:
        """Lengthen the duration `ticks` by the factor by which measured delays have raised the election timeout above
        its configured value.
        """
        if self._adaptive_timeout is None:
            return ticks
        least = self.config.election_timeout
        leader = self.leader
        timeout = self._adaptive_timeout(None if leader == self.me else leader)
        return ticks if timeout <= least else ticks * timeout // least

    def _start_timer(self, timeout: int) -> None:
        self._timer_start, self._timer_length = self.now, timeout + self.rng.randrange(timeout)

    def on_leader_lost(self, turn: int) -> None:
        """Shorten the election timer for the next few elections, because the leader is known to be dead.

        The remaining voters campaign one after another to avoid a split vote. A lost election would otherwise cost a
        full timeout, although there is no leader to wait for. After a few attempts the normal timeout applies again,
        since the failures are then unlikely to be chance.
        """
        if self.leader in (None, self.me):
            return
        left = sorted(self.membership.all_voters - {self.leader})
        timeout = self.config.lost_leader_timeout
        before = (left.index(self.me) + turn) % len(left) if self.me in left else 0
        self.forget_leader()
        self._quick_elections = QUICK_ELECTIONS
        self._timer_start, self._timer_length = self.now, before * timeout + self.rng.randrange(timeout // 8 + 1)

    @property
    def election_deadline(self) -> Tick:
        """The time at which the election timer fires. It moves if the adaptive election timeout changes while the timer
        runs.
        """
        return Tick(self._timer_start + self.scale_to_election_timeout(self._timer_length))

    @property
    def is_patient(self) -> bool:
        """Whether the running election timer has its full length, rather than the short one used after a leader's
        death.
        """
        return self._timer_length >= self.config.election_timeout

    def note_leader_contact(self, leader: ReplicaId) -> None:
        """Record a message from the current term's leader, and restart the election timer."""
        if leader != self.leader:
            self.leader = leader
            self.has_output = True
        self._quick_elections = 0
        self._leader_seen = self._timer_start = self.now
        self._note_led(self.now)
        if self._timer_length < self.config.election_timeout:
            self.reset_election_timer()

    def note_vote_refused(self) -> None:
        """Record a refused vote. After a leader's death the election is retried soon, because the missing vote may be
        the dead leader's.
        """
        if self._quick_elections:
            self.reset_election_timer()

    def on_elected(self) -> None:
        """Record that this replica has become the leader."""
        self.leader = self.me
        self.has_output = True
        self._quick_elections = 0

    def forget_leader(self) -> None:
        if self.leader is not None:
            self._note_led(self.now if self.leader == self.me else self.host_contact(self.leader))
            self.leader = None
            self.has_output = True
        self._leader_seen = LONG_AGO

    def merge_leader_contact(self) -> Tick:
        """Return when the leader was last heard from, by a Raft message or by a heartbeat between nodes. If the
        election timer was started before that time, restart it from then.
        """
        if self.leader is None:
            return LONG_AGO
        self._leader_seen = max(self._leader_seen, self.host_contact(self.leader))
        self._timer_start = max(self._timer_start, self._leader_seen)
        self._note_led(self.now if self.leader == self.me else self._leader_seen)
        return self._leader_seen

    def _note_led(self, at: Tick) -> None:
        if self.log.last_term == self.term and at > self.led_until:
            self.led_until = at

    def campaign_allowed(self) -> bool:
        """Return whether the caller allows this replica to start an election now. A node may postpone one while its
        other Raft groups hold theirs.
        """
        return self._campaign_allowed is None or self._campaign_allowed()

    def is_dead(self, member: ReplicaId) -> bool:
        return self._is_dead is not None and self._is_dead(member)

    def unread_since(self, member: ReplicaId) -> Tick | None:
        return None if self._unread_since is None else self._unread_since(member)

    def host_contact(self, member: ReplicaId) -> Tick:
        if self._last_contact is None:
            return LONG_AGO
        return min(self._last_contact(member), self.now)

    # -- outbox --------------------------------------------------------------------------------------------------

    def take_ready(self) -> Ready:
        """Return the state to persist and the messages to send that have accumulated (a ``Ready``), and start
        collecting anew.
        """
        ready = self.outbox
        self.outbox = Ready()
        ready.entries = tuple(self.appended)
        self.appended = []
        ready.role, ready.leader, ready.suspect = self.role.role, self.leader, self.suspect
        ready.term, ready.committed_to = self.term, self.commit_index
        ready.persist_mark = self._handed_out = self.log.last
        if self.hard_state is not self._handed_state:
            ready.hard_state = None if self.hard_state == self._handed_state else self.hard_state
            self._handed_state = self.hard_state
        self.has_output = False
        self.durability.issue(ready.term, ready.persist_mark)
        return ready

    def send_now(self, message: Message) -> None:
        self.outbox.send_now += (message,)
        self.has_output = True

    def send_after_persist(self, message: Message) -> None:
        self.outbox.send_after_persist += (message,)
        self.has_output = True

    def order_snapshot(self, meta: SnapshotMeta) -> None:
        self.outbox.snapshot = meta
        self.has_output = True

    def end_reads(self, granted: Sequence[ReadGrant] = (), failed: Sequence[int] = ()) -> None:
        """Report reads that a quorum has confirmed, and reads that never will be confirmed."""
        if granted or failed:
            self.outbox.reads += tuple(granted)
            self.outbox.reads_failed += tuple(failed)
            self.has_output = True


Handlers = Mapping[type[Message], Callable[[Any, Any], None]]
"""Maps each message type to the role's method that handles it."""


class RoleBehaviour:
    """The base class of the Raft roles: follower, pre-candidate, candidate and leader.

    The roles follow each other as shown below (Raft, figure 4; dissertation, section 9.6).

                     timer                      pre-votes of a quorum               votes of a quorum
    FOLLOWER ----------------> PRE_CANDIDATE ------------------------> CANDIDATE --------------------> LEADER
     ^    |                       |                                       ^  |                           |
     |    +-----------------------------------------------(TimeoutNow)----+  |                           |
     +----------------------------+------------------------------------------+---------------------------+
          a live leader, a higher term, a lost vote; for a leader also: no quorum within an election timeout

    A role has a dispatch table of the messages that it handles, and hooks for time and durability.
    """

    role: ClassVar[Role]
    handlers: ClassVar[Handlers] = {}
    has_appends = False
    """Whether ``next_append`` may have something new since the host last asked. Only a leader sets it."""

    def __init__(self, core: Core) -> None:
        self.core = core

    def step(self, message: Message) -> None:
        """Handle a message of the current term. A message that the role has no handler for is stale, and is dropped."""
        handler = self.handlers.get(type(message))
        if handler is not None:
            handler(self, message)

    def tick(self) -> None:
        """Run the role's timers, such as the election timeout, if ``deadline`` has been reached."""

    def deadline(self) -> Tick | None:
        """Return the time at which this role's next timer expires, or None if it has no timer running."""
        return None

    def idle_while_alive(self, since: Tick) -> list[ReplicaId]:
        """If this role's timer only checks that other replicas are alive, return those replicas, so that the caller can
        skip the timer while it hears from them. Otherwise return [].

        The host has heard from each at `since` or later. As long as it hears from all of them within every election
        timeout, ``tick`` would do nothing.
        """
        return []

    def on_persisted(self) -> None:
        """React to more of the log, or a newer hard state, becoming durable."""

    def on_membership_changed(self) -> None:
        """React to a configuration that took effect or was rolled back."""

    def on_vote_request(self, candidate: ReplicaId) -> None:
        """React to a vote request, which shows that `candidate` knows of no leader."""

    def retire(self) -> None:
        """Fail the role's pending work, because the role is ending."""
