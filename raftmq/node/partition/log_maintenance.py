"""Periodic work for every partition that this node leads: removing old records, and starting log compaction.

The leader of a partition decides which records to remove, with a pure function of the log. The log is summarized as
*extents*, which are runs of applied entries. Retention drops whole extents, oldest first:

    extents     |  a  |  b  |     c     |  d  |  e  |  ...            newest
    by age      its newest record is at least retention_ms old
    by size     without it, retention_bytes are still there

The log has one start for readers and another for replication. Records below ``log_start_offset`` become unreadable at
once. Entries below ``raft_start`` are removed from disk, and that index advances only when lagging replicas no longer
need the entries::

    entries     1 ....... raft_start ....... log start ............ applied
                removed       | kept for a slow    |  kept for readers
                              | replica only       |

An entry and its payload are removed together. So at any time an entry can be sent whole, or not at all, and a
follower needs either appends or a snapshot, never something in between.

A leader checks a log for records to remove only after the log or its settings have changed, or when its oldest extent
reaches the age limit (``_next_work_in_ms``). So idle partitions cost nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from math import inf

from raftmq.common.aligned_timers import next_aligned_tick
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, LogIndex, Offset, QueueId, Tick
from raftmq.core.consumer_groups import commands as group_commands
from raftmq.core.consumer_groups.commands import TrimRaftLog
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.partition import commands
from raftmq.core.partition.commands import TrimCommand
from raftmq.core.partition.message_deduplication import Window
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.errors import RaftError
from raftmq.core.records.state_machine import StateMachine
from raftmq.core.transactions import commands as transaction_commands
from raftmq.core.transactions.state_machine import TransactionsMachine
from raftmq.errors import PreconditionFailed
from raftmq.node.partition.backup_holds import BackupHolds
from raftmq.node.partition.clock_checkpoints import clock_checkpoint_proposal, has_timers, is_checkpoint_due
from raftmq.node.partition.compaction.policy import CompactionSettings, Compactor
from raftmq.node.partition.leader.depth_limits import ConsumedPositions, Overflows
from raftmq.node.partition.leader.partition_leader import PartitionLeader
from raftmq.node.partition.maintenance_schedule import Deadlines
from raftmq.node.partition.member_holds import MemberHolds
from raftmq.node.replica.log import Extents, Proposal, Stamp
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.settings import ReplicaSettings

COPIED_BYTES_MAX = 256 * 1024
COPIED_SHARE = 4
"""More than this many bytes of messages in flight are copied only to remove this many times as many records."""

RECLAIM_BYTES = 1024 * 1024
"""Entries that were kept only for lagging replicas get a trim of their own once they reach this size."""


@frozen
class Retention:
    """A topic's retention limits: how much of its log it keeps at least. A value of 0 means no limit."""

    age_ms: int = 0
    size_bytes: int = 0
    done_below: Offset = Offset(0)
    """Records before this offset are no longer needed, regardless of age and size."""
    kept_from: Offset | None = None
    """Records from this offset on are kept, regardless of age and size."""
    keeps_unfinished: bool = False
    """Whether `age_ms` spares the messages that a queue has not finished."""
    ageless_from: Offset | None = None
    """Records from this offset on are not removed for their age."""

    def __bool__(self) -> bool:
        return bool(self.age_ms or self.size_bytes or self.done_below)


def plan_trim(
    extents: Extents,
    retention: Retention,
    *,
    log_start: Offset,
    raft_start: LogIndex,
    wall_ms: int,
    needed_from: LogIndex,
    held_bytes_max: int,
    reclaim_bytes: int = RECLAIM_BYTES,
) -> TrimCommand | None:
    """Return the command that removes the old records which are past retention, or None if it is not worthwhile yet.

    ``needed_from`` is the first entry that a lagging replica lacks. Up to ``held_bytes_max`` bytes of entries below the
    new log start are kept for it; beyond that it will need a snapshot.
    """
    gone = _count_expired_extents(extents, retention, log_start, wall_ms)
    if gone == 0:
        return None
    new_start = max(log_start, extents[gone - 1].next_offset)
    kept_from, reclaimed = _releasable_prefix(extents, gone, needed_from, held_bytes_max)
    if new_start == log_start and reclaimed < reclaim_bytes:
        return None
    return TrimCommand(new_start, max(raft_start, kept_from))


def _count_expired_extents(extents: Extents, retention: Retention, log_start: Offset, wall_ms: int) -> int:
    """Return how many of the oldest ranges of log entries are past retention, including those that are already below
    the log start offset.
    """
    left = extents.size
    kept_from = retention.kept_from
    ageless_from = retention.ageless_from
    for position in range(len(extents)):
        extent = extents[position]
        kept = kept_from is not None and extent.next_offset > kept_from
        ages = retention.age_ms > 0 and (ageless_from is None or extent.next_offset <= ageless_from)
        old = ages and extents.age_ms(extent, wall_ms) >= retention.age_ms
        spare = retention.size_bytes > 0 and left - extent.size >= retention.size_bytes
        if extent.next_offset > max(log_start, retention.done_below) and (kept or not (old or spare)):
            return position
        left -= extent.size
    return len(extents)


def _releasable_prefix(extents: Extents, gone: int, needed_from: LogIndex, held_bytes_max: int) -> tuple[LogIndex, int]:
    """Return the first log index that must stay on disk, and the bytes freed by removing the entries before it. Only
    the `gone` oldest ranges of entries may be removed, and some are kept for replicas that are behind.
    """
    position = extents.deletable_count(gone, needed_from, held_bytes_max)
    if position == 0:
        return LogIndex(0), 0
    return LogIndex(extents[position - 1].last_index + 1), sum(extents[at].size for at in range(position))


TRIM_INTERVAL = 5
"""How often a leader checks its partition for records to remove, in election timeouts."""
SMALL_TRIM_INTERVALS = 12
"""While a small queue is in use, its acknowledged messages are removed only after this many checks. A trim costs as
much as a message, and would otherwise follow every few messages of a quiet queue."""
WAITED_FOR = 10
"""No entries are kept for a replica whose node is down, or has been silent for this number of election timeouts."""


def _consumed_trim_offset(replica: Replica, done_below: Offset) -> Offset:
    """Return the offset below which to remove consumed records now.

    Messages in flight have to be copied out of the log first. That is not done if they are large and make up much of
    the range, as behind consumers without a prefetch limit: it would write the backlog again, and free little.
    """
    machine = replica.machine
    if not isinstance(machine, PartitionMachine):
        return done_below
    in_flight = max((group.leases.outstanding for group in machine.queues.retaining_groups().values()), default=0)
    size = in_flight * replica.extents.size // max(1, machine.next_offset - machine.log_start_offset)
    is_costly = size > COPIED_BYTES_MAX and COPIED_SHARE * in_flight > done_below - machine.log_start_offset
    return machine.queues.deletable_below(done_below) if is_costly else done_below


class LogMaintenance:
    """Applies retention and starts compaction for the logs of a node. ``hosted`` is a live mapping of all local
    replicas."""

    def __init__(self, hosted: Mapping[GroupId, Replica], now: Tick, settings: ReplicaSettings) -> None:
        self._retention: dict[GroupId, Retention] = {}
        self.changed_queues: set[GroupId] = set()
        """Partitions with queue groups that have made progress. ``QueueMaintenance`` empties this set."""
        self._save_needed_records: Callable[[GroupId, Offset], bool] = lambda group, below: True
        self._queue_ids_of: Callable[[GroupId], Iterable[QueueId]] = lambda group: ()
        self.is_dead_letter_topic: Callable[[GroupId], bool] = lambda group: False
        """Whether a partition's records are dead letters. Without a queue there, none of them counts as finished."""
        self.compactor = Compactor(lambda group, below: self._save_needed_records(group, below))
        self.backup_holds = BackupHolds()
        self.member_holds = MemberHolds(lambda group: self._unfinished_trims.add(group))
        self.overflows = Overflows()
        """Counts of the records that depth limits rejected or dropped."""
        self._groups_removing_acked: set[GroupId] = set()
        """Partitions whose topic is known not to be compacted. Only in these do queue groups remove the records that
        they have acknowledged: a trim removes a prefix, and would take the latest value of a key with it. A node that
        has just started can lead a partition before it knows the topic's settings, and removes nothing then."""
        self.consumed_positions = ConsumedPositions(hosted.get, self._groups_removing_acked.__contains__)
        self._local_replicas = hosted
        self._dedup_check_interval = settings.flush_interval
        self._trim_interval = TRIM_INTERVAL * settings.raft.election_timeout
        self._replica_silence_max = WAITED_FOR * settings.raft.election_timeout
        self.held_bytes_max = settings.held_bytes_max
        self._reclaim_bytes_min = RECLAIM_BYTES
        self._prepared_trims: dict[GroupId, TrimCommand] = {}
        """The pending trims for which queue groups were last asked to copy the records that they still need."""
        self._dedup_windows: dict[GroupId, Window] = {}
        self._dedup_windows_to_check: set[GroupId] = set()
        """Partitions whose deduplication window may differ from the configured one."""
        self._changed: set[GroupId] = set()
        """Groups whose log, settings or leader may have changed since the last check for records to remove."""
        self._deadlines = Deadlines()
        self._trims_in_flight: set[GroupId] = set()
        """Partitions with a trim that was proposed here, and is not decided yet."""
        self._unfinished_trims: set[GroupId] = set()
        """Partitions whose trim goes on at once, because it has had only a step, or has waited for `member_holds`."""
        self._next_trim = self._next_windows = now

    def apply_settings(
        self,
        retention: Mapping[GroupId, Retention],
        windows: Mapping[GroupId, Window],
        compaction: Mapping[GroupId, CompactionSettings] | None = None,
    ) -> None:
        """Replace the topic settings of all local partitions: retention, the deduplication window for message ids, and
        compaction. Partitions that are not listed keep all records and remember no ids."""
        self._retention, self._dedup_windows, self._dedup_windows_to_check = (
            dict(retention),
            dict(windows),
            set(windows),
        )
        self.compactor.settings = dict(compaction or {})
        self._changed.update(self._local_replicas)
        self._groups_removing_acked.update(retention)
        self._groups_removing_acked.difference_update(self.compactor.settings)

    def apply_to(
        self,
        group_id: GroupId,
        retention: Retention | None,
        window: Window | None,
        compaction: CompactionSettings | None,
    ) -> None:
        """Set the retention, deduplication window and compaction settings of one partition. None removes a setting."""
        self._changed.add(group_id)
        _set_or_remove(self._retention, group_id, retention)
        _set_or_remove(self._dedup_windows, group_id, window)
        _set_or_remove(self.compactor.settings, group_id, compaction)
        (self._dedup_windows_to_check.discard if window is None else self._dedup_windows_to_check.add)(group_id)
        (self._groups_removing_acked.add if compaction is None else self._groups_removing_acked.discard)(group_id)

    def clear_settings(self, group_id: GroupId) -> None:
        """Forget the settings of a partition that is not assigned to this node."""
        self.apply_to(group_id, None, None, None)
        self._groups_removing_acked.discard(group_id)

    def retention(self, group_id: GroupId) -> Retention | None:
        """Return the retention of a partition, or None if it keeps everything."""
        return self._retention.get(group_id)

    def on_progress(self, replica: Replica) -> None:
        """Schedule a check of a replica whose log or state has changed."""
        machine = replica.machine
        self._changed.add(replica.id)
        if replica.id in self._dedup_windows_to_check:  # a new leader sets the window as soon as it can serve
            self._next_windows = Tick(0)
        if isinstance(machine, PartitionMachine) and machine.queues.groups:
            self.changed_queues.add(replica.id)

    def set_pre_trim_callback(self, hold: Callable[[GroupId, Offset], bool]) -> None:
        """Set the callback that runs before a partition's records below an offset are removed. It saves a separate copy
        of the records that work queues (queue groups) may still need, and returns False if there is no capacity for
        them.
        """
        self._save_needed_records = hold

    def set_queue_group_lookup(self, queue_ids_of: Callable[[GroupId], Iterable[QueueId]]) -> None:
        """Set the callback that lists a partition's queue groups according to the metadata, even if it is outdated.

        Nothing is removed or compacted until the partition has registered them all, because only then does it know
        which records they need. ``QueueMaintenance`` registers them once this node's metadata is current.
        """
        self._queue_ids_of = queue_ids_of

    def _lacks_queue_group(self, replica: Replica) -> bool:
        machine = replica.machine
        registered = machine.queues.groups if isinstance(machine, PartitionMachine) else {}
        return any(queue not in registered for queue in self._queue_ids_of(replica.id))

    def on_leadership_began(self, group_id: GroupId) -> None:
        """Record that this node has begun to lead the Raft group."""
        self._changed.add(group_id)
        self.member_holds.forget(group_id)
        if group_id in self._dedup_windows:
            self._dedup_windows_to_check.add(group_id)

    def on_replica_dropped(self, group_id: GroupId) -> None:
        self._dedup_windows_to_check.discard(group_id)
        self.changed_queues.discard(group_id)
        self._prepared_trims.pop(group_id, None)
        self.backup_holds.release(group_id)
        self.member_holds.forget(group_id)

    def tune(
        self,
        *,
        trim_interval: int | None = None,
        waited_for: int | None = None,
        held_bytes_max: int | None = None,
        reclaim_bytes: int | None = None,
    ) -> None:
        """Override the intervals and size thresholds for removing old records, because the defaults take too long for
        tests and simulations. See ``plan_trim``."""
        self._changed.update(self._local_replicas)
        self._trim_interval = self._trim_interval if trim_interval is None else trim_interval
        self._replica_silence_max = self._replica_silence_max if waited_for is None else waited_for
        self.held_bytes_max = self.held_bytes_max if held_bytes_max is None else held_bytes_max
        self._reclaim_bytes_min = self._reclaim_bytes_min if reclaim_bytes is None else reclaim_bytes

    def deadline(self) -> Tick:
        """Return when the next periodic task is due."""
        return Tick(0) if self._unfinished_trims else min(self._next_trim, self._next_windows)

    # -- commands ----------------------------------------------------------------------------------------------------

    def propose(self, now: Tick, wall_ms: int) -> list[GroupId]:
        """Propose the deduplication window changes and the removals of old records that are due in the partitions that
        this node leads. Return the Raft groups with a proposal."""
        proposed: list[GroupId] = []
        if now >= self._next_windows:
            self._next_windows = next_aligned_tick(now, self._dedup_check_interval)
            proposed += [
                group_id
                for group_id in sorted(self._dedup_windows_to_check)
                if self._propose_dedup_window(group_id, now, wall_ms)
            ]
        if now >= self._next_trim:
            proposed += self._trim_due_partitions(now, wall_ms)
        while self._unfinished_trims:
            self._unfinished_trims.remove(group_id := min(self._unfinished_trims))
            replica = self._local_replicas.get(group_id)
            if replica is not None and self._propose_trim(replica, self._retention.get(group_id), now, wall_ms):
                proposed.append(group_id)
        return proposed

    def _propose_dedup_window(self, group_id: GroupId, now: Tick, wall_ms: int) -> bool:
        """Propose the partition's configured deduplication window if it uses another, and return whether it was
        proposed. Only the leader changes the window, so it needs no further check until the settings or the leader
        change.
        """
        group = self._local_replicas.get(group_id)
        window = self._dedup_windows[group_id]
        leadership = None if group is None else group.leadership
        if not isinstance(leadership, PartitionLeader) or leadership.is_dedup_window_current(window):
            self._dedup_windows_to_check.discard(group_id)
            return False
        return leadership.propose_dedup_window(window, now, wall_ms)

    def _trim_due_partitions(self, now: Tick, wall_ms: int) -> list[GroupId]:
        self._next_trim = next_aligned_tick(now, self._trim_interval)
        changed = self._changed
        self._changed = set()
        proposed: list[GroupId] = []
        for group_id in sorted(changed.union(self._deadlines.take_due(now, wall_ms))):
            group = self._local_replicas.get(group_id)
            if group is None or group.leadership is None:
                continue
            is_put_off = self._may_put_off_trim(group, now, wall_ms)
            has_proposed = not is_put_off and self._propose_removal(group, now, wall_ms)
            if has_proposed or self.checkpoint_clock(group, now, wall_ms):
                proposed.append(group_id)
            is_waiting = is_put_off or self._request_release(group, now)
            self._deadlines.set(group, 0 if is_waiting else self._next_work_in_ms(group, now, wall_ms), now, wall_ms)
        return proposed

    def _may_put_off_trim(self, replica: Replica, now: Tick, wall_ms: int) -> bool:
        """Return whether a partition is a small queue that is in use, and within its topic's retention."""
        extents = replica.extents
        queues = self.consumed_positions.queues(replica.id)
        if not (extents and queues and queues.deletes_on_ack() and replica.id in self._groups_removing_acked):
            return False
        retention = self._retention.get(replica.id) or Retention()
        wall_ms = replica.stamp(now, wall_ms).wall_ms
        delay_ms_max = min(SMALL_TRIM_INTERVALS * self._trim_interval, retention.age_ms or inf)
        return (
            extents.size < min(self._reclaim_bytes_min, retention.size_bytes or inf)
            and extents.age_ms(extents[len(extents) - 1], wall_ms) < self._trim_interval
            and wall_ms - extents[0].first_wall_ms < delay_ms_max
        )

    def _request_release(self, replica: Replica, now: Tick) -> bool:
        """Ask whether consumer groups need a queue's finished messages, and return whether any wait for the answer."""
        queues = self.consumed_positions.queues(replica.id)
        done_below = self.consumed_positions.acknowledged_below(replica.id, now)
        if queues is None or done_below is None or queues.retains_for_all_groups():
            return False
        released_below = self.member_holds.deletable_below(replica.id, queues, done_below, now)
        if done_below <= max(replica.machine.log_start_offset, released_below):
            return False
        self.member_holds.request_release(replica.id, done_below)
        return True

    def _propose_removal(self, replica: Replica, now: Tick, wall_ms: int) -> bool:
        if self._lacks_queue_group(replica):
            return False
        retention = self._retention.get(replica.id)
        if retention is not None and replica.id not in self._groups_removing_acked and replica.can_serve():
            self._announce_expired(replica, retention, now, wall_ms)
        return self._propose_trim(replica, retention, now, wall_ms) or self._compact(replica, now, wall_ms)

    def _announce_expired(self, replica: Replica, retention: Retention, now: Tick, wall_ms: int) -> None:
        """Have new consumer groups directed past the expired records that were retained for all groups."""
        positions = self.consumed_positions
        if (queues := positions.queues(replica.id)) is None or not queues.retains_for_all_groups():
            return
        retention = replace(retention, kept_from=positions.first_offset_to_keep(replica.id, now))
        wall_ms = replica.stamp(now, wall_ms).wall_ms
        if gone := _count_expired_extents(replica.extents, retention, replica.machine.log_start_offset, wall_ms):
            positions.expired_below[replica.id] = replica.extents[gone - 1].next_offset

    def _next_work_in_ms(self, replica: Replica, now: Tick, wall_ms: int) -> int | None:
        """Return the milliseconds until a partition's leader next has maintenance to propose, assuming that its log and
        settings do not change, or None if it never will. Return 0 if the time also depends on something else, such as
        followers or consumer groups."""
        machine = replica.machine
        extents = replica.extents
        group_id = replica.id
        queues = machine.queues if isinstance(machine, PartitionMachine) else None
        if not replica.can_serve() or group_id in self.compactor.settings or has_timers(machine):
            return 0
        if queues and queues.retains_for_all_groups():
            return 0
        retention = self._effective_retention(replica, self._retention.get(group_id), now)
        if retention is None:
            return None
        wall_ms = replica.stamp(now, wall_ms).wall_ms
        if gone := _count_expired_extents(extents, retention, machine.log_start_offset, wall_ms):
            has_records = extents[gone - 1].next_offset > machine.log_start_offset
            if has_records or sum(extents[at].size for at in range(gone)) >= self._reclaim_bytes_min:
                return 0
        if gone == len(extents) or not retention.age_ms:
            return None
        left_ms = retention.age_ms - extents.age_ms(extents[gone], wall_ms)
        return left_ms if left_ms > 0 else None  # otherwise a queue group keeps these records

    def checkpoint_clock(self, replica: Replica, now: Tick, wall_ms: int, *, hands_over: bool = False) -> bool:
        """If one is due, propose an entry that only records the current time in an idle log, so that timers keep their
        progress across restarts. Return whether it was proposed.

        Coordinators have no command for this, so they use a log truncation command that removes nothing. See
        ``clock_checkpoints``.
        """
        if not replica.can_serve():
            return False
        stamp = replica.stamp(now, wall_ms)
        if not is_checkpoint_due(replica, stamp.log_tick, hands_over=hands_over):
            return False
        if isinstance(replica.machine, PartitionMachine):
            draft = clock_checkpoint_proposal(stamp)
        else:
            draft = trim_proposal(replica.machine, TrimCommand(Offset(0)), stamp)
        try:
            replica.propose_command(draft, lambda _: None)
        except RaftError:
            return False
        return True

    def _compact(self, replica: Replica, now: Tick, wall_ms: int) -> bool:
        if replica.id not in self.compactor.settings or not replica.can_serve():
            return False
        stamp = replica.stamp(now, wall_ms)
        return self.compactor.propose(replica, stamp, self._first_needed_index(replica, now), self.held_bytes_max)

    def _effective_retention(self, replica: Replica, retention: Retention | None, now: Tick) -> Retention | None:
        """Return a partition's effective retention: the topic's limits, adjusted for the records that its work queues
        (queue groups) have finished or still need. Return None if nothing is to be removed.
        """
        queues = replica.machine.queues if isinstance(replica.machine, PartitionMachine) else None
        done_below = self.consumed_positions.acknowledged_below(replica.id, now)
        if queues and done_below is not None:
            kept_from: Offset | None
            if queues.retains_for_all_groups():
                agreed = self.consumed_positions.safe_deletion_offset(replica.id, replica.node.term, done_below)
                kept_from = agreed
            else:
                agreed = self.member_holds.deletable_below(replica.id, queues, done_below, now)
                kept_from = self.consumed_positions.first_offset_to_keep(replica.id, now)
            done_below = max(_consumed_trim_offset(replica, agreed), replica.machine.log_start_offset)
            retention = replace(retention or Retention(), done_below=done_below, kept_from=kept_from)
        elif retention is not None and queues:
            if (kept_from := self.consumed_positions.first_offset_to_keep(replica.id, now)) is not None:
                kept_from = self.consumed_positions.safe_deletion_offset(replica.id, replica.node.term, kept_from)
            retention = replace(retention, kept_from=kept_from)
        if retention is not None and retention.keeps_unfinished:
            if queues and queues.retaining_groups():
                retention = replace(retention, ageless_from=queues.finished_below_offset())
            elif self.is_dead_letter_topic(replica.id):
                retention = replace(retention, ageless_from=Offset(0))
        if retention is None and replica.machine.log_start_offset:
            return Retention()  # records were deleted, and their entries kept for a replica that was behind
        return retention

    def _propose_trim(self, replica: Replica, retention: Retention | None, now: Tick, wall_ms: int) -> bool:
        if replica.id in self._trims_in_flight or not replica.can_serve():
            return False
        retention = self._effective_retention(replica, retention, now)
        if retention is None:
            return False
        replica.drop_expired_extents()
        stamp = replica.stamp(now, wall_ms)
        command = plan_trim(
            replica.extents,
            retention,
            log_start=replica.machine.log_start_offset,
            raft_start=replica.machine.raft_start,
            wall_ms=stamp.wall_ms,
            needed_from=self._first_needed_index(replica, now),
            held_bytes_max=self.held_bytes_max,
            reclaim_bytes=self._reclaim_bytes_min,
        )
        if command is None:
            return False
        if isinstance(replica.machine, PartitionMachine) and replica.machine.queues:
            command = self._limit_to_removable(replica.id, replica.machine, command, retention)
            if command is None:
                return False
        step = _first_trim_step(replica, command)
        log_start = replica.machine.log_start_offset

        def on_done(_answer: object) -> None:
            self._trims_in_flight.discard(replica.id)
            if step != command and replica.machine.log_start_offset > log_start:
                self._unfinished_trims.add(replica.id)

        try:
            replica.propose_command(trim_proposal(replica.machine, step, stamp), on_done)
        except RaftError:
            return False  # leadership is being transferred, or the quorum is slow: retry at the next check
        self._trims_in_flight.add(replica.id)
        return True

    def next_deletion_command(self, group_id: GroupId, before: Offset, now: Tick) -> TrimCommand | None:
        """Return the next command for deleting all committed records before an offset of a partition that this node
        leads. It may take several. Return None while work queues (queue groups) are still saving copies of the records
        that they need; call again shortly. Raises PreconditionFailed if they retain some of the records.
        """
        replica = self._local_replicas[group_id]
        queues = replica.machine.queues if isinstance(replica.machine, PartitionMachine) else None
        if queues:
            needed = queues.first_needed_offset()
            if needed is not None and needed < before:
                raise PreconditionFailed(
                    f"work queues (queue groups) retain unacknowledged records from offset {needed} on: seek these "
                    "queues past the records first",
                    field="before_offset",
                    metadata={"needed_from": str(needed)},
                )
            if queues.deletable_below(min(before, queues.enqueued_below_offset())) < before:
                if not self._save_needed_records(group_id, before):
                    raise PreconditionFailed(
                        "the records cannot be deleted: work queues (queue groups) still need some as in-flight, "
                        "delayed or dead-lettered messages, and have no capacity to keep copies outside the log",
                        field="before_offset",
                    )
                return None
        gone = sum(extent.next_offset <= before for extent in replica.extents)
        kept_from, _ = _releasable_prefix(
            replica.extents, gone, self._first_needed_index(replica, now), self.held_bytes_max
        )
        return _first_trim_step(replica, TrimCommand(before, max(replica.machine.raft_start, kept_from)))

    def _limit_to_removable(
        self, group_id: GroupId, machine: PartitionMachine, command: TrimCommand, retention: Retention
    ) -> TrimCommand | None:
        """Limit `command`, which removes old records, to those that can be removed now, or return None if none can.
        Records that a work queue (queue group) still needs are first copied to separate storage, and then removed like
        the rest. If they cannot be copied, they stay, and so do all later records.
        """
        queues, log_start = machine.queues, machine.log_start_offset
        before = self._prepared_trims.pop(group_id, None)
        wanted = command.log_start_offset
        free = queues.deletable_below(min(wanted, queues.enqueued_below_offset()))
        if free == wanted:
            return command
        if not self._save_needed_records(group_id, wanted):
            return TrimCommand(free) if free > log_start else None
        self._prepared_trims[group_id] = command
        if before is None:
            return None
        # Trim no further than planned at the last check, because there are always new records to copy first.
        start = min(before.log_start_offset, wanted)
        index = min(before.raft_start, command.raft_start)
        if free < start <= (retention.ageless_from or 0):
            # A message in flight that has no copy yet may come back before the trim is applied, which would skip it.
            start, index = free, LogIndex(0)
        return TrimCommand(start, index) if start > log_start else None

    def removable_prefix(self, replica: Replica, now: Tick, held_bytes_max: int) -> tuple[LogIndex, int]:
        """Return the first log index that an internal Raft group's leader must keep, and the bytes freed by deleting
        the entries before it.

        The log must hold no records, and `replica` must be the leader. Up to `held_bytes_max` bytes are kept for
        replicas that are behind.
        """
        return _releasable_prefix(
            replica.extents, len(replica.extents), self._first_needed_index(replica, now), held_bytes_max
        )

    def _first_needed_index(self, replica: Replica, now: Tick) -> LogIndex:
        by_replicas = replica.first_needed_index(now, self._replica_silence_max)
        return min(by_replicas, self.backup_holds.first_needed_index(replica.id, now) or by_replicas)


def _first_trim_step(replica: Replica, command: TrimCommand) -> TrimCommand:
    """Return `command`, or a shorter trim if applying all of it would take too long
    (``PartitionMachine.next_trim_offset``).

    A shorter trim leaves the Raft start to the last step.
    """
    machine = replica.machine
    wanted = command.log_start_offset
    start = machine.next_trim_offset(wanted) if isinstance(machine, PartitionMachine) else wanted
    return command if start == wanted else TrimCommand(start)


def _set_or_remove[T](settings: dict[GroupId, T], group_id: GroupId, value: T | None) -> None:
    if value is None:
        settings.pop(group_id, None)
    else:
        settings[group_id] = value


def trim_proposal(machine: StateMachine, command: TrimCommand, stamp: Stamp) -> Proposal:
    """Return the Raft proposal for a command that removes old log entries, encoded for the type of `machine`."""
    if isinstance(machine, GroupsMachine):
        return Proposal(group_commands.VERSION, 0, group_commands.encode(TrimRaftLog(command.raft_start)), stamp=stamp)
    if isinstance(machine, TransactionsMachine):
        trim = transaction_commands.TrimLog(command.raft_start)
        return Proposal(transaction_commands.VERSION, 0, transaction_commands.encode(trim), stamp=stamp)
    return Proposal(commands.VERSION, 0, commands.encode(command), stamp=stamp)
