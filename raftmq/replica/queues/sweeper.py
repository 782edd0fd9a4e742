"""What a queue group loses without a worker's word: records that are too old, too many, or purged; and when.

Before a call is answered, what concerns it is done: no grant finds a record that was too old, or one too many, when its
call arrived. Calls that were waiting get new records first. Without calls the same is done on time, by one timer for
the next moment at which something is due, and at most every REST_S: a group with nothing due costs nothing.

Age (``message_ttl_ms``) takes no state of single records: the log's times never go back, so the leader looks up the
first offset that is young enough, and only when the oldest record that it knows of has had its time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import ceil, inf
from typing import TYPE_CHECKING

from raftmq.errors import DeadlineExceeded, NotReady, RaftmqError
from raftmq.ids import Offset
from raftmq.partition.queues.commands import Cause, QueueAnswer, Sweep, Swept
from raftmq.partition.queues.group import Now, QueueGroup
from raftmq.partition.queues.machine import Due
from raftmq.partition.queues.ops import swept_max
from raftmq.replica.depth import QueueGroupDepth
from raftmq.replica.queues.lookahead import STEP_AHEAD, has_room, idle_count
from raftmq.replica.queues.pending_receives import PendingReceive
from raftmq.replica.queues.records import held_wall_ms
from raftmq.settings import Overflow

if TYPE_CHECKING:
    from raftmq.replica.queues.group_leader import QueueGroupLeader

REST_S = 0.05
"""Between two rounds that no call waits for, so that what becomes due one after the other shares entries."""
FAILED_REST_S = 1.0
GRACE_MS = 10
"""A record outlives its age by so much unless a call asks: however short that age is, a waiting call gets it."""
COUNTED_MAX = 65_536
"""Idle records that a group comes to know so that they are counted rightly: unseen ones may have expired, be scheduled,
or be no messages at all."""
ROUND_TIMEOUT_MS = 10_000
CATCH_UP_MS = 1_000


class Sweeper:
    """Of one group, for one term."""

    def __init__(self, group: QueueGroupLeader) -> None:
        self._group = group
        self._leader = group.leader
        self._is_busy = False
        self._rests_until = 0.0
        self._has_failed = False
        self._aged: QueueGroup | None = None
        """The state that the following two are about: a seek makes another."""
        self._oldest_ms = 0
        """No record that has yet to expire for its age was appended before this."""
        self._swept = (0, 0)
        """(wall stamp, offset): what was too old then, of the records before that offset, has expired."""

    # -- for calls ---------------------------------------------------------------------------------------------------

    def urgent_below(self, state: QueueGroup) -> int:
        """The records before this offset decide what a grant gets: one has a priority, or the oldest are too many."""
        leader = self._leader
        is_over = self._kept(state) is not None
        below = leader.next_offset if is_over else min(leader.machine.prioritized_below, leader.next_offset)
        return below if state.frontier < below and has_room(state) else 0

    def holds_back(self, state: QueueGroup, call: PendingReceive) -> bool:
        """Whether a sweep has to come before the grant for `call`; it is begun then."""
        is_too_old = self._may_be_too_old(state, call.wall_ms, call.horizon)
        if not is_too_old:
            kept, known = self._kept(state), state.ready + len(state.waiting) + self._group.lookahead.arriving
            if kept is None or known - kept <= swept_max(state, Cause.OVERFLOWED):
                return False
        self._begin(0)
        return True

    def before_grant(self, state: QueueGroup, call: PendingReceive) -> None:
        """Submit what takes the records that were too many when `call` arrived."""
        if (op := self._overflow_op(state, call.horizon)) is not None:
            self._leader.submit(op, self._note_overflow)

    async def catch_up(self) -> None:
        """Apply all that is due, so that the group's numbers are those of now; as far as CATCH_UP_MS allow."""
        with suppress(RaftmqError, TimeoutError):
            async with asyncio.timeout(CATCH_UP_MS / 1000):
                if self._group.state is None:
                    await self._group.lookahead.step(0)
                await self._round(0, self._counted_below)

    async def purge(self, timeout_ms: int) -> int:
        """Close all records that are neither leased nor parked. Returns how many. Raises DeadlineExceeded, NotLeader
        and the like; some may be gone then."""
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
            raise DeadlineExceeded("not all messages were purged in time") from None
        except RaftmqError as error:
            raise (DeadlineExceeded(f"{purged} messages are purged: {error.message}") if purged else error) from None
        return purged

    # -- on time -----------------------------------------------------------------------------------------------------

    def tend(self, state: QueueGroup) -> None:
        """In each pass, after the calls were served: begin what is due."""
        if self.due_in_ms(state) == 0:
            self._begin(GRACE_MS)

    def due_in_ms(self, state: QueueGroup) -> int | None:
        """When ``tend`` has something to do; None: not by time alone."""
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
            if ttl_ms and _first_mortal(state) < self._leader.next_offset:
                wait = min(wait, self._oldest(state) + ttl_ms + GRACE_MS - wall_ms)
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
            pass  # the next round goes on
        except RaftmqError as error:
            self._has_failed = True
            self._group.fail_if_refused(error)
        self._is_busy = False
        self._rests_until = asyncio.get_running_loop().time() + FAILED_REST_S if self._has_failed else began + REST_S
        self._leader.wake()

    async def _round(self, grace_ms: int, wanted_below: Callable[[QueueGroup], int]) -> None:
        """All that was due when it began. Age comes first: unseen records that are too old need not be read."""
        group, leader = self._group, self._leader
        end, now = leader.next_offset, Now(*leader.stamp())
        await self._expire(now.wall_ms - grace_ms, end)
        while (state := group.state) is not None:
            work: Awaitable[object]
            if (op := self._overflow_op(state, min(end, state.frontier))) is not None:
                work = self._overflow(op)
            elif state.frontier < (below := min(end, wanted_below(state))):
                work = group.lookahead.step(min(below, state.frontier + STEP_AHEAD))
            elif Due(state.next_tick(), state.next_wall()).is_over(now):
                work = leader.pass_time(ROUND_TIMEOUT_MS)
            else:
                return
            await work

    def _wanted_below(self, state: QueueGroup) -> int:
        """The group is to know the records before this offset though no call asks: any of them may expire soon."""
        if self._group.record.settings.at_expiry == "park" and has_room(state):
            return self._leader.next_offset
        return self.urgent_below(state)

    def _counted_below(self, state: QueueGroup) -> int:
        return self._leader.next_offset if idle_count(state) < COUNTED_MAX else self._wanted_below(state)

    # -- too many ----------------------------------------------------------------------------------------------------

    def _kept(self, state: QueueGroup) -> int | None:
        """How many records without a worker fit the limit, where it holds exactly and there are more; else None."""
        record, leader = self._group.record, self._leader
        if not record.settings.drops_exactly:
            return None
        room = QueueGroupDepth(self._group.queue, record.name, record.settings.depth, state, counts_leased=False)
        return room.fitting(leader.extents, leader.next_offset)

    def _overflow_op(self, state: QueueGroup, horizon: int) -> Sweep | None:
        """Takes what is too much of the records before `horizon`; None: nothing is. Unseen records count only where the
        group cannot come to know them: some may be no messages."""
        kept = self._kept(state)
        if kept is None:
            return None
        if not has_room(state):
            kept = max(0, kept - self._leader.extents.hidden.visible(state.frontier, self._leader.next_offset))
        arriving = max(0, min(horizon, self._group.lookahead.covered(state)) - state.frontier)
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

    # -- too old -----------------------------------------------------------------------------------------------------

    def _oldest(self, state: QueueGroup) -> int:
        if state is not self._aged:
            self._aged, self._oldest_ms, self._swept = state, 0, (0, 0)
        return self._oldest_ms

    def _may_be_too_old(self, state: QueueGroup, wall_ms: int, end: int) -> bool:
        """Whether a record before `end` may have been too old at `wall_ms`, and has not expired."""
        ttl_ms = self._group.record.settings.message_ttl_ms
        if not ttl_ms or wall_ms < self._oldest(state) + ttl_ms:
            return False
        return (wall_ms - ttl_ms > self._swept[0] or end > self._swept[1]) and _first_mortal(state) < end

    async def _expire(self, wall_ms: int, end: Offset) -> None:
        """Let the records before `end` expire that were too old at `wall_ms`."""
        group, leader, state = self._group, self._leader, self._group.state
        if state is None or not self._may_be_too_old(state, wall_ms, end):
            return None
        first, until_ms = _first_mortal(state), wall_ms - group.record.settings.message_ttl_ms
        batch = await leader.records.attempt(Offset(first))
        if isinstance(batch, RaftmqError):
            if first >= leader.machine.log_start_offset:
                raise NotReady(f"the age of the record at offset {first} cannot be read: {batch.message}")
            return await self._expire(wall_ms, end) if _first_mortal(state) > first else None  # it was trimmed
        if batch.wall_ms <= until_ms:
            below = max(first + 1, min(end, await self._first_since(first, until_ms + 1)))
            while group.state is state and state.expired_below < below:
                if state.settings.parks_expired and state.expired_below >= state.frontier:
                    await group.lookahead.step(min(below, state.frontier + STEP_AHEAD))
                elif not isinstance(await leader.execute(Sweep(group.queue, Cause.EXPIRED, Offset(below))), Swept):
                    return None
        if state is self._aged:
            self._oldest_ms, self._swept = max(self._oldest_ms, batch.wall_ms), max(self._swept, (until_ms, end))
        return None

    async def _first_since(self, first: int, wall_ms: int) -> int:
        """The first offset from `first` on that was appended at `wall_ms` or later. The log does not know the times of
        records that are held beside it."""
        found = await self._leader.partitions.offset_at(self._leader.partition, wall_ms)
        held = self._leader.machine.queues.held
        for offset in held.offsets.offsets(first):
            if offset >= found or held_wall_ms(held.records[offset]) >= wall_ms:
                return min(offset, found)
        return found


def _first_mortal(state: QueueGroup) -> int:
    """The first record that has yet to expire for its age, unless it is final before."""
    return next(state.open.offsets(state.expired_below), state.frontier)
