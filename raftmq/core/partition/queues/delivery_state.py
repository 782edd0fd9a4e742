"""One queue group in one partition: the state of each of its records, and the transitions between those states.

    enqueued ────> ready ──grant──> leased ──ack──> closed
                   ^   ^              |  |
       due ── delayed  └──release──── ┤  └──park, or too many failures──> parked ──redrive──> ready
                ^                     |
                └────────retry────────┘

Every offset in [start, frontier) is in one ``RecordState``; it is *open* unless it is closed. The stored state consists
of the open offsets, the leases, the parked records and the attributes of individual records. Which records are ready,
waiting or delayed follows from those and from the time (``reindex``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import copy
from enum import Enum, IntEnum
from functools import partial, reduce
from heapq import merge
from itertools import takewhile
from operator import or_
from typing import NamedTuple
from weakref import proxy

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LeaseId
from raftmq.core.partition.queues.backlog_bytes import SizeTotals
from raftmq.core.partition.queues.dead_letters import DeadLetterStore, ParkedRecord
from raftmq.core.partition.queues.delivery_index import KeyQueues, ReadyQueue, Timer, TimerQueue
from raftmq.core.partition.queues.held_records import HeldRecords
from raftmq.core.partition.queues.leases import Breaker, DeliveryRateLimit, Lease, Leases, TokenBucket
from raftmq.core.partition.queues.offset_set import WIDTH as PAGE
from raftmq.core.partition.queues.offset_set import OffsetSet, StoredOffsetSet, offsets_in_page
from raftmq.core.partition.queues.record_state import SHIFT, WIDTH, ProcessedKeys, Records
from raftmq.core.partition.queues.settings import DUE_RULES, Ordering, QueueSettings

_LEASE_BYTES = 450


class QueueCounter(IntEnum):
    """The statistics counters of a queue group, such as deliveries and acknowledgements. The values are positions in
    ``QueueGroupRow.counters``: never change or reuse one.
    """

    DELIVERED = 0
    ACKED = 1
    RELEASED = 2
    RETRIED = 3
    LEASE_EXPIRED = 4
    """Records whose lease ran out."""
    PARKED = 5
    REDRIVEN = 6
    DROPPED = 7
    """Records dropped after too many failures."""
    EXPIRED = 8
    """Records that expired before they were leased. They are closed, or parked with this reason."""
    CANCELLED = 9
    SKIPPED = 10
    """Records trimmed from the log before they were leased."""
    BREAKER_OPENED = 11
    ROUTED = 12
    """Records copied to the dead-letter topic."""
    OVERFLOWED = 13
    """Records closed or parked because the group exceeded its depth limit. Counted since cluster version 5."""
    HIDDEN = 14
    """Offsets without a message: transaction markers and aborted records. Counted since cluster version 10."""
    PURGED = 15
    """Records removed by a purge. Since cluster version 11."""


class RecordState(Enum):
    """The state of an enqueued record."""

    READY = "ready"
    WAITING = "waiting"
    """The record waits for an earlier record of its key."""
    DELAYED = "delayed"
    """The record waits for its scheduled time, or for the back-off after a failure."""
    LEASED = "leased"
    PARKED = "parked"
    """The record is not delivered again until it is redriven."""
    CLOSED = "closed"
    """Final: acknowledged, dropped, expired, cancelled, purged or skipped."""


OPEN_STATES = tuple(state for state in RecordState if state is not RecordState.CLOSED)
TRANSITIONS: Mapping[RecordState, Sequence[RecordState]] = {
    RecordState.READY: (RecordState.LEASED, RecordState.WAITING, RecordState.PARKED, RecordState.CLOSED),
    RecordState.WAITING: (RecordState.READY, RecordState.DELAYED, RecordState.PARKED, RecordState.CLOSED),
    RecordState.DELAYED: (RecordState.READY, RecordState.WAITING, RecordState.PARKED, RecordState.CLOSED),
    RecordState.LEASED: (*OPEN_STATES, RecordState.CLOSED),
    RecordState.PARKED: (RecordState.READY, RecordState.WAITING, RecordState.CLOSED),
    RecordState.CLOSED: (),
}
"""The state changes that one op, or the passing of time, can cause. A ready or delayed record waits again when an
earlier one of its key is redriven. A seek restarts the group, which keeps only some earlier records. In a mirrored
topic, `AlignWithMirrorSource` may make any change.
"""


class Now(NamedTuple):
    """The timestamps of the log entry that is being applied, in milliseconds: a monotonic clock that all replicas share
    (`log_tick`) and the Unix time (`wall_ms`).
    """

    log_tick: int
    wall_ms: int


class QueueGroup:
    """The record states of one queue group, and the transitions between them.

    ``command_handlers`` decides which transitions an op causes, and ``state_codec`` stores the group.
    """

    def __init__(self, settings: QueueSettings, start: int, held: HeldRecords) -> None:
        self.settings = settings
        self.start = start
        """The offset at which the group started."""
        self.frontier = start
        """The next offset to be enqueued: the group knows all records before it."""
        self.closed = 0
        """The number of closed offsets in [start, frontier)."""
        self.expired_below = 0
        """Records before this offset have exceeded the group's time to live. Log timestamps never decrease, so one
        offset covers any number of records. The leader, which can read the timestamps, raises it. Scheduled records are
        exempt, and expire through `aging`.
        """
        self.next_lease = LeaseId(1)
        self.counters = [0] * len(QueueCounter)
        self.drain = TokenBucket()
        self.breaker = Breaker()
        self.open = StoredOffsetSet()
        self.records = Records()
        self.leases = Leases()
        self.parked = DeadLetterStore()
        self.processed = ProcessedKeys()
        self.held = held
        self._totals = SizeTotals(self.records.sizes)
        self._clear_indexes(lane_cursor=0, owner=self)

    def _clear_indexes(self, lane_cursor: int, owner: QueueGroup) -> None:
        """Clear the in-memory indexes, which ``reindex`` rebuilds. `owner` is the group that will use them."""
        self.dispatch = ReadyQueue(self.settings.is_fair, lane_cursor)
        self.waiting = OffsetSet()
        self.delayed = OffsetSet()
        self.keys = KeyQueues()
        group: QueueGroup = proxy(owner)  # without a cycle, a removed group frees its memory at once
        self.due_ticks = TimerQueue(
            lambda offset, at: offset in group.delayed and group.records.due[offset] == 2 * at + 1,
            partial(QueueGroup._delay_timers_of_page, group, 1),
        )
        self.due_walls = TimerQueue(
            lambda offset, at: offset in group.delayed and group.records.due[offset] == 2 * at,
            partial(QueueGroup._delay_timers_of_page, group, 0),
        )
        self.expiries = TimerQueue(lambda offset, at: offset in group.open and group.records.expires[offset] == at)
        self.aging = TimerQueue(
            lambda offset, at: group.is_awaiting_delivery(offset) and group.scheduled_ms(offset) == at
        )
        """The idle scheduled records before `expired_below`, by due time. Only sweeps advance it. A record is added
        whenever it becomes idle, so the valid timers follow from the stored state."""

    # -- what can be seen ------------------------------------------------------------------------------------------

    @property
    def ack_floor(self) -> int:
        """The offset below which every record is acknowledged or otherwise finished (the ack floor)."""
        lowest = self.open.lowest()
        return self.frontier if lowest is None else lowest

    @property
    def timer_queues(self) -> tuple[TimerQueue, TimerQueue, TimerQueue]:
        """The three timer queues: delayed deliveries by the log's monotonic clock, delayed deliveries by wall-clock
        time, and message expiry. Lease deadlines are tracked separately.
        """
        return self.due_ticks, self.due_walls, self.expiries

    @property
    def ready(self) -> int:
        """The number of records that are ready for delivery, ignoring the delivery rate limit and the circuit
        breaker.
        """
        return len(self.dispatch.ready)

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory that the group's records take."""
        parts = (self.records, self.parked, self.processed, self.keys, self.dispatch, self.aging, *self.timer_queues)
        indexed = len(self.waiting) + (self.ready if self.dispatch.has_lanes else 0) + self.leases.outstanding
        return sum(part.memory_bytes for part in parts) + 8 * indexed + _LEASE_BYTES * len(self.leases)

    @property
    def is_key_ordered(self) -> bool:
        return self.settings.ordering is Ordering.KEY

    @property
    def rate(self) -> DeliveryRateLimit:
        """The queue group's delivery rate limit. It is meaningful only if one is configured."""
        return DeliveryRateLimit(self.settings.drain_per_s, self.settings.drain_parts)

    @property
    def breaker_until(self) -> int:
        """The time, on the log's monotonic clock, at which the circuit breaker's pause of deliveries ends or ended, or
        0 if the breaker is closed.

        Only a success closes it.
        """
        return self.breaker.until if self.settings.breaker_failures else 0

    def offsets_in_state(self, state: RecordState, first: int = 0) -> Iterator[int]:
        """Iterate over the offsets of the unfinished records in `state`, in ascending order from `first`."""
        match state:
            case RecordState.READY:
                return self.dispatch.ready.offsets(first)
            case RecordState.WAITING:
                return self.waiting.offsets(first)
            case RecordState.DELAYED:
                return self.delayed.offsets(first)
            case RecordState.PARKED:
                return self.parked.offsets.offsets(first)
            case RecordState.LEASED:
                leased = (offset for _, lease in self.leases for offset in lease.in_flight_offsets())
                return iter(sorted(offset for offset in leased if offset >= first))
            case RecordState.CLOSED:
                raise ValueError(
                    "acknowledged or dropped messages cannot be listed, because the queue keeps no state for them"
                )

    def is_awaiting_delivery(self, offset: int) -> bool:
        """Return whether the record awaits delivery: it is ready, behind an earlier record of its key, or delayed."""
        return offset in self.dispatch.ready or offset in self.waiting or offset in self.delayed

    def blocks_key(self, offset: int) -> bool:
        """Return whether an unfinished record has others of its ordering key behind it."""
        key = self._ordering_key_hash(offset)
        return bool(key and self.waiting) and next(self.keys.offsets_behind_head(key), None) is not None

    def idle_offsets(self, first: int, below: int, *, delayed: bool = True) -> Iterator[int]:
        """Iterate in ascending order over the offsets in [first, below) that are ready for delivery or wait behind an
        earlier record of their key. Delayed records are included if `delayed` is set.
        """
        places = (self.dispatch.ready, self.waiting, *([self.delayed] if delayed else ()))
        return takewhile(below.__gt__, merge(*(place.offsets(first) for place in places if place)))

    def scheduled_ms(self, offset: int) -> int:
        """Return the scheduled delivery time of a record, from which its time to live is measured, or 0 if that is
        measured from the append time.
        """
        if self.settings.rules < DUE_RULES:
            return 0
        due = self.records.due[offset]
        return due >> 1 if due and not due & 1 else self.records.first_due[offset]

    def is_exhausted(self, offset: int) -> bool:
        """Return whether the record has reached the queue group's maximum number of deliveries."""
        records = self.records
        limit = self.settings.deliveries_max
        return bool(limit) and records.deliveries[offset] >= limit * (1 + records.redrives[offset])

    def have_default_attributes(self, offsets: Sequence[int]) -> bool:
        """Return whether no key, lane, priority, delivery time or expiry can affect the ascending `offsets`.

        It looks at whole pages, so a neighbouring record with such an attribute makes it return False.
        """
        if self.is_key_ordered or self.settings.is_fair or offsets[0] < self.expired_below:
            return False
        records = self.records
        pages = {offset >> SHIFT for offset in offsets}
        columns = records.priorities, records.due, records.first_due, records.expires
        return all(column.pages.keys().isdisjoint(pages) for column in columns)

    def value_bytes(self, below: int, *, leased: bool = False) -> int:
        """Return the total size of the message values in the backlog before the offset `below`. Delayed and
        dead-lettered records do not count, and records in flight count only if `leased` is set.
        """

        def backlog(page: int) -> int:
            if leased:
                bits = self.open.page(page) & ~self.parked.offsets.page(page) & ~self.delayed.page(page)
            else:
                bits = self.dispatch.ready.page(page) | self.waiting.page(page)
            return bits if below >= (page + 1) * PAGE else bits & (1 << max(0, below - page * PAGE)) - 1

        return self._totals.total((page, backlog(page)) for page in self.open.pages())

    def uses_dead_letters(self, how: QueueCounter) -> bool:
        """Return whether the queue group dead-letters records instead of discarding them when they expire or overflow.
        `how` says which of the two happened.
        """
        if how is QueueCounter.EXPIRED:
            return self.settings.parks_expired
        return how is QueueCounter.OVERFLOWED and self.settings.parks_overflowed

    def set_aside(self) -> Iterator[int]:
        """Yield, in ascending order, the offsets of the in-flight, delayed and dead-lettered records that exist only in
        the log, and must be copied out before retention deletes them.

        They are found as the open records in no other state, so the cost does not depend on the number of leases.
        """
        for page in self.open.pages():
            others = self.dispatch.ready.page(page) | self.waiting.page(page) | self.held.offsets.page(page)
            yield from offsets_in_page(page, self.open.page(page) & ~others)

    def has_come(self, offset: int, now: Now) -> bool:
        """Return whether the record is due for delivery."""
        due = self.records.due[offset]
        if due & 1:
            return self.due_ticks.has_come(due >> 1, offset, now.log_tick)
        return self.due_walls.has_come(due >> 1, offset, now.wall_ms)

    def has_delivery_delay(self, offset: int, now: Now) -> bool:
        """Return whether the record's delivery is delayed, or will be once the earlier records with its key are
        finished.
        """
        if offset in self.delayed:
            return True
        was_delayed = self.records.due[offset] > 0 and offset in self.waiting
        return was_delayed and not (self.settings.rules and self.has_come(offset, now))

    def key_blocked_delayed_offsets(self, below: int, now: Now) -> Iterator[int]:
        """Yield, in ascending order, the offsets before `below` whose records both wait behind an earlier record with
        the same key and have a delivery time in the future.
        """
        for number in sorted(self.records.due.pages) if self.waiting else ():
            first = number << SHIFT
            if first >= below:
                return
            if waiting := self.waiting.part(first, WIDTH):
                page = self.records.due.stored_page(number)
                timed = [at for at, due in enumerate(page, first) if due and waiting >> at - first & 1 and at < below]
                yield from (at for at in timed if self.has_delivery_delay(at, now))

    def grantable_count(self, log_tick: int, run_max: int = 1) -> int:
        """Return how many records a consumer could lease at the time `log_tick`, given the ready records, the delivery
        rate limit and the circuit breaker. A lease may take up to `run_max` records of each key.
        """
        settings = self.settings
        count = self.ready * run_max
        if count and settings.drain_per_s:
            count = min(count, self.drain.available_tokens(self.rate, log_tick))
        if count and settings.breaker_failures:
            count = self.breaker.allowed_count(log_tick, self.leases.outstanding, count)
        return count

    def next_grantable_tick(self, log_tick: int) -> int | None:
        """Return the earliest time from `log_tick` on, on the log's monotonic clock, at which the delivery rate limit
        and the circuit breaker allow a record that is ready now to be leased.

        Returns None if waiting alone is not enough.
        """
        settings = self.settings
        if not self.ready:
            return None
        at = log_tick
        if settings.drain_per_s:
            at = max(at, self.drain.next_available_tick(self.rate))
        if settings.breaker_failures and self.breaker.until:
            if self.leases.outstanding and log_tick >= self.breaker.until:
                return None
            at = max(at, self.breaker.until)
        return at

    def next_timer_tick(self) -> int | None:
        """Return when the next lease expires or delayed record becomes due on the log's monotonic clock, or None if
        none does.
        """
        return earliest(self.leases.next_deadline(), self.due_ticks.next_time())

    def next_timer_wall_ms(self) -> int | None:
        """Return the wall-clock time at which the next scheduled record is due or the next record expires, or None."""
        return earliest(self.due_walls.next_time(), self.expiries.next_time())

    # -- moves -----------------------------------------------------------------------------------------------------

    def admit(self, offset: int, now: Now) -> None:
        """Queue a new or redriven record for delivery. It becomes ready, delayed, or waiting behind an earlier record
        with the same key.
        """
        key = self._ordering_key_hash(offset)
        if key:
            head = self.keys.head(key)
            self.keys.add(key, offset)
            if head is not None and offset < head and head not in self.waiting and self._withdraw_from_delivery(head):
                self.waiting.add(head)
        self._expire_or_queue(offset, key, now)

    def requeue(self, offset: int, now: Now) -> None:
        """Requeue a record for delivery after its lease has ended."""
        self._expire_or_queue(offset, self._ordering_key_hash(offset), now)

    def defer_expiry(self, offset: int) -> bool:
        """Start a scheduled record's time to live at its delivery time instead of its append time. Return False, and do
        nothing, if the record has no scheduled delivery time. Call this for records whose time to live, counted from
        the append, has run out (offsets before `expired_below`).
        """
        if due_ms := self.scheduled_ms(offset):
            self.aging.add(due_ms, offset)
        return bool(due_ms)

    def lease(self, offset: int) -> None:
        key = self._ordering_key_hash(offset)
        if key:
            self.keys.lease(key)

    def unmark_key_in_flight(self, offset: int) -> None:
        key = self._ordering_key_hash(offset)
        if key:
            self.keys.release_key(key)

    def count_unacked_delivery(self, offset: int, lease: Lease) -> None:
        """Count a delivery under `lease` that ended without an acknowledgement."""
        records = self.records
        before = records.deliveries[offset]
        if not before:
            records.set(records.first_delivered, offset, lease.granted_ms)
        records.set(records.deliveries, offset, before + 1)

    def park(self, offset: int, reason: str, error: str, now: Now) -> None:
        """Dead-letter a record, so that it is not delivered until it is redriven. The caller must have removed it from
        its previous state.
        """
        self.parked.add(offset, ParkedRecord(reason, error, now.log_tick, now.wall_ms))  # type: ignore[arg-type]
        self.counters[QueueCounter.PARKED] += 1
        if key := self._leave_key_queue(offset):
            self._unblock_key_head(key, now)

    def close(self, offset: int, how: QueueCounter, now: Now) -> None:
        """Mark a record as finished for this queue group. The caller must have removed it from its previous state."""
        key = self._ordering_key_hash(offset)
        self._mark_finished(offset, how, key)
        if key:
            self._unblock_key_head(key, now)

    def discard_idle(self, offset: int, how: QueueCounter, now: Now) -> bool:
        """Discard or dead-letter a record that awaits delivery, for the reason `how`. Return False, and do nothing, if
        the record is in flight, dead-lettered or finished.
        """
        if not self._withdraw_from_delivery(offset):
            return False
        self.discard_undelivered(offset, how, now)
        return True

    def take_idle(self, offset: int, now: Now) -> bool:
        """Remove a record from those that await delivery, and let its key continue without it. Return False, and do
        nothing, if it is not among them. The caller must give the record a new state.
        """
        if not self._withdraw_from_delivery(offset):
            return False
        if key := self._leave_key_queue(offset):
            self._unblock_key_head(key, now)
        return True

    def index_reopened(self, offsets: Iterable[int], now: Now) -> None:
        """Rebuild the expiry timers and size totals around records that were closed and are open again. What is left of
        them in memory depends on when a replica was started, and must not count again.
        """
        self._totals = SizeTotals(self.records.sizes)
        for page in sorted({offset >> SHIFT for offset in offsets}):
            self.expiries.forget(page)
            self._index_expiries(page, now)

    def discard_undelivered(self, offset: int, how: QueueCounter, now: Now) -> None:
        """Discard a record without delivering it, or dead-letter it if the queue group's settings say so for the reason
        `how`. The caller must have removed the record from its previous state.
        """
        if self.uses_dead_letters(how):
            self.counters[how] += 1
            self.park(offset, how.name, "", now)
        else:
            self.close(offset, how, now)

    def discard_all_idle(self, offsets: Sequence[int], how: QueueCounter, now: Now) -> None:
        """Discard many records that await delivery, or dead-letter them if the queue group's settings say so for the
        reason `how`. `offsets` must be ascending.
        """
        self.dispatch.discard_sorted(offsets, self.records)
        for place in (self.waiting, self.delayed):
            if place:
                place.discard_sorted(offsets)
        if self.uses_dead_letters(how):
            for offset in offsets:
                self.discard_undelivered(offset, how, now)
            return
        keys = dict.fromkeys(
            [key for offset in offsets if (key := self._leave_key_queue(offset))] if self.is_key_ordered else ()
        )
        self.finish_records(offsets, how)
        for key in keys:
            self._unblock_key_head(key, now)

    def discard_ready_below(self, below: int, how: QueueCounter) -> int:
        """Discard the ready records before the offset `below` in bulk, and return how many. Records that were copied
        out of the log to survive retention are kept.

        This works on whole bitmap pages, because there may be many millions of records. It is only for groups without
        ordering, lanes or priorities.
        """
        assert not self.is_key_ordered
        assert not self.dispatch.has_lanes
        ready = self.dispatch.ready
        closed = 0
        for page in ready.pages():
            before = (1 << max(0, min(PAGE, below - page * PAGE))) - 1
            if bits := ready.page(page) & before & ~self.held.offsets.page(page):
                closed += ready.discard_page(page, bits)
                self.open.discard_page(page, bits)
                for part in range(page * PAGE >> SHIFT, (page + 1) * PAGE >> SHIFT) if self.records else ():
                    self._drop_page_if_finished(part)
        self.closed += closed
        self.counters[how] += closed
        return closed

    def adopt_records(self, former: QueueGroup, offsets: Sequence[int], now: Now) -> None:
        """Give a group that a seek has just created the open records at the ascending `offsets` before its start. Dead
        letters stay so. The others await their first attempt, like the records that the group reads again.

        It then starts at the first of them. The offsets between them count as hidden, so not as finished messages.
        """
        self.start = offsets[0]
        self.closed = self.counters[QueueCounter.HIDDEN] = self.frontier - self.start - len(offsets)
        records = self.records
        records.copy_from(former.records, offsets)
        self.open.add_sorted(offsets)
        for offset in offsets:
            if (dead_letter := former.parked.get(offset)) is not None:
                self.parked.add(offset, dead_letter)
                records.set(records.expires, offset, 0)  # it has no timer here, and a redrive would clear it
                continue
            records.set(records.deliveries, offset, 0)
            records.set(records.failures, offset, 0)
            if records.expires[offset] > now.wall_ms:
                self.expiries.add(records.expires[offset], offset)
            self.admit(offset, now)

    def remove_dead_letter(self, offset: int, how: QueueCounter) -> None:
        """Permanently remove a dead letter from the queue group. It no longer blocks later records of its key, so key
        ordering needs no update.
        """
        self.parked.remove(offset)
        self._mark_finished(offset, how, 0)

    def finish_records(self, offsets: Sequence[int], how: QueueCounter) -> None:
        """Mark the records at the ascending `offsets` as finished. The caller must have removed them from their
        previous states and from the per-key ordering queues.
        """
        closed = self.open.discard_sorted(offsets)
        assert closed == len(offsets), "only open records are closed"
        self.closed += closed
        self.counters[how] += closed
        if self.held.offsets:
            self.held.closed.update(offset for offset in offsets if offset in self.held)
        if self.records:
            for page in sorted({offset >> SHIFT for offset in offsets}):
                self._drop_page_if_finished(page)

    def advance_time(self, now: Now, most: int) -> int:
        """Make delayed records deliverable once they are due, and expire records that are past their expiry time.
        Handle at most `most` records, and return how many were handled.

        ``command_handlers.expire`` handles leases.
        """

        def expire(offset: int) -> None:
            self.discard_idle(offset, QueueCounter.EXPIRED, now)  # a leased one expires when its lease has ended

        count = self.due_ticks.fire_due(now.log_tick, most, self._mark_ready)
        count += self.due_walls.fire_due(now.wall_ms, most - count, self._mark_ready)
        return count + self.expiries.fire_due(now.wall_ms, most - count, expire)

    def reindex(self, now: Now) -> None:
        """Recompute which records are ready, waiting and delayed."""
        for _ in self.reindex_in_steps(now):
            pass

    def reindex_in_steps(self, now: Now) -> Iterator[int]:
        """Do the work of `reindex`, and yield the number of records in each lease and each page that it has indexed."""
        return self._build_indexes(now, owner=self)

    def reindex_and_swap(self, now: Now) -> Iterator[int]:
        """Do the same, but keep the old indexes until the last step, so that the group can be read meanwhile."""
        rebuilt = copy(self)
        yield from rebuilt._build_indexes(now, owner=self)
        self.dispatch, self.keys, self.aging = rebuilt.dispatch, rebuilt.keys, rebuilt.aging
        self.waiting, self.delayed = rebuilt.waiting, rebuilt.delayed
        self.due_ticks, self.due_walls, self.expiries = rebuilt.timer_queues

    # -- within ----------------------------------------------------------------------------------------------------

    def _build_indexes(self, now: Now, owner: QueueGroup) -> Iterator[int]:
        late = [schedule.late for schedule in self.timer_queues]
        self._clear_indexes(self.dispatch.cursor, owner)
        for schedule, moment in zip(self.timer_queues, late, strict=True):
            schedule.late = moment
        leased = OffsetSet()
        for _, lease in self.leases:
            for offset in lease.in_flight_offsets():
                leased.add(offset)
                if key := self._ordering_key_hash(offset):
                    self.keys.lease(key)
            yield len(lease.offsets)
        plain = not self.records and not self.settings.is_fair
        for page in self.open.pages():
            idle = self.open.page(page) & ~leased.page(page) & ~self.parked.offsets.page(page)
            if plain:
                self.dispatch.ready.set_page(page, idle)
            elif idle or leased.page(page) or self.records.expires.pages:
                for at in range(0, PAGE, WIDTH):
                    first = page * PAGE + at
                    self._index_page(first, idle >> at & (1 << WIDTH) - 1, leased.part(first, WIDTH), now)
                    yield self.open.part(first, WIDTH).bit_count()
            yield 1

    def _index_page(self, first: int, idle: int, leased: int, now: Now) -> None:
        """Index the page of records from the offset `first`, after all earlier pages. `idle` and `leased` are bitmaps.

        Records without a key, lane or priority need no work of their own if all of them are ready, or all are
        scheduled for later.
        """
        number = first >> SHIFT
        records = self.records
        if first < self.expired_below:
            for offset in takewhile(self.expired_below.__gt__, _offsets_in_bitmap(first, idle)):
                self.defer_expiry(offset)
        self._index_expiries(number, now)
        has_keys = self.is_key_ordered and number in records.keys.pages
        due = records.due.stored_page(number)
        if not (has_keys or due or self.settings.is_fair or number in records.priorities.pages):
            self.dispatch.ready.add_bitmap(first, idle)
        elif not has_keys and due and idle and (lowest := min(due)) >> 1 > now.wall_ms and not reduce(or_, due) & 1:
            self.delayed.add_bitmap(first, idle)
            self.due_walls.add(lowest >> 1, first + due.index(lowest))
        else:
            for offset in _offsets_in_bitmap(first, idle | leased):
                if key := self._ordering_key_hash(offset):
                    self.keys.add(key, offset)
                if leased >> offset - first & 1:
                    continue
                if key:
                    self.waiting.add(offset)
                    self._unblock_key_head(key, now)
                else:
                    self._mark_ready_or_delayed(offset, now)

    def _index_expiries(self, page: int, now: Now) -> None:
        expires = self.records.expires
        if page in expires.pages:
            for offset in _offsets_in_bitmap(page << SHIFT, self.open.part(page << SHIFT, WIDTH)):
                if not self.expiries.has_come(expires[offset], offset, now.wall_ms):
                    self.expiries.add(expires[offset], offset)

    def _delay_timers_of_page(self, clock: int, page: int) -> Iterator[Timer]:
        """Yield the timers of a page's delayed records: those in log ticks if `clock` is 1, and else the others."""
        for offset in _offsets_in_bitmap(page << SHIFT, self.delayed.part(page << SHIFT, WIDTH)):
            if (due := self.records.due[offset]) & 1 == clock:
                yield Timer(due >> 1, offset)

    def _ordering_key_hash(self, offset: int) -> int:
        return self.records.keys[offset] if self.is_key_ordered else 0

    def _expire_or_queue(self, offset: int, key: int, now: Now) -> None:
        expires = self.records.expires[offset]
        is_too_old = offset < self.expired_below and not self.records.redrives[offset]
        if 0 < expires <= now.wall_ms or (is_too_old and not self.defer_expiry(offset)):
            self.discard_undelivered(offset, QueueCounter.EXPIRED, now)
        elif key:
            self.waiting.add(offset)
            self._unblock_key_head(key, now)
        else:
            self._mark_ready_or_delayed(offset, now)

    def _unblock_key_head(self, key: int, now: Now) -> None:
        """Unblock the oldest unfinished record of a key, unless it must wait for in-flight records of that key."""
        if key not in self.keys.leased or self.settings.early_key_retries:
            head = self.keys.head(key)
            if head is not None and self.waiting.discard(head):
                self._mark_ready_or_delayed(head, now)

    def _mark_ready_or_delayed(self, offset: int, now: Now) -> None:
        """Mark a record that is not blocked by key ordering as ready for delivery, or as delayed if it is not
        due yet.
        """
        if self.has_come(offset, now):
            self.dispatch.add(offset, self.records.priorities[offset], self.records.lanes[offset])
        else:
            self.delayed.add(offset)
            due = self.records.due[offset]
            (self.due_ticks if due & 1 else self.due_walls).add(due >> 1, offset)

    def _mark_ready(self, offset: int) -> None:
        self.delayed.discard(offset)
        self.dispatch.add(offset, self.records.priorities[offset], self.records.lanes[offset])

    def _withdraw_from_delivery(self, offset: int) -> bool:
        """Remove a record from those that await delivery (ready, waiting or delayed), and return whether it
        was there.
        """
        if self.waiting.discard(offset) or self.delayed.discard(offset):
            return True
        return self.dispatch.discard(offset, self.records.priorities[offset], self.records.lanes[offset])

    def _leave_key_queue(self, offset: int) -> int:
        """Remove a record from the queue that keeps its key's records in order. Return the key's hash, or 0 if none."""
        if key := self._ordering_key_hash(offset):
            self.keys.remove(key, offset)
        return key

    def _mark_finished(self, offset: int, how: QueueCounter, key: int) -> None:
        self.open.discard(offset)
        self.closed += 1
        self.counters[how] += 1
        if key:
            self.keys.remove(key, offset)
        if offset in self.held:
            self.held.closed.add(offset)
        self._drop_page_if_finished(offset >> SHIFT)

    def _drop_page_if_finished(self, page: int) -> None:
        if not self.open.part(page << SHIFT, WIDTH):
            self.records.drop(page)
            for schedule in (*self.timer_queues, self.aging):
                schedule.forget(page)


def _offsets_in_bitmap(first: int, bits: int) -> Iterator[int]:
    """Iterate over the offsets of a bitmap that begins at `first`, as ``OffsetSet.part`` returns it."""
    return offsets_in_page(first // PAGE, bits << first % PAGE)


def earliest(first: int | None, other: int | None) -> int | None:
    if other is None:
        return first
    return other if first is None else min(first, other)


# -- counts ------------------------------------------------------------------------------------------------------------


@frozen
class GroupCounts:
    """The number of a queue group's records in each state. The counts add up to the number of offsets from the group's
    first offset (`start`) to the next one to be enqueued (`frontier`).
    """

    start: int
    frontier: int
    floor: int
    """The offset below which every record is closed."""
    closed: int
    ready: int
    waiting: int
    """The number of records that wait for an earlier record of their key."""
    leased: int
    delayed: int
    parked: int
    routed: int
    """The number of parked records that were copied to the dead-letter topic."""
    leases: int
    counters: dict[QueueCounter, int]

    @property
    def finished_count(self) -> int:
        """The number of messages that the queue group has finished with, for example by acknowledging or
        dropping them.
        """
        return self.closed - self.counters[QueueCounter.HIDDEN]

    @classmethod
    def of(cls, group: QueueGroup) -> GroupCounts:
        return cls(
            group.start,
            group.frontier,
            group.ack_floor,
            group.closed,
            group.ready,
            len(group.waiting),
            group.leases.outstanding,
            len(group.delayed),
            len(group.parked.offsets),
            len(group.parked.routed),
            len(group.leases),
            {counter: group.counters[counter] for counter in QueueCounter},
        )
