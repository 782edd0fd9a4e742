"""The queue groups of a partition, as a part of ``PartitionMachine``, and the queries that a leader runs on them."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from itertools import accumulate, chain, dropwhile, groupby, islice, takewhile
from typing import NamedTuple

from raftmq.common.ids import LeaseId, Offset, ProducerId, QueueId
from raftmq.core.partition.queues import alignment, command_handlers, commands, state_codec
from raftmq.core.partition.queues.commands import (
    DONE,
    QueueAnswer,
    QueueCommand,
    QueueOp,
    Rejected,
    RejectReason,
    Settle,
)
from raftmq.core.partition.queues.delivery_state import GroupCounts, Now, QueueCounter, QueueGroup, earliest
from raftmq.core.partition.queues.held_records import HeldRecords
from raftmq.core.partition.queues.invariants import check_group, check_state_counts
from raftmq.core.partition.queues.leases import Breaker
from raftmq.core.partition.queues.offset_set import offsets_in_page
from raftmq.core.partition.queues.record_state import WIDTH
from raftmq.core.partition.queues.restore_gap import RestoreGap
from raftmq.core.partition.queues.settings import WHOLE_LOG_RULES, QueueRetention, QueueSettings
from raftmq.core.records.state_machine import KeyRange, StateKind

DUE_MAX = 5_000
"""The maximum number of time-driven changes that one entry applies, plus at most one lease, since every replica applies
them in one step. The leader proposes further entries for the rest. Never change it: all replicas must stop at the same
record.
"""
PAGED_MAX, ORPHANS_MAX = 2_048, 1_024
"""One entry stops moving dead letters and held records into pages at the first number, and frees at most the second
number of orphans. Never change them: all replicas must stop at the same record.
"""
KEPT_BY_SEEK_MAX = 20_000
"""A seek is rejected if it would have to keep more records. Never change it: all replicas must decide alike."""
REINDEXED_MAX = 2_048
"""A slice stops rebuilding a group's indexes after this many records."""
_ALL = 1 << 62
UNKNOWN_GROUP = Rejected(RejectReason.UNKNOWN_GROUP)
FENCED = Rejected(RejectReason.FENCED)
Joins = Callable[[commands.AckInTransaction], bool]


class LogBounds(NamedTuple):
    """The start offset and the committed end offset of the log, as of the entry that is being applied."""

    log_start: Offset
    committed: Offset


class NextDeadlines(NamedTuple):
    """When the next queue timer is due on each of two clocks: the log's monotonic clock (`log_tick`) and wall-clock
    time. None means no timer on that clock.
    """

    log_tick: int | None
    wall_ms: int | None

    def is_over(self, now: Now) -> bool:
        return (self.log_tick is not None and self.log_tick <= now.log_tick) or (
            self.wall_ms is not None and self.wall_ms <= now.wall_ms
        )


NEVER = NextDeadlines(None, None)


class Queues:
    """The state of all queue groups in a partition. It depends only on the applied entries, and is not thread-safe.

    Leaders use ``groups`` (read only), ``next_deadlines``, ``depth``, ``pinned_offsets``, ``first_needed_offset``,
    ``finished_below_offset``, ``held``.

    Trims and compaction wait only for the `retaining_groups`. Any other group loses the records that they remove,
    except for its dead letters.
    """

    def __init__(self) -> None:
        self.groups: dict[QueueId, QueueGroup] = {}
        self.held = HeldRecords()
        self.log_start = self.whole_from = Offset(0)
        """Where the log begins, and where the part begins that is not compacted. The partition keeps both current."""
        self.keys_kept_ms = 0
        """How long processed keys last. The partition keeps it equal to the age of its deduplication window."""
        self.expiry_paused_ms = 0
        """When a restore wrote this state, or 0. It counts as a timer that is due, so the first leader proposes an
        entry, which gives the enqueued records back the time since then.
        """
        self._changed: set[QueueId] = set()
        self.has_orphans = False
        """Whether some held records may be open in no group, because their group was removed. With paged state, they
        are freed over several entries.
        """
        self._removed_groups: list[tuple[QueueId, QueueGroup, int]] = []
        """The removed groups whose rows have yet to be deleted, each with the `paged_below` of that time."""
        self._reindex_steps_by_group: dict[QueueId, Iterator[int]] = {}
        """The remaining steps for the groups whose indexes still follow their previous settings. Such a group may be
        read, but must not change."""
        self._due: NextDeadlines | None = None
        """The cached result of `due`, or None if it must be recomputed."""
        self._now = Now(0, 0)
        """The timestamps of the newest entry."""

    def __bool__(self) -> bool:
        return bool(self.groups)

    # -- for leaders -----------------------------------------------------------------------------------------------

    def retaining_groups(self) -> dict[QueueId, QueueGroup]:
        """Return the groups whose unfinished records the partition keeps. Share groups are among them only while
        records are retained for all groups.
        """
        queues = {queue_id: group for queue_id, group in self.groups.items() if not group.settings.is_share}
        return self.groups if len(queues) == len(self.groups) or self.retains_for_all_groups() else queues

    def earliest_start_offset(self, settings: QueueSettings) -> Offset:
        """Return the earliest offset at which a group with these settings can start."""
        return self.log_start if settings.reads_compacted_part else self.whole_from

    def next_deadlines(self) -> NextDeadlines:
        """Return when the next lease ends, or the next record becomes ready or expires.

        The leader proposes an entry (a tick, if it has nothing else) once that entry's log tick or wall-clock time
        would reach it.
        """
        if self._due is None:
            tick, wall = None, self.expiry_paused_ms or None
            for group in self.groups.values():
                tick = earliest(tick, group.next_timer_tick())
                wall = earliest(wall, group.next_timer_wall_ms())
            self._due = NextDeadlines(tick, wall)
        return self._due

    @property
    def paged_below(self) -> int:
        """The offset before which dead letters and held records are stored in pages, or 0 if the state is not paged."""
        return self.held.paged_below

    @property
    def memory_bytes(self) -> int:
        return self.held.memory_bytes + sum(group.memory_bytes for group in self.groups.values())

    def needs_paging(self, at_least: int) -> bool:
        """Return whether `page_out` has work left, or would have `at_least` records to begin with."""
        if self.paged_below:
            return self.paged_below < _ALL or self.has_orphans
        return len(self.held.offsets) + sum(len(group.parked.offsets) for group in self.groups.values()) >= at_least

    def depth(self, queue_id: QueueId) -> GroupCounts:
        return GroupCounts.of(self.groups[queue_id])

    def pinned_offsets(self, below: Offset, most: int, *, with_idle: bool = False) -> list[Offset]:
        """Return, in ascending order, up to `most` offsets before `below` that retention cannot delete from the log,
        because their records are in flight, delayed or dead-lettered or, `with_idle`, open in any state.

        A record that is held, which means copied outside the log, does not block trimming.

        A trim would take them from a queue, so the leader first proposes a Hold for each.
        """
        if with_idle:
            return list(islice(self._unfinished_unheld_offsets(below), most))
        offsets = set[int]()
        keepers = self.retaining_groups()
        for queue_id, group in self.groups.items():
            if queue_id in keepers:
                offsets.update(self._first_unheld_offsets(group.set_aside(), below, most))
                offsets.update(
                    self._first_unheld_offsets(group.key_blocked_delayed_offsets(below, self._now), below, most)
                )
            else:
                offsets.update(self._first_unheld_offsets(group.parked.offsets.without(self.held.offsets), below, most))
        return [Offset(offset) for offset in sorted(offsets)[:most]]

    def mostly_finished_range(self, share: int, most: int) -> tuple[Offset, Offset]:
        """Return the longest range of offsets, from the first open record that is not held, in which at most one in
        `share` is such a record, and at most `most` are. Holding those few would let a trim pass the whole range.
        """
        end = self.enqueued_below_offset()
        offsets = self._unfinished_unheld_offsets(end)
        below = first = next(offsets, end)
        still_open = max(
            group.open.count_from(first) - group.open.count_from(end) for group in self.retaining_groups().values()
        )
        most = min(most, (end - first - still_open) // (share - 1))  # so a backlog is not walked in vain
        for count, following in enumerate(islice(chain(offsets, [end]), most), 1):
            if count * share <= following - first:
                below = following
        return first, below

    def first_needed_offset(self) -> Offset | None:
        """Return the first offset that must stay in the log because it still awaits delivery to a queue group, or None
        if no group's retention mode requires that. ``pinned_offsets`` covers in-flight, delayed and dead-lettered
        records.

        This concerns groups that delete on acknowledgement, or keep records until all groups have acknowledged them.
        """
        groups = list(self.groups.values())
        kinds = {group.settings.retention for group in groups}
        if kinds <= {QueueRetention.KEEP}:
            return None
        all_groups = QueueRetention.ALL_GROUPS in kinds
        asked = [group for group in groups if all_groups or group.settings.retention is not QueueRetention.KEEP]
        return Offset(min(self._first_idle_offset(group) for group in asked))

    def finished_below_offset(self) -> Offset:
        """Return the offset below which all `retaining_groups` have finished with the log, so that retention may delete
        it.
        In-flight, delayed and dead-lettered records do not hold this offset back, because they can be copied out first.

        If a group removes closed records, the log may be trimmed there at once. With ``retains_for_all_groups``, the
        consumer groups must agree too.
        """
        return Offset(min(map(self._first_idle_offset, self.retaining_groups().values()), default=_ALL))

    def enqueued_below_offset(self) -> Offset:
        """Return the lowest offset that one of the `retaining_groups` has not yet read from the log.

        A trim for age or size stops here, because later records may be scheduled.
        """
        return Offset(min((group.frontier for group in self.retaining_groups().values()), default=_ALL))

    @property
    def can_skip_in_bulk(self) -> bool:
        """Whether a trim needs no work for each record that it skips."""
        return all(map(command_handlers.can_skip_in_bulk, self.groups.values()))

    def next_trim_offset(self, wanted: Offset, most: int) -> Offset:
        """Return the highest offset up to `wanted` for which a trim skips at most `most` records of a group singly."""
        for group in self.groups.values():
            if not command_handlers.can_skip_in_bulk(group):
                wanted = Offset(
                    next(islice(command_handlers.offsets_to_skip(group, wanted, self._now), most, None), wanted)
                )
        return wanted

    def trim_step_offsets(self, first: Offset, wanted: Offset, most: int) -> set[int]:
        """Return offsets that cut the range from `first` to `wanted` into parts, of which a trim skips at most `most`
        records of a group singly. `most` must be a power of two, and no larger than a page of offsets.
        """
        groups = (group for group in self.groups.values() if not command_handlers.can_skip_in_bulk(group))
        return {start for group in groups for start in takewhile(wanted.__gt__, group.open.parts(most, first + 1))}

    def needs_reindex(self, op: QueueOp) -> bool:
        """Return whether the op rebuilds a group's indexes. That happens in slices only if no later op of the same
        entry concerns the group.
        """
        if not isinstance(op, commands.Configure) or op.group not in self.groups:
            return False
        return command_handlers.needs_reindex(self.groups[op.group], op)

    def deletes_on_ack(self) -> bool:
        """Whether acknowledged records are deleted at once, so that the partition cannot be read as a log."""
        kinds = {group.settings.retention for group in self.groups.values()}
        return QueueRetention.DELETE_ON_ACK in kinds and QueueRetention.ALL_GROUPS not in kinds

    def retains_for_all_groups(self) -> bool:
        """Whether some queue group uses the ``all_groups`` retention mode, in which records stay in the log until the
        topic's consumer groups have read them too.
        """
        return any(group.settings.retention is QueueRetention.ALL_GROUPS for group in self.groups.values())

    def settlement_problem(self, settles: Sequence[Settle], log_tick: int) -> str:
        """Check that acknowledgements and rejections refer to records that are still in flight under their leases at
        `log_tick`, the time of the next log entry. Return the reason if one is invalid, or "" if all are valid.
        """
        settled: set[tuple[QueueId, LeaseId, int]] = set()
        for op in settles:
            group = self.groups.get(op.group)
            if not op.offsets and (group is None or group.leases.find_live(op.lease, op.secret, log_tick) is None):
                return f"lease {op.lease} of queue group {op.group} is not known"
            for offset in op.offsets:
                lease = (
                    None
                    if group is None
                    else group.leases.find_lease_of_record(op.lease, op.secret, offset, log_tick)[1]
                )
                if lease is None:
                    return f"lease {op.lease} of queue group {op.group} has expired or is unknown"
                position = lease.position(offset)
                token = (op.group, op.lease, offset)
                if position is None or not lease.outstanding >> position & 1 or token in settled:
                    return f"offset {offset} is not in flight under lease {op.lease} of queue group {op.group}"
                settled.add(token)
        return ""

    def check(self, now: Now) -> None:
        """Check the invariants of every queue group and raise AssertionError if one fails. For tests and simulation."""
        for queue_id in sorted(self.groups.keys() - self._reindex_steps_by_group.keys()):
            check_group(self.groups[queue_id], now)
        for offset in () if self.has_orphans else self.held.offsets:
            assert self._is_unfinished_in_any_group(offset), f"offset {offset} is held, and open in no group"

    # -- entries ---------------------------------------------------------------------------------------------------

    def advance_time(self, now: Now) -> None:
        """Fire the queue timers, such as lease expiries, that are due at `now`. This is called for log entries without
        a queue command, and is nearly free if nothing is due.
        """
        self._now = now
        if self.groups and self.next_deadlines().is_over(now):
            self._fire_timers(now)
            self._free_unneeded_held_records()

    def apply(
        self, command: QueueCommand, now: Now, bounds: LogBounds, joins: Joins = lambda _: True
    ) -> tuple[QueueAnswer, ...]:
        """Fire the timers that are due at `now`, apply the command's queue operations in order, and return one result
        for each.

        ``joins`` is called once for each Reserve, in order, and returns whether the op joins the transaction that it
        names. Call `reindex_slice` until it returns False before any further change.
        """
        self._now = now
        self._fire_timers(now)
        answers = tuple(
            [
                FENCED if isinstance(op, commands.AckInTransaction) and not joins(op) else self._apply(op, now, bounds)
                for op in command.ops
            ]
        )
        self._due = None
        self._free_unneeded_held_records()
        if self.has_orphans and any(isinstance(op, commands.Remove | commands.Seek) for op in command.ops):
            self._free_orphaned_held_records()
        return answers

    def has_old_keys(self, wall_ms: int) -> bool:
        """Return whether `forget_old_keys` would free memory at this time."""
        return any(
            group.processed.has_old(group.settings.processed_keys_max, wall_ms - self.keys_kept_ms)
            for group in self.groups.values()
        )

    def forget_old_keys(self, now: Now) -> None:
        """Forget some of the processed keys that have outlasted the window, as the next one to be added would."""
        for queue_id, group in self.groups.items():
            if self._forget_old_keys(group, now, DUE_MAX):
                self._changed.add(queue_id)

    def reindex_slice(self) -> bool:
        """Continue to rebuild the indexes of groups whose settings have changed, and return whether work is left."""
        for queue_id, steps in list(self._reindex_steps_by_group.items()):
            if any(count >= REINDEXED_MAX for count in accumulate(steps)):
                return True
            del self._reindex_steps_by_group[queue_id]
            self._due = None
        return False

    def page_out(self) -> None:
        """Store the next dead letters and held records in pages, and free the next orphans."""
        sets = [self.held.offsets, *(group.parked.offsets for group in self.groups.values())]
        first = self.paged_below
        below = _ALL
        count = 0
        for part, _ in groupby(merge(*(offsets.parts(WIDTH, first) for offsets in sets))):
            if count >= PAGED_MAX:
                below = part
                break
            count += sum(offsets.part(part, WIDTH).bit_count() for offsets in sets)
        held, *parked = (list(takewhile(below.__gt__, offsets.offsets(first))) for offsets in sets)
        self.held.advance_paging(below, held)
        for (queue_id, group), offsets in zip(self.groups.items(), parked, strict=True):
            group.parked.convert_rows_to_pages(first, below, offsets)
            self._changed.add(queue_id)
        if self.has_orphans:
            self._free_orphaned_held_records()

    def end_transaction(self, producer_id: ProducerId, now: Now, *, commit: bool) -> None:
        """Acknowledge the queue records that a transaction consumed if it committed, or release them if it aborted. The
        caller must already have fired the timers that are due at `now`.
        """
        for queue_id in sorted(self.groups):
            if command_handlers.end_transaction(self.groups[queue_id], producer_id, now, commit=commit):
                self._mark_group_dirty(queue_id)
        self._free_unneeded_held_records()

    def trim(self, wanted: Offset, now: Now, *, makes_room: bool) -> Offset:
        """Prepare the queue groups for retention to delete the log before the offset `wanted`, and return the offset up
        to which it may actually be deleted.

        Records that were never leased are skipped, unless they are held outside the log. The result is never past a
        record that a queue needs and that is not held.

        Records that a group has not enqueued yet, including scheduled ones, are removed only if `makes_room` is set.
        """
        needed = self.first_needed_offset()
        below: int = wanted if needed is None else min(wanted, needed)
        if not makes_room:
            below = min(below, self.enqueued_below_offset())
        start = self.deletable_below(Offset(below))
        if makes_room:
            below = start  # skip only what is really trimmed, since only that frees space
        # Otherwise records behind a leased one are skipped as well: the next trim gets past it, and a slow group does
        # not keep the log forever.
        for queue_id, group in sorted(self.groups.items()):
            if command_handlers.skip_trimmed_records(group, start if group.settings.is_share else below, now):
                self._mark_group_dirty(queue_id)
        self._free_unneeded_held_records()
        return start

    def deletable_below(self, wanted: Offset) -> Offset:
        """Return the offset up to which old records can be deleted from the log: `wanted`, or the first earlier record
        that is in flight, delayed or dead-lettered and has no copy outside the log.
        """
        return Offset(min([wanted, *self.pinned_offsets(wanted, 1)]))

    def postpone_expiry(self, gap: RestoreGap) -> bool:
        """Postpone the expiry times of all enqueued records, and return whether there were any."""
        has_changed = False
        for queue_id, group in self.groups.items():
            records = group.records
            for offset in group.open.offsets(0) if records.expires.pages else ():
                if (later_ms := gap.postpone_expiry(at_ms := records.expires[offset])) != at_ms:
                    records.set(records.expires, offset, later_ms)
                    group.expiries.add(later_ms, offset)
                    self._mark_group_dirty(queue_id)
                    has_changed = True
        return has_changed

    # -- rows ------------------------------------------------------------------------------------------------------

    def take_ranges(self) -> list[KeyRange]:
        """Return the key ranges of large groups that were removed. `take_rows` then leaves their keys out."""
        if not self._removed_groups:
            return []
        ranges_by_group = [(gone, state_codec.key_ranges(*gone[:2])) for gone in self._removed_groups]
        self._removed_groups = [gone for gone, ranges in ranges_by_group if not ranges]
        return [key_range for _, ranges in ranges_by_group for key_range in ranges]

    def take_rows(self) -> list[tuple[StateKind, bytes, bytes | None]]:
        """Return the key-value pairs of persisted queue state that changed since the last call, sorted by
        kind and key.
        """
        if not (self._changed or self._removed_groups or self.held.is_changed):
            return []
        changed: dict[tuple[StateKind, bytes], bytes | None] = {}
        for gone in self._removed_groups:
            changed.update(dict.fromkeys(state_codec.all_keys(*gone)))
        for queue_id in sorted(self._changed):
            for kind, key, value in state_codec.changed_rows(queue_id, self.groups[queue_id], self.paged_below):
                changed[kind, key] = value
        for kind, key, value in self.held.take_rows() if self.held.is_changed else ():
            changed[kind, key] = value
        self._changed.clear()
        self._removed_groups.clear()
        return [(kind, key, value) for (kind, key), value in sorted(changed.items(), key=lambda item: item[0])]

    def all_rows(self) -> list[tuple[StateKind, bytes, bytes]]:
        """Return the state of all queue groups as key-value pairs for storage, sorted by kind and key. Held records
        that are kept only on disk are left out.
        """
        rows = list(self.held.all_rows())
        for queue_id, group in self.groups.items():
            rows += state_codec.all_rows(queue_id, group, self.paged_below)
        return sorted(rows)

    def load(self, kind: StateKind, key: bytes, value: bytes) -> None:
        """Restore the next row, in order of kind and key. The caller reports any error as CorruptState."""
        if kind is StateKind.QUEUE_GROUP:
            (number,) = struct.unpack(">Q", key)
            self.groups[QueueId(number)] = state_codec.restore_group(value, self.held)
        elif kind in (StateKind.QUEUE_HELD, StateKind.QUEUE_HELD_PAGE):
            self.held.load(kind, key, value)
        else:
            state_codec.restore_row(self.groups, kind, key, value)

    def finish_loading(self, now: Now) -> Iterator[None]:
        """Build the indexes of the loaded groups, yielding after each slice of work."""
        self._now = now
        for group in self.groups.values():
            for _ in group.reindex_in_steps(now):
                yield
            check_state_counts(group)
            state_codec.mark_stored(group)

    # -- within ----------------------------------------------------------------------------------------------------

    def _mark_group_dirty(self, queue_id: QueueId) -> None:
        self._changed.add(queue_id)
        self._due = None

    def _fire_timers(self, now: Now) -> None:
        if self.expiry_paused_ms and now.wall_ms >= self.expiry_paused_ms:
            self.postpone_expiry(RestoreGap(self.expiry_paused_ms, now.wall_ms))
            self.expiry_paused_ms, self._due = 0, None
        left = DUE_MAX
        for queue_id in sorted(self.groups):
            group = self.groups[queue_id]
            most = left if group.settings.rules else _ALL
            before = len(group.leases)
            is_due = NextDeadlines(group.next_timer_tick(), group.next_timer_wall_ms()).is_over(now)
            done = group.advance_time(now, most) if is_due else 0
            done += command_handlers.expire(group, now, most - done)
            left = max(0, left - done)
            if is_due or len(group.leases) != before:
                self._mark_group_dirty(queue_id)

    def _apply(self, op: QueueOp, now: Now, bounds: LogBounds) -> QueueAnswer:
        if isinstance(op, commands.HoldRecordCopy):
            return self._hold_record(op)
        if isinstance(op, commands.Configure) and op.group not in self.groups:
            start = self._nearest_start(op.start, op.settings, bounds)
            self.groups[op.group] = QueueGroup(op.settings, start, self.held)
            self._mark_group_dirty(op.group)
            return DONE
        group = self.groups.get(op.group)
        if group is None:
            return UNKNOWN_GROUP
        for _ in self._reindex_steps_by_group.pop(op.group, ()):
            pass
        if isinstance(op, commands.Remove):
            self._remove_group(op.group, group)
            return DONE
        if group.settings.is_share:
            self._skip_trimmed_records(op.group, now)
        answer = self._apply_to_group(group, op, now, bounds)
        if not isinstance(answer, Rejected):
            self._changed.add(op.group)
        return answer

    def _skip_trimmed_records(self, queue_id: QueueId, now: Now) -> None:
        """Close the records that a trim removed while they were in flight or delayed, and that have come back since."""
        group = self.groups[queue_id]
        if group.ack_floor < self.log_start and command_handlers.skip_trimmed_records(group, self.log_start, now):
            self._changed.add(queue_id)

    def _nearest_start(self, offset: Offset, settings: QueueSettings, bounds: LogBounds) -> Offset:
        """Return the offset that is nearest to `offset` among those at which a group can start."""
        return max(self.log_start if settings.reads_compacted_part else bounds.log_start, min(offset, bounds.committed))

    def _apply_to_group(self, group: QueueGroup, op: QueueOp, now: Now, bounds: LogBounds) -> QueueAnswer:
        match op:
            case commands.Grant():
                return command_handlers.grant(group, op, now)
            case Settle():
                if op.processed_keys:
                    return self._settle_with_keys(group, op, now)
                return command_handlers.settle(group, op, now)
            case commands.AckInTransaction():
                return command_handlers.reserve(group, op, now)
            case commands.Enqueue():
                return command_handlers.enqueue(group, op, bounds.committed, now)
            case commands.Extend():
                return command_handlers.extend(group, op, now)
            case commands.ChangeLeaseDeadline():
                return command_handlers.change_lease_deadline(group, op, now)
            case commands.Configure():
                if command_handlers.needs_reindex(group, op):
                    self._reindex_steps_by_group[op.group] = group.reindex_and_swap(now)
                return command_handlers.configure(group, op)
            case commands.Redrive():
                return command_handlers.redrive(group, op, now)
            case commands.MarkDeadLettersRouted():
                return command_handlers.mark_dead_letters_routed(group, op)
            case commands.CancelScheduled():
                return command_handlers.cancel(group, op, now)
            case commands.Seek():
                return self._seek(op, group, bounds)
            case commands.Drop():
                return command_handlers.drop(group, op, now)
            case commands.Sweep():
                return command_handlers.sweep(group, op, bounds.committed, now)
            case commands.AlignWithMirrorSource():
                first = self.log_start if group.settings.rules >= WHOLE_LOG_RULES else bounds.log_start
                return alignment.align(group, op, first, bounds.committed, now)
            case commands.Resume():
                group.breaker = Breaker()
                return DONE
            case _:
                raise AssertionError(f"this operation does not apply to a queue group: {op}")

    def _settle_with_keys(self, group: QueueGroup, op: Settle, now: Now) -> QueueAnswer:
        answer = command_handlers.settle(group, op, now)
        self._forget_old_keys(group, now, DUE_MAX + len(op.processed_keys))
        return answer

    def _forget_old_keys(self, group: QueueGroup, now: Now, most: int) -> int:
        return group.processed.forget_old(group.settings.processed_keys_max, now.wall_ms - self.keys_kept_ms, most)

    def _remove_group(self, queue_id: QueueId, group: QueueGroup) -> None:
        self._removed_groups.append((queue_id, group, self.paged_below))
        if self.paged_below:
            self.has_orphans = bool(self.held.offsets)
        else:
            self.held.closed.update(offset for offset in self.held.records if offset in group.open)
        self._changed.discard(queue_id)
        del self.groups[queue_id]

    def _seek(self, op: commands.Seek, group: QueueGroup, bounds: LogBounds) -> QueueAnswer:
        offset = self._nearest_start(op.offset, group.settings, bounds)
        kept = list(islice(self._offsets_kept_by_seek(op, group, offset), KEPT_BY_SEEK_MAX + 1))
        if len(kept) > KEPT_BY_SEEK_MAX:
            return Rejected(RejectReason.TOO_MANY_TO_KEEP)
        self._remove_group(op.group, group)
        recreated = QueueGroup(group.settings, offset, self.held)
        recreated.next_lease = group.next_lease
        recreated.counters = group.counters
        recreated.counters[QueueCounter.HIDDEN] = 0
        recreated.drain = group.drain
        recreated.breaker = group.breaker
        recreated.dispatch.cursor = group.dispatch.cursor
        recreated.processed.total = group.processed.total
        if kept:
            recreated.adopt_records(group, kept, self._now)
        self.groups[op.group] = recreated
        return commands.SeekResult(offset)

    def _offsets_kept_by_seek(self, op: commands.Seek, group: QueueGroup, offset: Offset) -> Iterator[int]:
        """Yield the dead letters before the position that `op` asks for, and then the open records from there to
        `offset`, where the log begins. Those exist only as held copies, so the group could not read them again.
        """
        if op.keeps_records:
            yield from takewhile(min(op.offset, offset).__gt__, group.parked.offsets)
            yield from filter(self.held.__contains__, takewhile(offset.__gt__, group.open.offsets(op.offset)))

    def _holdable_from(self) -> Offset:
        """Return the first offset whose record may be held."""
        reads_all = any(group.settings.rules >= WHOLE_LOG_RULES for group in self.groups.values())
        return self.log_start if reads_all else self.whole_from

    def _hold_record(self, op: commands.HoldRecordCopy) -> QueueAnswer:
        offset = op.offset
        if offset < self._holdable_from() or offset in self.held or not self._is_unfinished_in_any_group(offset):
            return Rejected(RejectReason.NOT_NEEDED)
        self.held.put(offset, op.record)
        return DONE

    def _free_unneeded_held_records(self) -> None:
        """Delete the copies of records held outside the log once no queue group needs them."""
        if not self.held.closed:
            return
        for offset in sorted(self.held.closed):
            if offset in self.held and not self._is_unfinished_in_any_group(offset):
                self.held.free(offset)
        self.held.closed.clear()

    def _free_orphaned_held_records(self) -> None:
        orphans = list(islice(self._orphaned_held_offsets(), ORPHANS_MAX + 1))
        for offset in orphans[:ORPHANS_MAX]:
            self.held.free(offset)
        self.has_orphans = len(orphans) > ORPHANS_MAX

    def _orphaned_held_offsets(self) -> Iterator[int]:
        for number in self.held.offsets.pages():
            bits = self.held.offsets.page(number)
            for group in self.groups.values():
                bits &= ~group.open.page(number)
            yield from offsets_in_page(number, bits)

    def _is_unfinished_in_any_group(self, offset: int) -> bool:
        return any(offset in group.open for group in self.groups.values())

    def _unfinished_unheld_offsets(self, below: Offset) -> Iterator[Offset]:
        offsets = merge(*(group.open.without(self.held.offsets) for group in self.retaining_groups().values()))
        return (Offset(offset) for offset, _ in groupby(self._holdable_offsets(offsets, below)))

    def _first_unheld_offsets(self, offsets: Iterable[int], below: int, most: int) -> Iterator[int]:
        return islice((offset for offset in self._holdable_offsets(offsets, below) if offset not in self.held), most)

    def _holdable_offsets(self, offsets: Iterable[int], below: int) -> Iterator[int]:
        """Limit ascending offsets to those before `below` that can be held. A share group may have earlier ones."""
        return takewhile(below.__gt__, dropwhile(self._holdable_from().__gt__, offsets))

    def _first_idle_offset(self, group: QueueGroup) -> int:
        """Return the lowest offset that a queue group must still read from the log to deliver it. Delayed, in-flight
        and dead-lettered records do not count, nor do records with a copy outside the log. If no record counts, return
        the next offset to enqueue.
        """
        ready = group.dispatch.ready
        waiting = group.waiting
        held = self.held.offsets
        return min(next(offsets.without(held), group.frontier) for offsets in (ready, waiting))
