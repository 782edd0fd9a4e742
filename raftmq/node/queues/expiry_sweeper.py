"""Removes the records of a queue group that expire or exceed its limit.

A *sweep* is a log operation that removes records in bulk, and a *grant* leases messages to a receive call. The sweeps
that affect a call run before it is served, so no grant includes a record that was expired or over the limit when its
call arrived. Calls that were already waiting get new records first. Without calls, a single timer runs the sweeps when
they are due, on average at most once every REST_MS, so a group with nothing due costs nothing.

Expiry (``message_ttl_ms``) needs no per-record state. Log times never decrease, so the leader looks up the first offset
that is young enough, and only once the oldest record that it knows of has expired. The age of a scheduled record
counts from its due time, so the group sets such records aside (``QueueGroup.aging``) for a later sweep. In a restored
cluster, no age counts from before the restore.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf

from raftmq.common.ids import Offset, Tick
from raftmq.common.settings_schema import NUMBER_MAX
from raftmq.core.partition.queues.command_handlers import excess_offsets, sweep_limit, sweeps_only_enqueued
from raftmq.core.partition.queues.commands import Cause, QueueAnswer, Sweep, Swept
from raftmq.core.partition.queues.delivery_state import Now, QueueGroup
from raftmq.core.partition.queues.settings import DUE_RULES
from raftmq.core.partition.queues.state_machine import NextDeadlines
from raftmq.errors import NotReady, RaftmqError
from raftmq.node.partition.leader.depth_limits import QueueGroupDepth
from raftmq.node.queues.outputs import AppendTimeQuery
from raftmq.node.queues.pending_receives import PendingReceive
from raftmq.node.queues.read_ahead import STEP_AHEAD, Lookahead, may_read_ahead, unleased_count
from raftmq.node.queues.record_cache import ENQUEUE_MAX, AppendTimeResult
from raftmq.node.queues.views import GroupView
from raftmq.settings import QueueSettings

REST_MS = 50
"""Minimum average interval between rounds that no call is waiting for, so that a stream of records shares entries."""
BURST_ROUNDS = 8
"""A group that was idle may run this many rounds without a rest. A record needs one to be enqueued and one to expire,
and a rest between them would add to a short TTL."""
FAILED_REST_MS = 1_000
GRACE_MS = 10
"""A record outlives its TTL by this much unless a call arrives, so that a waiting call gets it however short the TTL
is."""
COUNTED_MAX = 65_536
"""Maximum number of idle records that a group enqueues to count them accurately. Unseen records may be expired,
scheduled, or not messages at all."""
ROUND_MAX_MS = 10_000
"""A round takes no further step after this time, so that the next one sees what has become due meanwhile."""


@dataclass(slots=True)
class _SweepRound:
    """The removal of everything that was expired or in excess at one moment. It takes one step at a time, which is a
    read or a log entry. Expiry comes first, so that it frees space under the limit.
    """

    end: Offset
    now: Now
    expires_at_ms: int
    """The wall-clock time by which ages are judged."""
    began: Tick
    counters: list[Callable[[], None]]
    """The callers that wait to count the group's messages."""
    is_waiting: bool = False
    """Whether a step has no result yet."""
    ages: tuple[QueueGroup, AppendTimeResult, int] | None = None
    """While records are being expired: the state and the time limit for which their ages were read, and the result."""
    has_read_ages: bool = False


class Sweeper:
    """Removes the expired and excess records of one queue group during one leader term."""

    def __init__(self, group: GroupView, lookahead: Lookahead) -> None:
        self._group = group
        self._partition = group.partition
        self._lookahead = lookahead
        self._round: _SweepRound | None = None
        self._catch_up_callbacks: list[Callable[[], None]] = []
        """The callers that wait for the next round."""
        self._paused_until = 0
        self._has_failed = False
        self._is_closed = False
        self._cached_timer_precision: tuple[QueueSettings | None, bool] = None, False
        """The latest argument and result of ``_needs_precise_timers``."""
        self._age_tracked_state: QueueGroup | None = None
        """The state that the next two fields refer to. A seek replaces the state."""
        self._oldest_ms = 0
        """A lower bound on the append time of the records that can still expire by age."""
        self._expiry_watermark = (0, 0)
        """A wall-clock time and an offset. All records before that offset that were appended by then have been
        expired."""

    # -- for calls ---------------------------------------------------------------------------------------------------

    def must_read_until(self, state: QueueGroup) -> int:
        """Return the offset up to which the queue group must read records from the log before it delivers any message.

        This is needed if one of them has a priority or the group may be over its backlog limit. Return 0 if there is no
        need, or if the delivery state is full.
        """
        partition = self._partition
        is_over = self._has_value_size_limit or self._backlog_to_keep(state) is not None
        below = partition.next_offset if is_over else min(partition.extents.prioritized_below, partition.next_offset)
        return below if state.frontier < below and may_read_ahead(state) else 0

    def must_sweep_first(self, state: QueueGroup, call: PendingReceive) -> bool:
        """Return whether expired or excess records must be removed before messages are leased to `call`, and start the
        removal if so."""
        is_too_old = self._may_be_too_old(state, call.wall_ms, call.horizon) or self._has_expired_scheduled(
            state, call.wall_ms
        )
        if not is_too_old and self._fits_one_sweep(state):
            return False
        if self._round is None and not (self._has_failed and self._partition.tick() < self._paused_until):
            self._begin_round(0)
        return True

    def drop_excess_before_grant(self, state: QueueGroup, call: PendingReceive) -> None:
        """Submit the removal of the records that exceeded the queue group's backlog limit when the receive request
        `call` arrived. Call this before delivering messages to it.
        """
        if (op := self._overflow_op(state, call.horizon)) is not None:
            self._group.outputs.submit(op, self._note_overflow)

    def catch_up(self, done: Callable[[], None]) -> None:
        """Call `done` once the group's message counts are current, or the attempt to make them so has failed."""
        if self._is_closed:
            done()
            return
        self._catch_up_callbacks.append(done)
        if self._round is None:
            self._begin_round(0)

    # -- rounds ------------------------------------------------------------------------------------------------------

    def resume(self) -> None:
        """Take the next step of the round, if the last one has its result. Call this before the calls are served."""
        if self._round is not None and not self._round.is_waiting:
            self._run_round_step(self._round)

    def start_round_if_due(self, state: QueueGroup) -> None:
        """Begin a round if one is due. Call this after the calls are served."""
        if self.due_in_ms(state) == 0:
            self._begin_round(GRACE_MS)

    def due_in_ms(self, state: QueueGroup) -> float:
        """Return the time until the next round is due."""
        partition = self._partition
        settings = self._group.record.settings
        if self._cached_timer_precision[0] is not settings:
            self._cached_timer_precision = settings, _needs_precise_timers(settings)
        is_watched = self._cached_timer_precision[1]
        if self._round is not None or not (is_watched or state.frontier < partition.extents.prioritized_below):
            return inf
        wait, (tick, wall_ms), ttl_ms = inf, partition.stamp(), settings.message_ttl_ms
        if self._overflow_op(state, state.frontier) is not None or (
            not self._lookahead.is_busy and state.frontier < self._read_ahead_target(state)
        ):
            wait = 0
        elif is_watched:
            moments = ((state.next_timer_tick(), tick), (state.next_timer_wall_ms(), wall_ms))
            wait = min((at - now for at, now in moments if at is not None), default=inf)
            if ttl_ms and _first_expirable(state) < partition.next_offset:
                wait = min(wait, self._oldest_expirable_ms(state) + ttl_ms + GRACE_MS - wall_ms)
            if ttl_ms and (due_ms := state.aging.next_time()) is not None:
                wait = min(wait, self._aging_since(due_ms) + ttl_ms + GRACE_MS - wall_ms)
        return max(0, wait, self._paused_until - partition.tick())

    def close(self) -> None:
        """Release the callers of ``catch_up``, because no pass will follow."""
        counters = self._catch_up_callbacks + ([] if self._round is None else self._round.counters)
        self._catch_up_callbacks = []
        self._round = None
        self._is_closed = True
        for done in counters:
            done()

    def _begin_round(self, grace_ms: int) -> None:
        assert self._round is None
        partition = self._partition
        now = Now(*self._partition.stamp())
        counters = self._catch_up_callbacks
        self._catch_up_callbacks = []
        self._round = _SweepRound(partition.next_offset, now, now.wall_ms - grace_ms, partition.tick(), counters)
        self._run_round_step(self._round)

    def _run_round_step(self, round_: _SweepRound) -> None:
        assert not round_.is_waiting
        state = self._group.state
        submit = self._group.outputs.submit
        end = round_.end
        stepped = partial(self._on_step_done, round_)
        round_.is_waiting = True
        if state is None or self._partition.tick() >= round_.began + ROUND_MAX_MS:
            self._end_round(round_, None)
        elif self._expire(round_, state):
            pass
        elif (op := self._overflow_op(state, min(end, state.frontier))) is not None:
            submit(op, partial(self._on_overflow_step_done, round_))
        elif self._has_expired_scheduled(state, round_.expires_at_ms):
            submit(self._expiry_op(state, state.expired_below, round_.expires_at_ms), stepped)
        elif state.frontier < (below := min(end, self._read_ahead_target(state, is_counted=bool(round_.counters)))):
            self._lookahead.step(state, min(below, state.frontier + STEP_AHEAD), stepped)
        elif NextDeadlines(state.next_timer_tick(), state.next_timer_wall_ms()).is_over(round_.now):
            submit(None, stepped)
        else:
            self._end_round(round_, None)

    def _on_step_done(self, round_: _SweepRound, result: object) -> None:
        assert round_.is_waiting
        round_.is_waiting = False
        if isinstance(result, RaftmqError) and round_ is self._round:
            self._end_round(round_, result)

    def _end_round(self, round_: _SweepRound, error: RaftmqError | None) -> None:
        assert round_ is self._round
        self._round, self._has_failed = None, error is not None
        if error is not None:
            self._paused_until = self._partition.tick() + FAILED_REST_MS
            self._group.fail_if_refused(error)
        elif not round_.counters:
            full_burst_at = round_.began - (BURST_ROUNDS - 1) * REST_MS
            self._paused_until = min(max(self._paused_until, full_burst_at), round_.began) + REST_MS
        for done in round_.counters:
            done()
        if self._catch_up_callbacks:
            self._begin_round(0)

    def _read_ahead_target(self, state: QueueGroup, *, is_counted: bool = False) -> int:
        """Return the offset up to which the group must enqueue records even if no receive call is waiting."""
        if (is_counted and unleased_count(state) < COUNTED_MAX) or (
            _reads_ahead(self._group.record.settings) and may_read_ahead(state)
        ):
            return self._partition.next_offset
        return self.must_read_until(state)

    # -- overflow ----------------------------------------------------------------------------------------------------

    @property
    def _has_value_size_limit(self) -> bool:
        """Whether the queue group drops records as soon as the total size of their values exceeds a limit. A record's
        size is known only once the queue group has read it from the log.
        """
        settings = self._group.record.settings
        return bool(settings.max_value_bytes) and settings.drops_exactly

    def _fits_one_sweep(self, state: QueueGroup) -> bool:
        """Return whether a single removal operation is enough to bring the queue group within its limit."""
        if not self._group.record.settings.drops_exactly:  # a fast path for most groups
            return True
        most = sweep_limit(state, Cause.OVERFLOWED) - self._lookahead.arriving
        message_count = state.ready + len(state.waiting)
        if self._has_value_size_limit and message_count > most:
            op = self._value_size_overflow_op(state, state.frontier)
            return most >= 0 and len(excess_offsets(state, op.below, op.keep, op.keep_bytes, most + 1)) <= most
        kept = self._backlog_to_keep(state)
        return kept is None or message_count - kept <= most

    def _value_size_overflow_op(self, state: QueueGroup, horizon: int) -> Sweep:
        """Return the queue operation that drops records to keep the total size of the queue group's message values
        within its limit. Records that the queue group has no room to track yet are assumed to be of average size.
        """
        settings, (arriving, unseen) = self._group.record.settings, self._count_around_frontier(state, horizon)
        message_count = state.ready + len(state.waiting) + arriving
        keep = max(0, settings.max_depth_records - unseen) if settings.max_depth_records else NUMBER_MAX
        keep_bytes = (
            max(1, settings.max_value_bytes * message_count // (message_count + unseen))
            if unseen
            else settings.max_value_bytes
        )
        return Sweep(self._group.queue, Cause.OVERFLOWED, Offset(horizon), keep, keep_bytes)

    def _backlog_to_keep(self, state: QueueGroup) -> int | None:
        """Return how many unleased records the queue group may keep if it is over its backlog limit and drops only the
        excess. Otherwise return None.
        """
        record = self._group.record
        partition = self._partition
        if not record.settings.drops_exactly or self._has_value_size_limit:
            return None
        room = QueueGroupDepth(self._group.queue, record.name, record.settings.depth, state, counts_leased=False)
        return room.count_within_limits(partition.extents, partition.next_offset)

    def _overflow_op(self, state: QueueGroup, horizon: int) -> Sweep | None:
        """Return the queue operation that drops the queue group's excess records before offset `horizon`, or None if it
        is within its backlog limit.
        """
        if not self._group.record.settings.drops_exactly:  # a fast path for most groups
            return None
        arriving, unseen = self._count_around_frontier(state, horizon)
        if self._has_value_size_limit:
            op = self._value_size_overflow_op(state, horizon)
            return op if arriving or excess_offsets(state, horizon, op.keep, op.keep_bytes, 1) else None
        kept = self._backlog_to_keep(state)
        if kept is None:
            return None
        kept = max(0, kept - unseen)
        places = (state.dispatch.ready, state.waiting)
        if arriving + sum(len(place) - place.count_from(horizon) for place in places) <= kept:
            return None
        return Sweep(self._group.queue, Cause.OVERFLOWED, Offset(horizon), kept)

    def _count_around_frontier(self, state: QueueGroup, horizon: int) -> tuple[int, int]:
        """Return the number of records before `horizon` that are enqueued by the time a sweep submitted now is applied,
        and the number of later ones that take part of the limit. Those count only if the group has no room to enqueue
        them, because some may not be messages.
        """
        partition = self._partition
        covered = max(state.frontier, min(horizon, self._lookahead.tracked_below(state)))
        unseen = 0 if may_read_ahead(state) else partition.extents.hidden.visible(covered, partition.next_offset)
        return covered - state.frontier, max(0, unseen)

    def _on_overflow_step_done(self, round_: _SweepRound, answer: QueueAnswer | RaftmqError) -> None:
        self._note_overflow(answer)
        self._on_step_done(round_, answer)

    def _note_overflow(self, answer: QueueAnswer | RaftmqError) -> None:
        if isinstance(answer, Swept) and answer.records:
            self._partition.on_overflow(self._group.record.name, answer.records)

    # -- expiry ------------------------------------------------------------------------------------------------------

    def _oldest_expirable_ms(self, state: QueueGroup) -> int:
        if state is not self._age_tracked_state:
            self._age_tracked_state = state
            self._oldest_ms = 0
            self._expiry_watermark = (0, 0)
        return self._aging_since(self._oldest_ms)

    def _aging_since(self, wall_ms: int) -> int:
        return max(wall_ms, self._partition.extents.restored_ms)

    def _may_be_too_old(self, state: QueueGroup, wall_ms: int, end: int) -> bool:
        """Whether a record before `end` may have exceeded the maximum age at `wall_ms` without having been removed."""
        ttl_ms = self._group.record.settings.message_ttl_ms
        if not ttl_ms or wall_ms < self._oldest_expirable_ms(state) + ttl_ms:
            return False
        return (wall_ms - ttl_ms > self._expiry_watermark[0] or end > self._expiry_watermark[1]) and _first_expirable(
            state
        ) < end

    def _has_expired_scheduled(self, state: QueueGroup, wall_ms: int) -> bool:
        """Return whether a scheduled record exceeded the maximum age at `wall_ms` and has not been removed."""
        ttl_ms = self._group.record.settings.message_ttl_ms
        due_ms = state.aging.next_time()
        return bool(ttl_ms) and due_ms is not None and self._aging_since(due_ms) + ttl_ms <= wall_ms

    def _expiry_op(self, state: QueueGroup, below: int, wall_ms: int) -> Sweep:
        """Return the queue operation that expires the records before offset `below`, and the scheduled records that
        have been due for longer than the message TTL at `wall_ms`.
        """
        ttl_ms = self._group.record.settings.message_ttl_ms
        due_by_ms = max(0, wall_ms - ttl_ms) if ttl_ms and state.settings.rules >= DUE_RULES else 0
        return Sweep(self._group.queue, Cause.EXPIRED, Offset(below), due_by_ms=due_by_ms)

    def _expire(self, round_: _SweepRound, state: QueueGroup) -> bool:
        """Take the round's next step towards expiring the records that are too old. Return False if none is left."""
        outputs = self._group.outputs
        wall_ms = round_.expires_at_ms
        if not round_.has_read_ages and self._may_be_too_old(state, wall_ms, round_.end):
            first = Offset(_first_expirable(state))
            until_ms = wall_ms - self._group.record.settings.message_ttl_ms
            outputs.read(AppendTimeQuery(first, until_ms, partial(self._on_ages_read, round_, state, first, until_ms)))
            return True
        round_.has_read_ages = True
        if round_.ages is None:
            return False
        aged, ages, until_ms = round_.ages
        below = min(round_.end, ages.old_below)
        stepped = partial(self._on_step_done, round_)
        if aged is state and state.expired_below < below:
            if sweeps_only_enqueued(state, Cause.EXPIRED) and state.expired_below >= state.frontier:
                step = STEP_AHEAD if state.settings.parks_expired else ENQUEUE_MAX
                self._lookahead.step(state, min(below, state.frontier + step), stepped)
            else:
                outputs.submit(self._expiry_op(state, below, wall_ms), stepped)
            return True
        round_.ages = None
        if aged is self._age_tracked_state:
            self._oldest_ms = max(self._oldest_ms, ages.oldest_ms)
            self._expiry_watermark = max(self._expiry_watermark, (until_ms, round_.end))
        return False

    def _on_ages_read(
        self, round_: _SweepRound, state: QueueGroup, first: Offset, until_ms: int, ages: AppendTimeResult | RaftmqError
    ) -> None:
        error = None
        if isinstance(ages, AppendTimeResult):
            round_.ages = (state, ages, until_ms)
            round_.has_read_ages = True
        elif _first_expirable(state) == first:  # otherwise the record was trimmed, and the next step reads again
            error = NotReady(f"the age of the record at offset {first} cannot be read: {ages.message}")
        self._on_step_done(round_, error)


def _reads_ahead(settings: QueueSettings) -> bool:
    """Return whether a group enqueues new records without waiting for a receive call. It does so to dead-letter expired
    records on time, or to keep its backlog count accurate.
    """
    return settings.at_expiry == "park" or bool(settings.delay_ms or settings.max_value_bytes)


def _needs_precise_timers(settings: QueueSettings) -> bool:
    """Return whether a client may observe the effect of a group's timers without a receive call, so that they must be
    precise. Otherwise they are handled within a second.
    """
    is_timed = bool(settings.message_ttl_ms) or _reads_ahead(settings) or settings.drops_exactly
    return is_timed or settings.has_dead_letters or settings.single_active_worker


def _first_expirable(state: QueueGroup) -> int:
    """Return the offset of the queue group's first unacknowledged record that can still expire by age."""
    return next(state.open.offsets(state.expired_below), state.frontier)
