"""One replica: it connects a Raft group's consensus core to its log, its state machine and its waiting producers.

The replica's processing loop, called the *pump*, is fully synchronous. Inputs (messages, proposals, ticks, completed
syncs and reads) change its state, and ``advance`` then turns the core's output into writes, messages and reads. The
simulator runs exactly this code.

    step / propose / tick / persisted / read_done  ──>  advance(outbox)  ──>  Round (disk), frames (peers), reads

A leader's commit needs no write and no message, so it is applied at once (``apply_committed``). A follower that has
entries to write applies its commits in the same way, once the write is durable and the leader has its response. If
nobody reads its state, it first lets a few entries gather (``apply_batch``).

A failure that the replica cannot work around (a poison entry, a broken hash chain, an unreadable entry that it has to
apply) *halts* it: it reports the reason, and neither sends nor votes again. The node and its other replicas keep
running. Other damage only delays what needs the damaged entries (``repair``). A failed write is not handled here,
because it stops the whole node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Protocol

from raftmq.common.ids import CONTROLLER_GROUP, Generation, GroupId, LogIndex, NodeId, Offset, ReplicaId, Term, Tick
from raftmq.core.raft.errors import HistoryConflict
from raftmq.core.raft.messages import Message, Ready
from raftmq.core.raft.node import RaftNode
from raftmq.core.raft.types import EntryKind, Role, earlier_deadline
from raftmq.core.records.compacted_segment import ROW, SegmentSummary
from raftmq.core.records.log_entry import CorruptEntry, LogEntry
from raftmq.core.records.manifest import Manifest
from raftmq.core.records.state_machine import PoisonEntry, StateMachine, TopicKind
from raftmq.errors import LeadershipLost, RaftmqError
from raftmq.node.io_interfaces import (
    GroupMessage,
    PutCompacted,
    PutEntries,
    PutReplica,
    ReplicaRow,
    SegmentDamaged,
    StorageError,
    Store,
    TruncateFrom,
    WriteOp,
)
from raftmq.node.replica.apply_batch import ApplyBatch
from raftmq.node.replica.interfaces import RoundScheduler
from raftmq.node.replica.io_rounds import APPLY_PER_REPLICA, PersistMark, ReadOrder, RoundOutput
from raftmq.node.replica.leadership import Leadership
from raftmq.node.replica.log import EntryCache, LogEnd, Proposal, Stamp
from raftmq.node.replica.log_summary import LogSummary, put_summary
from raftmq.node.replica.replication import ReadBackBuffers, Replication
from raftmq.node.replica.snapshots.install import IncomingSnapshot
from raftmq.node.replica.status import ReplicaEvent, ReplicaStatus
from raftmq.node.replica.stored_metadata import (
    abandoned_install_row,
    drop_damaged_data_ops,
    installed_row,
    installing_row,
    row_after_ready,
    trimmed_row,
)
from raftmq.node.replica.stored_state import QueuedState, StateRow, take_state_ops
from raftmq.node.replica.tiers.compaction_state import CompactionSlice, CompactionState

ROWS_EVERY_MS, ROWS_EVERY_ENTRIES = 50, 64
"""The minimum time and number of entries between writes of derived state along with entries. The state can be replayed
from the entries, and most of its rows would be rewritten with each: those of producers, and those of messages that are
leased and acknowledged a moment later. In a quiet group, the periodic flush writes the state."""
FLUSH_BYTES = 1024 * 1024
"""A flush is due once the size of the applied log has changed by this much. A trim can hide growth, but it writes the
state itself."""


class ReplicaOwner(RoundScheduler, Protocol):
    """What a replica needs of its manager."""

    summary_every: int
    restored_ms: int
    cluster_id: str

    def touch_at(self, group_id: GroupId, due: Tick) -> None: ...
    def wall_ms(self, now: Tick) -> int: ...
    def unshifted_contact_time(self, contact: Tick) -> Tick: ...
    def has_space_for_records(self, node: NodeId) -> bool: ...
    def is_dead_or_silent(self, member: ReplicaId, now: Tick, for_ms: int) -> bool: ...
    def on_leadership_changed(self, replica: Replica) -> None: ...
    def on_damage_found(self, replica: Replica, damage: StorageError | str) -> None: ...
    def on_history_conflict(self, replica: Replica, conflict: str) -> None: ...
    def on_log_compacted(self, replica: Replica) -> None: ...
    def on_snapshot_needed(self, replica: Replica) -> None: ...
    def on_read_index(self, replica: Replica, number: int, index: LogIndex | None) -> None: ...


class ReplicaHost(RoundScheduler, Protocol):
    """What the manager's other parts need of it."""

    group: Callable[[GroupId], Replica | None]
    create_machine: Callable[[GroupId, TopicKind], StateMachine]


class Replica:
    """One replica of a Raft group on this node. It connects the Raft core to the log and the state machine.

    The state machine is a parameter, and the replica calls only what ``StateMachine`` declares. While it leads, it also
    drives a ``Leadership``.
    """

    def __init__(
        self,
        row: ReplicaRow,
        node: RaftNode,
        machine: StateMachine,
        store: Store,
        log: LogSummary,
        segment: SegmentSummary | None,
        owner: ReplicaOwner,
    ) -> None:
        self.id: GroupId = row.group
        self.generation = row.generation
        self.me = owner.me
        self.node = node
        self.machine = machine
        self.row = row
        self.leadership: Leadership | None = None
        """The leader state while this replica leads its group, and otherwise None."""
        self.on_appended: Callable[[], None] | None = None
        """Called when a leader has sealed new records. What it proposes is written and replicated with them."""
        self._reported_end_offset = Offset(0)
        is_summarized = machine.applied_index - max(log.stored_index, row.raft_start) < owner.summary_every
        self.flushed = machine.applied_index if is_summarized else log.stored_index
        """The applied index at the last periodic flush. If it is behind, the replica gets another one."""
        self._log_size_at_last_flush = log.extents.size
        self.status = ReplicaStatus.RUNNING
        self.halt_reason = ""
        self.has_stand_ins = False
        """Whether it was opened without the headers of some lost entries, so that it has only guessed their terms."""
        self._failed_read_index = self._failed_trim = LogIndex(0)
        self.extents = log.extents
        self.extents.restored_ms = owner.restored_ms
        self._last_summarized_index = log.stored_index
        """The last entry that the log's stored summary covers."""
        self.tail = EntryCache(LogIndex(node.last_index + 1))
        self._store = store
        self._owner = owner
        self._log_end = LogEnd(row.anchor, log.last)
        self._read_back = ReadBackBuffers(row.group, row.generation)
        self._replication = Replication(node, self.tail, self._read_back, owner.has_space_for_records)
        self._last_leadership = (node.role, node.term, node.leader)
        self._commit_seen = node.commit_index
        self.commands: dict[LogIndex, tuple[Term, Callable[[object | RaftmqError], None]]] = {}
        self._pending_proposal_records = 0
        self.compaction_state = CompactionState(segment)
        self._incoming_snapshot: IncomingSnapshot[StateMachine] | None = None
        self._is_apply_deferred = False
        """Whether this follower has put off applying entries until its last write is durable."""
        self._apply_batch = ApplyBatch()
        self._now = self._rows_due = Tick(0)
        self._state_write_due_index = 0
        self._add_offloaded_extents()

    # -- inputs ----------------------------------------------------------------------------------------------------

    def step(self, message: Message, now: Tick) -> None:
        """Process a message from another replica of this Raft group."""
        if not self.status.is_running:
            return
        try:
            self.node.step(message, now)
        except HistoryConflict as conflict:
            self._owner.on_history_conflict(self, str(conflict))
            self.halt(f"the log has diverged from the other replicas: {conflict}", is_damaged=True)

    def tick(self, now: Tick) -> bool:
        """Run the replica's timers, and return whether they produced work, which is rare. All other work follows from
        an input, which schedules the replica itself."""
        if self.status.is_running:
            self.node.tick(now)
        leadership = self.leadership
        if leadership is not None:
            leadership.tick(now)
        is_settled = leadership is None or (leadership.is_settled() and not self.node.append_targets())
        return self.node.has_ready() or not is_settled

    def propose(self, kind: EntryKind, draft: Proposal) -> LogIndex:
        """Append an entry as the leader. Raises the core's NotLeader or TooMuchUncommitted without changing
        anything."""
        index = self.node.propose(kind, draft, draft.size)
        self._pending_proposal_records += draft.count
        return index

    def stamp(self, now: Tick, wall_ms: int) -> Stamp:
        """Return the monotonic and wall-clock timestamps for a proposal made now. See ``LogEnd.stamp``."""
        return self._log_end.stamp(now, wall_ms)

    def propose_command(self, draft: Proposal, done: Callable[[object | RaftmqError], None]) -> LogIndex:
        """Append a command. ``done`` receives the state machine's result, or LeadershipLost."""
        index = self.propose(EntryKind.COMMAND, draft)
        self.commands[index] = (self.node.term, done)
        return index

    def on_persisted(self, term: Term, index: LogIndex) -> None:
        """Report that a batch of this replica's writes is durable."""
        if not self.status.is_halted:
            self.node.on_persisted(term, index)

    def read_done(self, order: ReadOrder, entries: tuple[LogEntry, ...]) -> None:
        """Accept entries that were read from disk."""
        self._read_back.on_read_done(order, entries)

    def read_failed(self, order: ReadOrder, error: StorageError) -> bool:
        """Handle a failed read of log entries, and return whether it shows damage. The read then waits for
        ``retry_reads``. It is ignored if the entries have been removed from the log meanwhile.

        A read of the database is first retried once. If it fails again, the replica halts unless it has applied the
        entries: it could neither apply them nor, as a leader, commit them.
        """
        if not self._read_back.on_read_failed(order) or order.first < self.row.raft_start:
            return False
        is_located = isinstance(error, SegmentDamaged)
        if not is_located and order.first != self._failed_read_index:
            self._failed_read_index = order.first
            return False
        self._read_back.park(order)
        self._owner.on_damage_found(self, error)
        is_unapplied = order.reader is None or order.first > self.machine.applied_index
        if is_unapplied and not is_located and not self.status.is_halted:
            self.halt(str(error), is_damaged=True)
        return True

    def retry_reads(self) -> None:
        """Let the work that met damage try again."""
        self._failed_trim = LogIndex(0)
        self._read_back.unpark_reads()
        self.compaction_state.resume()

    # -- status ----------------------------------------------------------------------------------------------------

    @property
    def generations(self) -> list[Generation]:
        """The ids of all copies of this replica's data on this disk. A snapshot install or a rebuild adds a copy."""
        candidates = {self.generation, self.row.generation, self.row.installing, self.row.damaged}
        return sorted(generation for generation in candidates if generation is not None)

    @property
    def is_internal(self) -> bool:
        """Whether the group holds the cluster's own state: its metadata, consumer groups or transactions."""
        return self.id == CONTROLLER_GROUP or self.row.kind is not TopicKind.RECORDS

    @property
    def is_compacted(self) -> bool:
        """Whether records have moved into a compacted segment, or may do so at any moment."""
        return self.machine.compaction_target is not None or self.compaction_state.segment is not None

    @property
    def stored_bytes(self) -> int:
        """The size of the log and the compacted segment on this disk."""
        if self.manifest is not None:
            return self.extents.size_from(self.row.raft_start)
        return self.extents.size + (0 if self.compaction_state.segment is None else self.compaction_state.segment.size)

    @property
    def newest_term(self) -> Term:
        """The replica's term. That of a halted replica may have been raised in its row alone."""
        return max(self.node.term, self.row.hard_state.term)

    @property
    def is_leader(self) -> bool:
        return not self.status.is_halted and self.node.role is Role.LEADER

    def can_serve(self) -> bool:
        """Return whether this replica leads and has applied its term's first entry, so that it may serve reads and
        appends."""
        return not self.status.is_halted and self.node.can_serve()

    @property
    def end_offset(self) -> Offset:
        """The offset that the next proposed record will get, after all records in the log, committed or not."""
        return Offset(self._log_end.offset + self._pending_proposal_records)

    @property
    def end_chain_hash(self) -> bytes:
        """The running checksum of the whole log, up to its last entry."""
        return self._log_end.chain

    @property
    def clock_jumps(self) -> int:
        """How often the wall clock was too far off to be trusted while this replica led."""
        return self._log_end.clock_jumps

    @property
    def tick_checkpoints_from(self) -> int | None:
        """The monotonic log timestamp at which this leader's term began, if the log's timestamps may be missing time
        that passed before then, as after a restart. Otherwise it is None. It decides when an idle log gets a timestamp
        entry.
        """
        return self._log_end.checkpoints_from

    def voters(self) -> tuple[ReplicaId, ...]:
        return self.node.membership.voters_in_order

    def first_needed_index(self, now: Tick, silence_max_ms: int) -> LogIndex:
        """As the leader, return the first entry that is missing on a replica that may need it soon.

        A replica that has not responded in this term counts as having no entries. One that is down or has been silent
        for `silence_max_ms` is ignored, and will need a snapshot.
        """
        others = sorted(self.node.membership.all - {self.me})
        present = [member for member in others if not self._owner.is_dead_or_silent(member, now, silence_max_ms)]
        return LogIndex(min(map(self.node.match_index, present), default=self.node.applied_index) + 1)

    def deadline(self) -> Tick | None:
        """Return when the next timer expires, in the Raft core or for a waiting producer."""
        node_deadline = self.node.deadline() if self.status.is_running else None
        return node_deadline if self.leadership is None else earlier_deadline(node_deadline, self.leadership.deadline())

    def idle_while_alive(self, since: Tick) -> list[ReplicaId]:
        """Return the peer replicas on which this replica's timers depend: it needs no timer as long as they stay alive
        (``RaftNode.idle_while_alive``). Return [] if this replica is out of service or a producer is waiting with a
        deadline."""
        waits = not self.status.is_running or (self.leadership is not None and self.leadership.deadline() is not None)
        return [] if waits else self.node.idle_while_alive(since)

    @property
    def needs_round(self) -> bool:
        """Whether the replica has pending work: output of the Raft core, an unapplied commit, an append, damage to
        handle, or a removal of old entries or a compaction step that waited for the disk.

        If not, an input has affected only the waiting producers and the in-sync set of a leader: its possible effects
        in the core are a commit, a message or a read. Without a commit, the deadlines have only moved later.
        """
        return (
            self.status.is_halted
            or self.node.has_work(self._commit_seen)
            or self.machine.raft_start > self.row.raft_start
            or (self.machine.compaction_target is not None and self.compaction_state.is_due(self))
        )

    def entry(self, index: LogIndex) -> LogEntry | None:
        """Return the entry at `index` if it is in memory."""
        return self.tail.get(index)

    def reset_member_progress(self, member: ReplicaId, is_new_process: bool) -> None:
        """Reset the replication state for a member that has restarted or may have lost frames."""
        self._read_back.forget(member)
        self._replication.forget(member)
        self.node.on_member_restarted(member, is_new_process)

    # -- the pump --------------------------------------------------------------------------------------------------

    def advance(self, now: Tick, outbox: RoundOutput) -> bool:
        """Process the replica's pending work: apply committed entries, and add its disk writes, Raft messages and disk
        reads to `outbox`.

        Return whether those who wait for the state machine must be notified. They need not be if the replica has only
        extended its log, or if it does nothing because it is switching to a snapshot.
        """
        if self.leadership is not None and self.leadership.has_accumulated_requests():
            self.leadership.propose_due_requests(now, self._owner.wall_ms(now))
        if not self.status.is_running and self._is_switching_to_snapshot:
            return False
        self._now = now
        self.node.set_clock(now)
        self._log_end.set_clock(now)
        chain = self._log_end.chain
        try:
            self._process_all_ready(outbox)
            if self._incoming_snapshot is not None:
                self._switch_to_snapshot(outbox)
            if not self.status.is_running:
                return True
            has_only_appended = self._log_end.chain is not chain and self.id != CONTROLLER_GROUP
            is_follower = self.leadership is None
            if is_follower and self._waits_for_batch():
                pass  # a later round applies the batch
            elif is_follower and has_only_appended and self._may_defer_apply():
                self._is_apply_deferred = True
            else:
                while self._apply(outbox):
                    has_only_appended = False
                    if not self._process_all_ready(outbox):  # what is applied may let the core send or commit more
                        break
            if (made := self.compaction_state.take()) is not None:
                self._write_compaction_result(made, outbox)
            if self.machine.raft_start > self.row.raft_start:
                self._trim_log(outbox)
            if self.leadership is not None:
                if self.on_appended is not None and self._log_end.offset != self._reported_end_offset:
                    self._reported_end_offset = self._log_end.offset
                    self.on_appended()
                    self._process_all_ready(outbox)
                self._replication.fill(self.id, outbox)
                self._process_all_ready(outbox)  # a follower may have to be told to fetch a snapshot
        except (PoisonEntry, CorruptEntry, StorageError) as error:
            self.halt(str(error), is_damaged=isinstance(error, StorageError))
            return True
        return not has_only_appended

    def _waits_for_batch(self) -> bool:
        """Return whether a follower leaves its new commits for later, and arrange that if so."""
        machine = self.machine
        if not machine.is_needed_only_on_leader or machine.is_busy:
            return False
        node, batch = self.node, self._apply_batch
        is_steady = node.leader not in (None, self.me) and len(self.row.memberships) == 1
        if not is_steady or machine.applied_index + 1 < self.tail.first_index:
            return False
        is_new = batch.due is None
        if not batch.may_wait(node.commit_index - machine.applied_index, self._now):
            return False
        if is_new and batch.due is not None:
            self._owner.touch_at(self.id, batch.due)
        self._commit_seen = node.commit_index
        return True

    def note_read(self, now: Tick) -> bool:
        """Stop applying entries in batches for a while, and return whether any are waiting."""
        self._apply_batch.note_read(now)
        if self._apply_batch.due is None:
            return False
        self._commit_seen = self.machine.applied_index
        return True

    def _may_defer_apply(self) -> bool:
        """Return whether a follower may apply its new commits after its write instead of before. The leader is waiting
        for the write, but not for the state machine. A follower that lags behind the commit index gains nothing by it.

        The commit then stays unseen, so the completed write leads to ``apply_committed`` or to another round. It is not
        deferred twice, so that a slow disk delays the state machine by one round at most.
        """
        return self._commit_seen < self.node.commit_index <= self.node.persisted_index and not self._is_apply_deferred

    def apply_committed(self, outbox: RoundOutput) -> bool:
        """Apply newly committed entries at once, without waiting for the replica manager's next pass, and return
        whether there were any.

        This is safe if the Raft core has no pending output: the entry cache then holds exactly the core's log. With
        pending output, a truncation may still have to be made, so the entries are left to ``advance``. So are entries
        that must first be read from disk. Derived state is written in a later round.
        """
        node = self.node
        if node.commit_index == self._commit_seen or node.has_ready() or not self.status.is_running:
            return False
        if self.machine.applied_index + 1 < self.tail.first_index:
            return False
        if self._apply_batch.due is not None and self._waits_for_batch():
            return False
        try:
            self._apply(outbox)
        except (PoisonEntry, CorruptEntry) as error:
            self.halt(str(error))
        return True

    def halt(self, reason: str, is_damaged: bool = False) -> None:
        """Stop taking part in the Raft group. `is_damaged` means that its stored data needs a repair or a rebuild."""
        self.status = self.status.after_event(ReplicaEvent.FIND_DAMAGE if is_damaged else ReplicaEvent.HALT)
        self.halt_reason = reason
        self._fail_commands(f"partition halted: {reason}")
        self._owner.on_leadership_changed(self)
        if is_damaged:
            self._owner.on_damage_found(self, reason)

    def _process_all_ready(self, outbox: RoundOutput) -> bool:
        """Process all pending output (``Ready``) of the Raft core, and return whether there was any."""
        was_ready = False
        while self.node.has_ready() and not self.status.is_halted:
            self._process_ready(self.node.ready(), outbox)
            was_ready = True
        return was_ready

    def _process_ready(self, ready: Ready, outbox: RoundOutput) -> None:
        if (ready.role, ready.term, ready.leader) != self._last_leadership:
            self._handle_leadership_change(ready)
        made = outbox.round
        cut = None if ready.truncate_from is None else self._truncate(ready.truncate_from)
        sealed = tuple(map(self._log_end.seal, ready.entries))
        # Truncate only now that nothing in this Ready can be rejected: entries are never removed without their
        # replacements.
        if cut is not None:
            made.ops.append(cut)
        self._pending_proposal_records = (
            0  # every proposal has come out in this Ready, or was overtaken by another leader's entries
        )
        if _may_change_metadata(self.row, ready):
            self._update_stored_metadata(ready, outbox)
        if sealed:
            size = self.tail.append(sealed)
            made.entry_bytes += size
            self._apply_batch.note_append(size)
            made.ops.append(PutEntries(self.generation, sealed))
            if self._now >= self._rows_due and ready.persist_mark >= self._state_write_due_index:
                self._rows_due = Tick(self._now + ROWS_EVERY_MS)
                self._state_write_due_index = ready.persist_mark + ROWS_EVERY_ENTRIES
                self._queue_state_writes(outbox)
        for message in ready.send_now:
            outbox.send(message.target.node, GroupMessage(self.id, message))
        wrote = sealed or ready.hard_state is not None or cut is not None
        if wrote:
            made.must_sync = True
        if wrote or ready.send_after_persist:
            made.marks.append(PersistMark(self.id, self.generation, ready.term, ready.persist_mark))
            for message in ready.send_after_persist:
                made.after.append((message.target.node, GroupMessage(self.id, message)))
        else:
            self.node.nothing_to_persist()
        if ready.snapshot is not None:
            self._owner.on_snapshot_needed(self)
        for grant in ready.reads:
            self._owner.on_read_index(self, grant.request_id, grant.index)
        for request_id in ready.reads_failed:
            self._owner.on_read_index(self, request_id, None)

    def _handle_leadership_change(self, ready: Ready) -> None:
        old_role, old_term, _ = self._last_leadership
        self._last_leadership = (ready.role, ready.term, ready.leader)
        self._fail_commands("leadership was lost", but_of=ready.term if ready.role is Role.LEADER else None)
        if ready.role is Role.LEADER and (ready.term != old_term or old_role is not Role.LEADER):
            led_until = self._owner.unshifted_contact_time(self.node.previous_leader_seen_at)
            self._log_end.start_term(self._now, self._owner.wall_ms(self._now), led_until)
            self._replication.start_term()
        elif ready.role is not Role.LEADER:
            self._replication.end_term()
        self._owner.on_leadership_changed(self)

    def _fail_commands(self, why: str, but_of: Term | None = None) -> None:
        """Fail the uncommitted commands with LeadershipLost, except those proposed in the term `but_of`, which this
        replica has just begun to lead.
        """
        for index, (term, done) in list(self.commands.items()):
            if term != but_of:
                del self.commands[index]
                done(LeadershipLost(f"{why} before the command was committed"))

    # -- the log ---------------------------------------------------------------------------------------------------

    def _truncate(self, index: LogIndex) -> TruncateFrom:
        """Remove entries that another leader did not keep. This is rare, so one or two short disk reads are
        affordable."""
        first = self.header(index)
        self._log_end.truncate(self.header(LogIndex(index - 1)) if index > self.row.raft_start else None)
        assert first.base_offset == self._log_end.offset, "offsets must be contiguous"
        self.tail.truncate_from(index)
        self._read_back.on_log_truncated()
        return TruncateFrom(self.generation, index, first.base_offset)

    def _update_stored_metadata(self, ready: Ready, outbox: RoundOutput) -> None:
        """Update the replica's stored metadata if its Raft hard state, configurations or ``suspect`` flag (it may have
        lost data) have changed.
        """
        commit = self._commit_index_hint(ready.committed_to)
        before = self.row
        changed = row_after_ready(self.row, ready, commit)
        if changed is not before:
            self.row = replace(changed, commit_index=commit)
            outbox.round.ops.extend([PutReplica(self.row), *drop_damaged_data_ops(before, self.row)])
            outbox.round.must_sync = True

    def _commit_index_hint(self, committed: LogIndex) -> LogIndex:
        """Return the commit index to store on disk as a hint for the next start. It never exceeds the applied index, so
        replaying up to it needs only the local log."""
        return max(self.row.commit_index, min(committed, self.machine.applied_index))

    def _queue_state_writes(self, outbox: RoundOutput) -> None:
        outbox.round.ops += take_state_ops(self.machine, self.generation)

    def open_state_rows(self) -> Iterator[StateRow]:
        """Return the rows of the state machine as of now, to be read from disk later. Raises StorageError."""
        if ops := take_state_ops(self.machine, self.generation):
            self._owner.write(ops)
        return QueuedState(self._owner.queued_ops(), self.generation).open_rows(self._store)

    @property
    def needs_flush(self) -> bool:
        """Whether so many entries or bytes were applied since the last flush that a restart should not replay them."""
        entries = self.machine.applied_index - self.flushed
        return (
            entries >= self._owner.summary_every or abs(self.extents.size - self._log_size_at_last_flush) >= FLUSH_BYTES
        )

    def flush(self, outbox: RoundOutput) -> None:
        """Write the state machine's state, the log's summary and the commit index to disk even without new entries, so
        that a restart reads and replays less."""
        self.flushed, self._log_size_at_last_flush = self.machine.applied_index, self.extents.size
        if self._is_switching_to_snapshot:
            return  # the state machine belongs to a deleted generation
        self._queue_state_writes(outbox)
        self.drop_expired_extents()
        is_known = not self.status.is_halted and not self.has_stand_ins
        if is_known and self.extents and self.flushed - self._last_summarized_index >= self._owner.summary_every:
            self._last_summarized_index = self.flushed
            outbox.round.ops.append(put_summary(self.generation, self.node.term_runs, self.extents))
        commit = self._commit_index_hint(self.machine.applied_index)
        if commit != self.row.commit_index:
            self.row = replace(self.row, commit_index=commit)
            outbox.round.ops.append(PutReplica(self.row))

    def _trim_log(self, outbox: RoundOutput) -> None:
        """Delete old log entries from this disk, up to the new log start that an applied command has set."""
        start = LogIndex(min(self.machine.raft_start, self.node.persisted_index + 1))
        if start <= self.row.raft_start or start == self._failed_trim or not self.compaction_state.allows_trim:
            return
        if (manifest := self.manifest) is not None:
            if manifest.cluster_id != self._owner.cluster_id:
                return  # this log was restored, and a later entry resets the manifest
            if start < self.machine.raft_start:
                return  # remote segments are evicted whole
        try:
            last = self.header(LogIndex(start - 1))
            log_start = self.machine.log_start_offset
        except StorageError:
            self._failed_trim = start  # It follows the repair, unless a later trim removes the damage too.
            return
        if last.next_offset > log_start and (manifest is None or last.index >= manifest.next_index):
            if last.is_placeholder:  # The leader's placeholders may divide the lost offsets differently.
                self._failed_trim = start
                return
            raise CorruptEntry(
                f"removing old log entries would remove entry {last.index}, whose records must still be readable"
            )
        if self.compaction_state.segment is not None:
            segment = self.compaction_state.on_trimmed(last.next_offset, log_start)
            outbox.round.ops.append(PutCompacted(self.generation, ((ROW, segment.encode()),)))
        self._remove_oldest_entries(last, outbox)

    def _write_compaction_result(self, made: CompactionSlice, outbox: RoundOutput) -> None:
        """Write the result of a compaction step that the log cleaner has finished."""
        outbox.round.ops.append(PutCompacted(self.generation, made.rows))
        if made.last is not None:
            self._remove_oldest_entries(made.last, outbox)
        outbox.round.written += (partial(self._finish_compaction_step, self.compaction_state, self.row.anchor.offset),)

    def _finish_compaction_step(self, compaction_state: CompactionState, log_begins: Offset) -> None:
        """Finish a compaction step whose result is on disk, and tell the state machine where the log now begins. The
        state machine may drop its information about the removed entries only now that readers find their records in the
        compacted segment."""
        compaction_state.on_written()
        if compaction_state is self.compaction_state:
            self.machine.log_begins(log_begins)
            self._owner.on_log_compacted(self)

    def _remove_oldest_entries(self, last: LogEntry, outbox: RoundOutput) -> None:
        """Delete the oldest log entries, up to and including `last`.

        The derived state goes into the same batch: without those entries it could not be replayed.
        """
        self.compaction_state.discard_step()
        self.row, ops = trimmed_row(self.row, last, self.machine.log_start_offset)
        self._queue_state_writes(outbox)
        outbox.round.ops.extend(ops)
        self.node.compact(self.row.raft_start)
        self._log_end.note_trimmed(self.row.anchor)
        if self.manifest is None:
            self.extents.drop_below(self.row.raft_start)
        self.drop_expired_extents()

    @property
    def manifest(self) -> Manifest | None:
        """The segments in the object store, or None if none was ever uploaded."""
        return self.machine.offloaded_manifest

    @property
    def evicted_below(self) -> Offset:
        """The offset below which readable records are only in the object store."""
        return Offset(0) if self.manifest is None else self.row.anchor.offset

    @property
    def remote_bytes(self) -> int:
        """The size of the log's segments in the object store."""
        return 0 if self.manifest is None else self.manifest.object_bytes

    def _add_offloaded_extents(self) -> None:
        """Add the extents of the evicted records that the log's stored summary lacks. Usually there are none."""
        if (manifest := self.manifest) is not None:
            while self.extents.prepend_evicted_segments(manifest, self.row.raft_start, self.machine.log_start_offset):
                pass

    def drop_expired_extents(self) -> None:
        """Drop the extents of evicted entries that retention has removed since."""
        if self.manifest is not None:
            self.extents.drop_unreadable(self.row.raft_start, self.machine.log_start_offset)

    def header(self, index: LogIndex) -> LogEntry:
        """Return the entry at `index`, possibly without its payload. Unwritten entries are always in the cache.

        If the read fails twice, this reports the damage and raises StorageError.
        """
        if (entry := self.tail.get(index)) is not None:
            return entry
        with suppress(StorageError):
            return self._stored_header(index)
        try:
            return self._stored_header(index)
        except StorageError as error:
            if not self._is_switching_to_snapshot and index >= self.row.raft_start:
                self._owner.on_damage_found(self, error)
            raise

    def _stored_header(self, index: LogIndex) -> LogEntry:
        if (entry := next(self._store.scan_headers(self.generation, index), None)) is None:
            raise StorageError(f"the replica's stored log has no entry {index} (storage generation {self.generation})")
        return entry

    def trim_tail(self, budget: int) -> None:
        """Shrink the entry cache to `budget` bytes, evicting only entries that are persisted and applied."""
        if self.tail.bytes > budget:
            self.tail.evict(budget, min(self.node.persisted_index, self.machine.applied_index))

    # -- snapshots -------------------------------------------------------------------------------------------------

    @property
    def _is_switching_to_snapshot(self) -> bool:
        """Whether a switch to a snapshot has begun and not ended. The replica may have halted meanwhile."""
        return self.row.generation != self.generation

    def set_installing_generation(self, generation: Generation | None) -> list[WriteOp]:
        """Return the writes that start installing a snapshot as a new copy of the replica's data, with the id
        `generation`. If that is None, return the writes that abandon the installation."""
        row = self.row
        self.row, ops = abandoned_install_row(row) if generation is None else installing_row(row, generation)
        return ops

    def install(self, snapshot: IncomingSnapshot[StateMachine]) -> None:
        """Schedule the replacement of this replica's data with `snapshot`, if it is still needed. The snapshot's log
        and state must already be written.
        """
        self._incoming_snapshot = snapshot

    def _switch_to_snapshot(self, outbox: RoundOutput) -> None:
        """Queue the writes that replace the replica's data with the received snapshot. The Raft core must get no input
        until they are durable, because its writes would belong to neither the old nor the new copy of the data."""
        snapshot = self._incoming_snapshot
        if snapshot is None or self.status.is_halted:
            return
        is_wanted = self.node.begin_install(snapshot.meta)
        if not is_wanted:
            self._incoming_snapshot = None
            outbox.round.ops.extend(self.set_installing_generation(None))
            self.node.snapshot_installed(snapshot.meta)
        self._process_all_ready(outbox)
        if is_wanted and not self.status.is_halted:
            self.status = self.status.after_event(ReplicaEvent.BEGIN_SWITCH)
            self.row, ops = installed_row(self.row, snapshot)
            outbox.round.ops.extend(ops)
            outbox.round.must_sync = True
            outbox.round.installed += ((self.id, self.row.generation),)

    def on_snapshot_installed(self) -> None:
        """Resume from an installed snapshot, now that its data is durable and the replica's old data is gone."""
        snapshot = self._incoming_snapshot
        self._incoming_snapshot = None
        assert snapshot is not None
        assert self._is_switching_to_snapshot
        self.status = self.status.after_event(ReplicaEvent.END_SWITCH)
        self.generation = self.row.generation
        self.machine, self.extents, self.compaction_state = (
            snapshot.machine,
            snapshot.extents,
            CompactionState(snapshot.segment),
        )
        self.extents.restored_ms = self._owner.restored_ms
        self.drop_expired_extents()  # a resumed snapshot may have ended with a later log start
        self.flushed = self._last_summarized_index = LogIndex(0)
        self._log_end = LogEnd(self.row.anchor, snapshot.end)
        self.tail = EntryCache(LogIndex(snapshot.meta.index + 1))
        self._read_back = ReadBackBuffers(self.id, self.generation)
        self._replication = Replication(self.node, self.tail, self._read_back, self._owner.has_space_for_records)
        self.node.snapshot_installed(snapshot.meta, snapshot.log_terms())

    # -- applying --------------------------------------------------------------------------------------------------

    def _apply(self, outbox: RoundOutput) -> bool:
        """Apply committed entries that are in memory, and return whether there were any.

        A long backlog is applied over several rounds, because a node that blocks its event loop looks dead to its
        peers. The state machine then lags behind the commit index, as it does while entries are read from disk.
        """
        machine = self.machine
        commit = until = self._commit_seen = self.node.commit_index
        self._is_apply_deferred = False
        self._apply_batch.clear()
        if machine.is_busy:
            machine.run_deferred_work()
            self._owner.touch(self.id)
            return False
        if commit - machine.applied_index > APPLY_PER_REPLICA:
            until = LogIndex(machine.applied_index + outbox.reserve_applies(commit - machine.applied_index))
        while (applied := machine.applied_index) < until:
            index = LogIndex(applied + 1)
            entry = self.tail.get(index) or self._read_back.get(None, index)
            if entry is None:
                last = min(commit, LogIndex(self.tail.first_index - 1))
                self._read_back.request_read(None, index, last, outbox)
                break
            result = machine.apply(entry)
            self.extents.add(entry)
            if self.machine.is_busy:  # one such entry, with the rows that it changes, is enough for a round
                self._queue_state_writes(outbox)
                self._owner.touch(self.id)
                until = index
            if index in self.commands:
                term, done = self.commands.pop(index)
                done(
                    result
                    if term == entry.term
                    else LeadershipLost("the command was overwritten by another leader's entry")
                )
        if until < commit and applied == until:
            self._owner.touch(self.id)
        if self.node.applied_index >= applied:
            return False
        self.node.on_applied(applied)
        self._read_back.drop_if_consumed(None, applied)
        return True


_membership_of = attrgetter("membership")


def _may_change_metadata(row: ReplicaRow, ready: Ready) -> bool:
    """Return whether the Raft core's output `ready` may change the replica's metadata `row`. It cannot if it only
    appends to a healthy replica's log, in the same term and with a single configuration."""
    return (
        ready.hard_state is not None
        or ready.truncate_from is not None
        or ready.suspect
        or row.suspect
        or row.damaged is not None
        or len(row.memberships) > 1
        or any(map(_membership_of, ready.entries))
    )
