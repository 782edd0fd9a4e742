"""The leader's record of each follower's replication progress. Only this module changes that record.

               accepted reply                     next_index < log start
    PROBE --------------------------> REPLICATE    (both) ---------------> SNAPSHOT
      ^                                   |                                   |
      |        rejected, restarted        |                                   |
      +-----------------------------------+                                   |
      +-----------------------------------------------------------------------+
                            reply reaches the snapshot

PROBE       The match point is unknown, so the leader sends one message and waits for the reply. The first one
            carries entries; when it stays unanswered the repetitions are empty, and come after two, four and eight
            times the wait, up to an election timeout, so that a dead member costs little.
REPLICATE   The leader pipelines messages without waiting for replies, while the window has room, in messages
            and in bytes (dissertation, section 10.2.1). Silence does not show that they were lost: on a slow link
            they are still in flight. So when the window stalls, the leader sends an empty append behind them. A member
            that has them all accepts it, which also replaces lost replies. Any other member rejects it, and only then
            are entries sent again.
SNAPSHOT    Nothing is appended until the member reports that it has the snapshot. InstallSnapshot is repeated.

Any message may be lost, so each state has a retransmission time (``retry_at``). With thousands of groups, needless
retransmissions would take much of both nodes' time, just when they have none. So nothing is retransmitted to a member
that is known to be dead, or whose node has not yet read as far as the previous message.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum

from raftmq.common.ids import LogIndex, ReplicaId, Tick
from raftmq.core.raft.config import RaftConfig
from raftmq.core.raft.messages import AppendEntries, AppendOrder, Heartbeat, InstallSnapshot
from raftmq.core.raft.replica_state import Core
from raftmq.core.raft.types import Entry, PeerStatus, SnapshotMeta

UNTIL_RESTART = Tick(2**62)


class ProgressState(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class RetryTimes:
    """The intervals after which the leader resends unanswered messages: the election timeout and the heartbeat
    interval, both lengthened when nodes are slow (``Core.scale_to_election_timeout``).

    All members share one instance, which the tracker updates before it checks their timers.
    """

    election_timeout: int
    heartbeat_interval: int
    commit_delay_min: int = 0
    """How long a new commit index may wait, and how much longer for its retransmission. See
    ``RaftNode.delay_commit_notices``."""


@dataclass(slots=True)
class Progress:
    """The leader's replication state for one member.

    Invariants: ``match_index < next_index``; ``match_index`` never falls; the window is empty unless REPLICATE.

    What a member acknowledged in this term stays true in this term: it was durable then, and a follower never truncates
    what it shares with its leader. A disk that lost it is a different replica, or is suspect and returns with a higher
    term, which ends this leader's term.

    A replica that is removed and then re-added, empty, on the same disk within the term has the same id as before. It
    gets a new Progress, and only replies to messages of the new ``admission`` count for it. The leader must choose that
    number, not the replica. Otherwise a reply from the earlier incarnation could be the only one heard so far, and
    could commit an entry before anything lowered the match index again.
    """

    config: RaftConfig
    next_index: LogIndex
    contact: Tick
    """The tick of the member's last response in this term, not counting the host's heartbeats."""
    times: RetryTimes
    admission: int = 0
    """The number of the membership change that added the member in this term, or 0 if it was a member at the
    election.
    """
    match_index: LogIndex = LogIndex(0)
    state: ProgressState = ProgressState.PROBE
    suspect: bool = False
    """Whether the member must not count as in sync: it reported itself suspect, or restarted and has not responded."""
    _cleared: bool = False
    pending_snapshot: LogIndex = LogIndex(0)
    commit_known: LogIndex = LogIndex(0)
    """The commit index that the member has confirmed."""
    round_acked: int = 0
    """The latest read round that the member has acknowledged."""
    held_until: Tick | None = None
    """The tick before which nothing is retransmitted. It is ``UNTIL_RESTART`` if the member is known to be dead."""
    _commit_sent: LogIndex = LogIndex(0)
    _window: deque[tuple[LogIndex, int]] = field(default_factory=deque)
    _window_bytes: int = 0
    _waiting_since: Tick | None = None
    """In PROBE and SNAPSHOT, when the unanswered message was sent. None means that a message may be sent."""
    _ordered_at: Tick = Tick(0)
    """In SNAPSHOT, when InstallSnapshot was last sent."""
    _unanswered: int = 0
    """The number of consecutive unanswered probes (PROBE) or loss checks (REPLICATE)."""
    _is_loss_check_due: bool = False
    """In REPLICATE, whether the window has stalled, so that one more append must be sent even if it is full."""
    _notified_at: Tick = Tick(0)
    _notify_due: Tick | None = None
    """In REPLICATE, the tick until which a new commit index waits for entries to carry it, or None if it does not."""
    _entries_sent_at: Tick = Tick(0)
    _entries_gap: int = 0
    """The time between the last two appends with entries."""
    _moved_at: Tick = Tick(0)
    """In REPLICATE, when the window was last empty, last shrank, or was last checked for lost messages."""

    # -- questions -----------------------------------------------------------------------------------------------

    def may_send(self, last: LogIndex, commit: LogIndex, now: Tick) -> bool:
        """Whether a message to this member is due now, given the end of the log and the commit index."""
        if self.state is not ProgressState.REPLICATE:
            return self.state is ProgressState.PROBE and self._waiting_since is None
        if self._is_loss_check_due:
            return True
        if self.next_index <= last:
            return not self._window or not self.window_full
        return (self._notify_due is None or now >= self._notify_due) and self._is_behind(commit)

    @property
    def is_pipelining(self) -> bool:
        """Whether the leader may send new entries to this member without waiting for replies to earlier ones."""
        return (
            self.state is ProgressState.REPLICATE
            and not self._is_loss_check_due
            and not (self._window and self.window_full)
        )

    def _is_behind(self, commit: LogIndex) -> bool:
        return self._commit_sent < commit and self._commit_sent < self.next_index - 1

    @property
    def window_full(self) -> bool:
        return (
            len(self._window) >= self.config.max_inflight_messages
            or self._window_bytes >= self.config.max_inflight_bytes
            or self.next_index - self.match_index > self.config.max_inflight_entries
        )

    @property
    def wants_entries(self) -> bool:
        """Whether the next append should carry entries. A repeated probe or a check for lost messages is sent empty."""
        return not (self._unanswered if self.state is ProgressState.PROBE else self._is_loss_check_due)

    @property
    def _loss_check_at(self) -> Tick:
        """Return when to check for lost appends: first after half an election timeout, then after each whole
        timeout.
        """
        timeout = self.times.election_timeout
        return Tick(self._moved_at + (timeout if self._unanswered else timeout // 2))

    @property
    def _notify_again_at(self) -> Tick:
        return Tick(self._notified_at + self.times.heartbeat_interval + self.times.commit_delay_min)

    def retry_at(self, commit: LogIndex) -> Tick | None:
        """Return when the leader must next resend a message or send a new commit index to this member, or None if
        nothing is pending.
        """
        if self.held_until is not None:
            return None if self.held_until == UNTIL_RESTART else self.held_until
        if self.state is not ProgressState.REPLICATE:
            return self._resend_at()
        due = None
        if self._window:
            due = self._loss_check_at
            if self._unanswered:  # each loss check carries the commit index, and a silent member needs no more
                return due
        elif self._notify_due is not None and self._is_behind(commit):
            due = self._notify_due
        if self.commit_known < commit and self.commit_known < self._commit_sent:
            repeat_at = self._notify_again_at
            if due is None or repeat_at < due:
                return repeat_at
        return due

    def _resend_at(self) -> Tick | None:
        """Return when to resend an unanswered log probe or InstallSnapshot to this member, or None if there is none."""
        if self._waiting_since is None:
            return self._ordered_at if self.state is ProgressState.SNAPSHOT else None
        wait = self.times.election_timeout
        if self.state is ProgressState.PROBE:
            wait = min(wait, self.times.heartbeat_interval << min(self._unanswered, 16))
        return Tick(self._waiting_since + wait)

    @property
    def last_sent_at(self) -> Tick:
        """When the message that would be retransmitted was sent, or last checked."""
        if self.state is ProgressState.REPLICATE:
            return self._moved_at if self._window else self._notified_at
        return self._ordered_at if self._waiting_since is None else self._waiting_since

    def status(self, is_learner: bool) -> PeerStatus:
        return PeerStatus(
            match_index=self.match_index,
            next_index=self.next_index,
            state=self.state.value,
            in_flight=len(self._window),
            suspect=self.suspect,
            is_learner=is_learner,
        )

    # -- what was sent -------------------------------------------------------------------------------------------

    def note_sent(self, last: LogIndex, size: int, commit: LogIndex, now: Tick) -> None:
        """Record a sent append of `size` bytes. `last` is its last index, or ``next_index - 1`` if it is empty."""
        self._is_loss_check_due = False
        notified = commit if commit < last else last
        if notified > self._commit_sent:
            self._commit_sent = notified
            self._notified_at = now
            self._notify_due = None
        if self.state is not ProgressState.REPLICATE:
            assert self.state is ProgressState.PROBE, "nothing is appended under a snapshot"
            self._waiting_since = now
        elif last >= self.next_index:
            if not self._window:
                self._moved_at = now
            self._entries_gap = now - self._entries_sent_at
            self._entries_sent_at = now
            self._window.append((last, size))
            self._window_bytes += size
            self.next_index = LogIndex(last + 1)

    def snapshot_ordered(self, index: LogIndex, now: Tick) -> None:
        """Record that the member was told to fetch the snapshot at `index`."""
        self._enter_state(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self._waiting_since = self._ordered_at = now

    # -- what came back ------------------------------------------------------------------------------------------

    def note_contact(self, now: Tick) -> None:
        self.contact = max(self.contact, now)

    def note_accepted(self, match: LogIndex, log_start: LogIndex, now: Tick) -> bool:
        """Record that the member holds the log up to `match`, and return whether ``match_index`` rose.

        A stale acknowledgement changes nothing.
        """
        if match < self.match_index:
            return False
        rose = match > self.match_index
        self.match_index = match
        if match >= self.next_index:
            self.next_index = LogIndex(match + 1)
        if self.state is ProgressState.REPLICATE:
            window = self._window
            while window and window[0][0] <= match:
                self._window_bytes -= window.popleft()[1]
                self._moved_at = now
                self._unanswered = 0
                self._is_loss_check_due = False
        elif self.state is ProgressState.PROBE:
            self._enter_state(ProgressState.REPLICATE)
            self.next_index = LogIndex(match + 1)
        elif match >= self.pending_snapshot or match + 1 >= log_start:
            self._enter_state(ProgressState.PROBE)
            self.next_index = LogIndex(match + 1)
        return rose

    def note_rejected(self, prev: LogIndex, agreed: LogIndex) -> bool:
        """Record that the member rejected the entries after `prev`, and return whether that changed anything.

        `agreed` is the highest index at which the logs may match.
        """
        if self.state is ProgressState.SNAPSHOT or prev <= self.match_index:
            return False
        if self.state is ProgressState.PROBE and prev != self.next_index - 1:
            return False
        if self.state is ProgressState.REPLICATE and prev >= self.next_index:
            return False
        self._enter_state(ProgressState.PROBE)
        self.next_index = LogIndex(max(min(agreed + 1, prev), self.match_index + 1))
        return True

    def note_suspect(self, suspect: bool) -> None:
        """Record whether the member reports that it may have lost log entries (`suspect`).

        Once cleared, it stays so in this term despite late replies.
        """
        self._cleared = self._cleared or not suspect
        self.suspect = not self._cleared

    def schedule_commit_notice(self, now: Tick) -> bool:
        """Schedule a message that tells the member about a new commit index, and return whether it is due now.

        Sending the index with the next entries is free, whereas sending it alone costs a round trip.

        A producer that waits for each acknowledgement sends its next record after about the commit latency of the last
        one, so the new index waits for twice that. It thus waits longer in a slow cluster, which extra messages would
        slow down further, but never longer than a heartbeat interval.

        In a steady flow, the index waits for the next entries if they are expected within half that interval. It
        always waits as long as the host allows.
        """
        if self.state is not ProgressState.REPLICATE:
            return False
        if self._notify_due is None:
            delay = self.config.commit_notify_delay
            expected = 2 * (now - self._entries_sent_at)
            if 0 < delay < expected:
                delay = max(delay, min(expected, self.config.heartbeat_interval))
            if 0 < delay < 2 * self._entries_gap < self.config.heartbeat_interval:
                delay = max(delay, self.config.heartbeat_interval // 2)
            self._notify_due = Tick(now + max(delay, self.times.commit_delay_min))
        return now >= self._notify_due

    def note_commit_known(self, commit: LogIndex) -> None:
        self.commit_known = max(self.commit_known, commit)

    def note_round_acked(self, number: int) -> None:
        self.round_acked = max(self.round_acked, number)

    # -- starting over -------------------------------------------------------------------------------------------

    def new_process(self) -> None:
        """Record that the member has restarted.

        Its earlier acknowledgements still count towards the commit index, but it is suspect until it responds, because
        its disk may have lost entries while it was down.
        """
        self.restart()
        self.suspect = True
        self._cleared = False

    def restart(self) -> None:
        """Treat the appends in flight to this member as lost. Entries that it has acknowledged still count."""
        if self.state is ProgressState.REPLICATE:
            self._enter_state(ProgressState.PROBE)
            self.next_index = LogIndex(self.match_index + 1)
        self._waiting_since = None
        self._unanswered = 0
        self.held_until = None

    def allow_one_message(self) -> None:
        """Let the leader send the member one message without waiting, so that the member learns who leads."""
        self._waiting_since = None
        self._commit_sent = min(self._commit_sent, self.commit_known)
        if self.state is ProgressState.REPLICATE and not self._window:
            self.restart()

    def retry(self, commit: LogIndex, now: Tick) -> bool:
        """Stop waiting for a response if ``retry_at`` has passed, and return whether there may be something to send."""
        at = self.retry_at(commit)
        if at is None or now < at:
            return False
        if self.state is not ProgressState.REPLICATE:
            self._unanswered += 1
            self._waiting_since = None
        elif self._window and now >= self._loss_check_at:
            self._is_loss_check_due = True
            self._moved_at = now
            self._unanswered += 1
        elif self.commit_known < self._commit_sent and now >= self._notify_again_at:
            self._commit_sent = self.commit_known
        return True

    @property
    def snapshot_due(self) -> bool:
        """Whether an unanswered InstallSnapshot must be repeated."""
        return self.state is ProgressState.SNAPSHOT and self._waiting_since is None

    def _enter_state(self, state: ProgressState) -> None:
        self.state = state
        self._window.clear()
        self._window_bytes = 0
        self._waiting_since = None
        self._unanswered = 0
        self._is_loss_check_due = False
        self.pending_snapshot = LogIndex(0)
        self._commit_sent = min(self._commit_sent, self.commit_known)
        self._notify_due = None


class ProgressTracker:
    """Tracks the replication progress of all members during one leader's term.

    It decides what the leader sends to each: append orders, heartbeats, snapshot orders and retransmissions.
    """

    __slots__ = ("_admissions", "_core", "_progress", "_times", "get")

    def __init__(self, core: Core) -> None:
        self._core = core
        # Invariant: exactly the members of the present configuration but this replica, in order of their ids.
        self._progress: dict[ReplicaId, Progress] = {}
        self.get = self._progress.get
        """Returns the progress of a member, or None for any other replica."""
        self._admissions = -1
        self._times = RetryTimes(core.config.election_timeout, core.config.heartbeat_interval)

    def on_membership_changed(self) -> None:
        """Track the current members. New ones are probed at the end of the log, and reply with where to continue."""
        core = self._core
        previous = self._progress
        self._admissions += 1  # on the first call, all members get admission number 0
        self._progress = {
            member: previous.get(member)
            or Progress(core.config, LogIndex(core.log.last + 1), core.now, self._times, admission=self._admissions)
            for member in core.other_members(core.membership.all)
        }
        self.get = self._progress.get

    @property
    def members(self) -> Iterable[ReplicaId]:
        return self._progress

    def items(self) -> Iterator[tuple[ReplicaId, Progress]]:
        return iter(self._progress.items())

    # -- appends: ordered here, filled and sent by the host ------------------------------------------------------

    def targets(self) -> list[ReplicaId]:
        core = self._core
        targets = []
        for member, progress in self._progress.items():
            if progress.may_send(core.log.last, core.commit_index, core.now):
                targets.append(member)
        return targets

    def next_append(self, member: ReplicaId, bare: bool) -> AppendOrder | None:
        """Return which log entries to send to `member` next, or None. If the log no longer has the entries that it
        needs, send it an InstallSnapshot instead.

        With `bare`, act as if there were no further entries to send.
        """
        core = self._core
        progress = self._progress.get(member)
        if progress is None:
            return None
        first = progress.next_index
        prev = LogIndex(first - 1)
        end = prev if bare else core.log.last
        if not progress.may_send(end, core.commit_index, core.now):
            return None
        prev_term = core.log.term_at(prev)
        if prev_term is None or first < core.appendable_from:
            self._order_snapshot(member, progress)
            return None
        last = min(end, LogIndex(prev + core.config.max_inflight_entries)) if progress.wants_entries else prev
        return AppendOrder(
            member, core.term, prev, prev_term, first, last, core.config.max_append_bytes, core.commit_index
        )

    def common_append(self) -> AppendOrder | None:
        """Return the range of entries to send next if all followers are pipelining from the same entry, or else
        None.
        """
        core = self._core
        first = None
        for progress in self._progress.values():
            if first not in (None, progress.next_index) or not progress.is_pipelining:
                return None
            first = progress.next_index
        log = core.log
        if first is None or first > log.last:
            return None
        prev = LogIndex(first - 1)
        if (prev_term := log.term_at(prev)) is None:
            return None
        return AppendOrder(
            core.me, core.term, prev, prev_term, first, log.last, core.config.max_append_bytes, core.commit_index
        )

    def build_appends_for_all(self, order: AppendOrder, entries: tuple[Entry, ...], size: int) -> list[AppendEntries]:
        """Build an AppendEntries message with the same `entries` for every follower, and record the messages as
        sent."""
        core = self._core
        last = order.last
        commit = order.commit_index
        assert (entries[0].index, entries[-1].index, entries[-1].term) == (order.first, last, core.log.last_term)
        messages = []
        for member, progress in self._progress.items():
            progress.note_sent(last, size, commit, core.now)
            messages.append(
                AppendEntries(
                    core.me, member, core.term, order.prev_index, order.prev_term, entries, commit, progress.admission
                )
            )
        return messages

    def on_commit_advanced(self) -> bool:
        """Record that the commit index has advanced, and return whether a member must be notified now."""
        now = self._core.now
        is_due = False
        for progress in self._progress.values():
            is_due |= progress.schedule_commit_notice(now)
        return is_due

    def build_append(self, order: AppendOrder, entries: tuple[Entry, ...]) -> AppendEntries:
        """Build the AppendEntries message that ``next_append`` described in `order`, and record it as sent. `entries`
        are the requested log entries, or a prefix of them.
        """
        core = self._core
        progress = self._progress[order.target]
        assert (order.term, order.first) == (core.term, progress.next_index), "the order is out of date"
        assert entries or order.first > order.last, "an order is filled with one entry at least"
        last = order.prev_index
        size = 0
        for entry in entries:
            assert entry.index == last + 1, f"expected entry {last + 1}, got {entry.index}"
            assert core.log.term_at(entry.index) == entry.term, f"entry {entry.index} is of another log"
            last = entry.index
            size = size + entry.size
        assert last <= order.last, "more entries than were ordered"
        progress.note_sent(last, size, order.commit_index, core.now)
        return AppendEntries(
            core.me,
            order.target,
            core.term,
            order.prev_index,
            order.prev_term,
            entries,
            order.commit_index,
            progress.admission,
        )

    # -- snapshots -----------------------------------------------------------------------------------------------

    def _order_snapshot(self, member: ReplicaId, progress: Progress) -> None:
        """Tell a member to fetch a snapshot at this replica's applied index. It may fetch the data from any replica."""
        core = self._core
        index = core.applied_index
        term = core.log.term_at(index)
        membership = core.memberships.at(index)
        if term is None or membership is None:
            return  # just after a restart, the applied index is below the known log; it will catch up
        progress.snapshot_ordered(index, core.now)
        meta = SnapshotMeta(index, term, membership)
        core.send_now(InstallSnapshot(core.me, member, core.term, meta, progress.admission))

    # -- time ----------------------------------------------------------------------------------------------------

    def delay_commit_notices(self, ticks: int) -> None:
        self._times.commit_delay_min = ticks

    def _adapt_times(self) -> None:
        core = self._core
        times = self._times
        timeout = core.scale_to_election_timeout(core.config.election_timeout)
        if timeout != times.election_timeout:
            times.election_timeout, times.heartbeat_interval = (
                timeout,
                core.scale_to_election_timeout(core.config.heartbeat_interval),
            )

    def retry_at(self) -> Tick | None:
        self._adapt_times()
        commit = self._core.commit_index
        earliest = None
        for progress in self._progress.values():
            at = progress.retry_at(commit)
            if at is not None and (earliest is None or at < earliest):
                earliest = at
        return earliest

    @property
    def snapshot_due(self) -> bool:
        """Whether the next ``retry`` must resend an InstallSnapshot to some member."""
        return any(progress.snapshot_due and progress.held_until is None for progress in self._progress.values())

    def retry(self) -> bool:
        """Stop waiting for overdue replies from followers, and return whether there may be an AppendEntries to send."""
        self._adapt_times()
        core = self._core
        has_retried = False
        for member, progress in self.items():
            if self._should_delay_resend(member, progress):
                continue
            has_retried |= progress.retry(core.commit_index, core.now)
            if progress.snapshot_due:
                self._order_snapshot(member, progress)
        return has_retried

    def _should_delay_resend(self, member: ReplicaId, progress: Progress) -> bool:
        """Decide whether retransmissions to `member` must wait, and until when."""
        core = self._core
        progress.held_until = None
        if core.is_dead(member):
            progress.held_until = UNTIL_RESTART
        elif (since := core.unread_since(member)) is not None and since <= progress.last_sent_at:
            due = progress.retry_at(core.commit_index)
            if due is not None and due <= core.now:
                progress.held_until = Tick(core.now + self._times.election_timeout // 2)
        return progress.held_until is not None

    def heartbeat(self, round_number: int, unanswered_only: bool = False) -> None:
        """Send a heartbeat to every member.

        The commit index is capped at what the member acknowledged, since its later entries may differ from the
        leader's.
        """
        core = self._core
        for member, progress in self.items():
            if unanswered_only and progress.round_acked >= round_number:
                continue
            commit = LogIndex(min(core.commit_index, progress.match_index))
            core.send_now(Heartbeat(core.me, member, core.term, commit, round_number))
