"""Removes the records of a queue group that expire, exceed its limit or are purged.

A *sweep* is a log operation that removes records in bulk, and a *grant* leases messages to a receive call. The sweeps
that affect a call run before it is served, so no grant includes a record that was expired or over the limit when its
call arrived. Calls that were already waiting get new records first. Without calls, a single timer runs the sweeps when
they are due, at most once every REST_S, so a group with nothing due costs nothing.

Expiry (``message_ttl_ms``) needs no per-record state. Log times never decrease, so the leader looks up the first offset
that is young enough, and only once the oldest record that it knows of has expired. The age of a scheduled record
counts from its due time, so the group sets such records aside (``QueueGroup.aging``) for a later sweep.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import ceil, inf
from typing import TYPE_CHECKING

from raftmq.common.ids import Offset
from raftmq.common.settings_schema import NUMBER_MAX
from raftmq.core.partition.queues.command_handlers import excess, sweeps_only_known, swept_max
from raftmq.core.partition.queues.commands import Cause, QueueAnswer, Sweep, Swept
from raftmq.core.partition.queues.delivery_state import Now, QueueGroup
from raftmq.core.partition.queues.settings import DUE_RULES
from raftmq.core.partition.queues.state_machine import Due
from raftmq.errors import DeadlineExceeded, NotReady, RaftmqError
from raftmq.node.replica.leader.depth_limits import QueueGroupDepth
from raftmq.node.replica.queues.pending_receives import PendingReceive
from raftmq.node.replica.queues.read_ahead import STEP_AHEAD, has_room, idle_count
from raftmq.node.replica.queues.record_cache import ENQUEUE_MAX, held_wall_ms
from raftmq.settings import Overflow

if TYPE_CHECKING:
    from raftmq.node.replica.queues.group_leader import QueueGroupLeader

REST_S = 0.05
"""Minimum interval between sweeps that no call is waiting for, so that records due in quick succession share
entries."""
FAILED_REST_S = 1.0
GRACE_MS = 10
"""A record outlives its TTL by this much unless a call arrives, so that a waiting call gets it however short the TTL
is."""
COUNTED_MAX = 65_536
"""Maximum number of idle records that a group enqueues to count them accurately. Unseen records may be expired,
scheduled, or not messages at all."""
ROUND_TIMEOUT_MS = 10_000
CATCH_UP_MS = 1_000


class Sweeper:
    """Removes the expired, excess and purged records of one queue group during one leader term."""

    def __init__(self, group: QueueGroupLeader) -> None:
        self._group = group
        self._leader = group.leader
        self._is_busy = False
        self._rests_until = 0.0
        self._has_failed = False
        self._aged: QueueGroup | None = None
        """The state that the next two fields refer to. A seek replaces the state."""
        self._oldest_ms = 0
        """A lower bound on the append time of the records that can still expire by age."""
        self._swept = (0, 0)
        """A wall-clock time and an offset. All records before that offset that were appended by then have been
        expired."""

    # -- for calls ---------------------------------------------------------------------------------------------------

    def urgent_below(self, state: QueueGroup) -> int:
        """Return the offset up to which the queue group must read records from the log before it delivers any message.

        This is needed if one of them has a priority or the group may be over its backlog limit. Return 0 if there is no
        need, or if the delivery state is full.
        """
        leader = self._leader
        is_over = self._limits_values or self._kept(state) is not None
        below = leader.next_offset if is_over else min(leader.machine.prioritized_below, leader.next_offset)
        return below if state.frontier < below and has_room(state) else 0

    def holds_back(self, state: QueueGroup, call: PendingReceive) -> bool:
        """Return whether expired or excess records must be removed before messages are leased to `call`, and start the
        removal if so."""
        is_too_old = self._may_be_too_old(state, call.wall_ms, call.horizon) or self._has_aged(state, call.wall_ms)
        if not is_too_old and self._fits_one_sweep(state):
            return False
        self._begin(0)
        return True

    def before_grant(self, state: QueueGroup, call: PendingReceive) -> None:
        """Submit the removal of the records that exceeded the queue group's backlog limit when the receive request
        `call` arrived. Call this before delivering messages to it.
        """
        if (op := self._overflow_op(state, call.horizon)) is not None:
            self._leader.submit(op, self._note_overflow)

    async def catch_up(self) -> None:
        """Process the queue group's pending expiries and overflow drops, so that its message counts are current. Give
        up after CATCH_UP_MS.
        """
        with suppress(RaftmqError, TimeoutError):
            async with asyncio.timeout(CATCH_UP_MS / 1000):
                if self._group.state is None:
                    await self._group.lookahead.step(0)
                await self._round(0, self._counted_below)

    async def purge(self, timeout_ms: int) -> int:
        """Remove all records of the queue group that are neither leased nor dead-lettered, and return their number.
        Some may already be removed if this raises DeadlineExceeded, NotLeader or a similar error.
        """
        op, purged = Sweep(self._group.queue, Cause.PURGED, self._leader.next_offset), 0
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await self.catch_up()
                self._group.configure()
                while isinstance(answer := await self._leader.execute(op), Swept):
                    purged += answer.records
                    if answer.is_done:
                        break
        except TimeoutError:
            raise DeadlineExceeded("not all messages were purged in time: purge again to remove the rest") from None
        except RaftmqError as error:
            raise (DeadlineExceeded(f"{purged} messages are purged: {error.message}") if purged else error) from None
        return purged

    # -- timers ------------------------------------------------------------------------------------------------------

    def tend(self, state: QueueGroup) -> None:
        """Start removing the queue group's expired or excess records if that is due. This runs each time after the
        pending receive calls are served."""
        if self.due_in_ms(state) == 0:
            self._begin(GRACE_MS)

    def due_in_ms(self, state: QueueGroup) -> int | None:
        """Return the time until the next removal of records is due, or None if no timer is pending."""
        if self._is_busy or not (self._group.is_watched or state.frontier < self._leader.machine.prioritized_below):
            return None
        wait, (tick, wall_ms), ttl_ms = inf, self._leader.stamp(), self._group.record.settings.message_ttl_ms
        if self._overflow_op(state, state.frontier) is not None or (
            not self._group.lookahead.is_busy and state.frontier < self._wanted_below(state)
        ):
            wait = 0
        elif self._group.is_watched:
            moments = ((state.next_tick(), tick), (state.next_wall(), wall_ms))
            wait = min((at - now for at, now in moments if at is not None), default=inf)
            if ttl_ms and _first_expirable(state) < self._leader.next_offset:
                wait = min(wait, self._oldest(state) + ttl_ms + GRACE_MS - wall_ms)
            if ttl_ms and (due_ms := state.aging.next_time()) is not None:
                wait = min(wait, due_ms + ttl_ms + GRACE_MS - wall_ms)
        rest_ms = (self._rests_until - asyncio.get_running_loop().time()) * 1000
        return None if wait == inf else ceil(max(0, wait, rest_ms))

    def _begin(self, grace_ms: int) -> None:
        is_resting = self._has_failed and asyncio.get_running_loop().time() < self._rests_until
        if not self._is_busy and not is_resting:
            self._is_busy = True
            self._leader.spawn(self._run(grace_ms))

    async def _run(self, grace_ms: int) -> None:
        began, self._has_failed = asyncio.get_running_loop().time(), False
        try:
            async with asyncio.timeout(ROUND_TIMEOUT_MS / 1000):
                await self._round(grace_ms, self._wanted_below)
        except TimeoutError:
            pass  # the next sweep continues
        except RaftmqError as error:
            self._has_failed = True
            self._group.fail_if_refused(error)
        self._is_busy = False
        self._rests_until = asyncio.get_running_loop().time() + FAILED_REST_S if self._has_failed else began + REST_S
        self._leader.wake()

    async def _round(self, grace_ms: int, wanted_below: Callable[[QueueGroup], int]) -> None:
        """Remove all expired and excess records now. Expiry comes first, so that it frees space under the limit."""
        group, leader = self._group, self._leader
        end, now = leader.next_offset, Now(*leader.stamp())
        await self._expire(now.wall_ms - grace_ms, end)
        while (state := group.state) is not None:
            work: Awaitable[object]
            if (op := self._overflow_op(state, min(end, state.frontier))) is not None:
                work = self._overflow(op)
            elif self._has_aged(state, now.wall_ms - grace_ms):
                work = leader.execute(self._expiry_op(state, state.expired_below, now.wall_ms - grace_ms))
            elif state.frontier < (below := min(end, wanted_below(state))):
                work = group.lookahead.step(min(below, state.frontier + STEP_AHEAD))
            elif Due(state.next_tick(), state.next_wall()).is_over(now):
                work = leader.pass_time(ROUND_TIMEOUT_MS)
            else:
                return
            await work

    def _wanted_below(self, state: QueueGroup) -> int:
        """Return the offset up to which the queue group must read records from the log and track them for delivery,
        even if no receive call is waiting.
        """
        if self._group.reads_ahead and has_room(state):
            return self._leader.next_offset
        return self.urgent_below(state)

    def _counted_below(self, state: QueueGroup) -> int:
        return self._leader.next_offset if idle_count(state) < COUNTED_MAX else self._wanted_below(state)

    # -- overflow ----------------------------------------------------------------------------------------------------

    @property
    def _limits_values(self) -> bool:
        """Whether the queue group drops records as soon as the total size of their values exceeds a limit. A record's
        size is known only once the queue group has read it from the log.
        """
        settings = self._group.record.settings
        return bool(settings.max_value_bytes) and settings.drops_exactly

    def _fits_one_sweep(self, state: QueueGroup) -> bool:
        """Return whether a single removal operation is enough to bring the queue group within its limit."""
        if not self._group.record.settings.drops_exactly:  # a fast path for most groups
            return True
        most = swept_max(state, Cause.OVERFLOWED) - self._group.lookahead.arriving
        known = state.ready + len(state.waiting)
        if self._limits_values and known > most:
            op = self._values_op(state, state.frontier)
            return most >= 0 and len(excess(state, op.below, op.keep, op.keep_bytes, most + 1)) <= most
        kept = self._kept(state)
        return kept is None or known - kept <= most

    def _values_op(self, state: QueueGroup, horizon: int) -> Sweep:
        """Return the queue operation that drops records to keep the total size of the queue group's message values
        within its limit. Records that the queue group has no room to track yet are assumed to be of average size.
        """
        settings, leader = self._group.record.settings, self._leader
        unseen = 0 if has_room(state) else leader.extents.hidden.visible(state.frontier, leader.next_offset)
        known = state.ready + len(state.waiting)
        keep = max(0, settings.max_depth_records - unseen) if settings.max_depth_records else NUMBER_MAX
        keep_bytes = (
            max(1, settings.max_value_bytes * known // (known + unseen)) if unseen else settings.max_value_bytes
        )
        return Sweep(self._group.queue, Cause.OVERFLOWED, Offset(horizon), keep, keep_bytes)

    def _kept(self, state: QueueGroup) -> int | None:
        """Return how many unleased records the queue group may keep if it is over its backlog limit and drops only the
        excess. Otherwise return None.
        """
        record, leader = self._group.record, self._leader
        if not record.settings.drops_exactly or self._limits_values:
            return None
        room = QueueGroupDepth(self._group.queue, record.name, record.settings.depth, state, counts_leased=False)
        return room.fitting(leader.extents, leader.next_offset)

    def _overflow_op(self, state: QueueGroup, horizon: int) -> Sweep | None:
        """Return the queue operation that drops the queue group's excess records before offset `horizon`, or None if it
        is within its backlog limit.

        Records that are not yet in the group's delivery state count only if it has no capacity to add them, because
        some may not be messages.
        """
        if not self._group.record.settings.drops_exactly:  # a fast path for most groups
            return None
        arriving = max(0, min(horizon, self._group.lookahead.covered(state)) - state.frontier)
        if self._limits_values:
            op = self._values_op(state, horizon)
            return op if arriving or excess(state, horizon, op.keep, op.keep_bytes, 1) else None
        kept = self._kept(state)
        if kept is None:
            return None
        if not has_room(state):
            kept = max(0, kept - self._leader.extents.hidden.visible(state.frontier, self._leader.next_offset))
        places = (state.dispatch.ready, state.waiting)
        if arriving + sum(len(place) - place.count_from(horizon) for place in places) <= kept:
            return None
        return Sweep(self._group.queue, Cause.OVERFLOWED, Offset(horizon), kept)

    async def _overflow(self, op: Sweep) -> None:
        self._note_overflow(await self._leader.execute(op))

    def _note_overflow(self, answer: QueueAnswer | RaftmqError) -> None:
        if isinstance(answer, Swept) and answer.records:
            overflows = self._leader.partitions.replicas.maintenance.overflows
            overflows.passed_over(self._leader.partition, Overflow.DROP_OLDEST, self._group.record.name, answer.records)

    # -- expiry ------------------------------------------------------------------------------------------------------

    def _oldest(self, state: QueueGroup) -> int:
        if state is not self._aged:
            self._aged, self._oldest_ms, self._swept = state, 0, (0, 0)
        return self._oldest_ms

    def _may_be_too_old(self, state: QueueGroup, wall_ms: int, end: int) -> bool:
        """Whether a record before `end` may have exceeded the maximum age at `wall_ms` without having been removed."""
        ttl_ms = self._group.record.settings.message_ttl_ms
        if not ttl_ms or wall_ms < self._oldest(state) + ttl_ms:
            return False
        return (wall_ms - ttl_ms > self._swept[0] or end > self._swept[1]) and _first_expirable(state) < end

    def _has_aged(self, state: QueueGroup, wall_ms: int) -> bool:
        """Return whether a scheduled record exceeded the maximum age at `wall_ms` and has not been removed."""
        ttl_ms, due_ms = self._group.record.settings.message_ttl_ms, state.aging.next_time()
        return bool(ttl_ms) and due_ms is not None and due_ms + ttl_ms <= wall_ms

    def _expiry_op(self, state: QueueGroup, below: int, wall_ms: int) -> Sweep:
        """Return the queue operation that expires the records before offset `below`, and the scheduled records that
        have been due for longer than the message TTL at `wall_ms`.
        """
        ttl_ms = self._group.record.settings.message_ttl_ms
        due_by_ms = max(0, wall_ms - ttl_ms) if ttl_ms and state.settings.rules >= DUE_RULES else 0
        return Sweep(self._group.queue, Cause.EXPIRED, Offset(below), due_by_ms=due_by_ms)

    async def _expire(self, wall_ms: int, end: Offset) -> None:
        """Expire the records before `end` that exceeded the maximum age at `wall_ms`."""
        group, leader, state = self._group, self._leader, self._group.state
        if state is None or not self._may_be_too_old(state, wall_ms, end):
            return None
        first, until_ms = _first_expirable(state), wall_ms - group.record.settings.message_ttl_ms
        batch = await leader.records.attempt(Offset(first))
        if isinstance(batch, RaftmqError):
            if first >= leader.machine.log_start_offset:
                raise NotReady(f"the age of the record at offset {first} cannot be read: {batch.message}")
            return await self._expire(wall_ms, end) if _first_expirable(state) > first else None  # it was trimmed
        if batch.wall_ms <= until_ms:
            below = max(first + 1, min(end, await self._first_since(first, until_ms + 1)))
            while group.state is state and state.expired_below < below:
                if sweeps_only_known(state, Cause.EXPIRED) and state.expired_below >= state.frontier:
                    step = STEP_AHEAD if state.settings.parks_expired else ENQUEUE_MAX
                    await group.lookahead.step(min(below, state.frontier + step))
                elif not isinstance(await leader.execute(self._expiry_op(state, below, wall_ms)), Swept):
                    return None
        if state is self._aged:
            self._oldest_ms, self._swept = max(self._oldest_ms, batch.wall_ms), max(self._swept, (until_ms, end))
        return None

    async def _first_since(self, first: int, wall_ms: int) -> int:
        """Return the first offset from `first` on that was appended at or after `wall_ms`.

        Held records are checked separately, because the log does not know their times. Times never fall with the
        offset, so a binary search finds the first.
        """
        found = await self._leader.partitions.offset_at(self._leader.partition, wall_ms)
        held, low, high = self._leader.machine.queues.held.offsets, first, int(found)
        while low < high:
            middle = (low + high) // 2
            offset = next(held.offsets(middle), high)
            if offset >= high:
                high = middle
            elif (record := await self._leader.held.get(Offset(offset))) is None:
                continue  # it was freed meanwhile
            elif held_wall_ms(record) >= wall_ms:
                found, high = Offset(offset), middle
            else:
                low = offset + 1
        return found


def _first_expirable(state: QueueGroup) -> int:
    """Return the offset of the queue group's first unacknowledged record that can still expire by age."""
    return next(state.open.offsets(state.expired_below), state.frontier)
