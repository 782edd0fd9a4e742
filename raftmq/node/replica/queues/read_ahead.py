"""Reads a partition's records from the log and adds them to those that a queue group tracks for delivery (enqueues
them), ahead of the receive calls that need them.

The leader reads the attributes of the records (key, priority, times) for the group, because the state machine never
decodes a batch. Only one enqueue is in flight at a time: a second one would be rejected, and a grant behind it would
not find the records that it expects.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftmq.common.ids import Offset
from raftmq.core.partition.queues.commands import Enqueue, QueueAnswer
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.queues.settings import DUE_RULES
from raftmq.core.records.batch import BASIC_PRIORITY_MAX, PRIORITY_MAX
from raftmq.errors import DeadlineExceeded, Outcome, RaftmqError
from raftmq.node.replica.partition_reader import complete_future
from raftmq.node.replica.queues.record_cache import ENQUEUE_MAX, enqueue_op

if TYPE_CHECKING:
    from raftmq.node.replica.queues.group_leader import QueueGroupLeader

AHEAD = 4_096
"""Number of ready records to keep beyond those that calls request."""
AHEAD_MAX = 1_048_576
"""Maximum number of idle records that a group tracks when it has a reason to read further ahead: lanes take turns, a
record with a priority lies ahead, or records must be parked on time. Each takes about 20 bytes on every replica."""
STEP_AHEAD = 2_048
"""Number of records in an enqueue that no call is waiting for."""
WAITING_MAX = 1_048_576
"""A group gets no further records while this number of them are waiting behind others with the same key."""


def idle_count(state: QueueGroup) -> int:
    """Return the number of a queue group's unleased records that are ready, blocked behind an earlier record with the
    same key, or delayed."""
    return state.ready + len(state.waiting) + len(state.delayed)


def has_room(state: QueueGroup) -> bool:
    """Return whether the queue group may read more records from the log ahead of demand, without exceeding its limits
    on unleased and blocked records.
    """
    return idle_count(state) < AHEAD_MAX and len(state.waiting) < WAITING_MAX


class Lookahead:
    """Reads a partition's records ahead of demand and adds them to those that one queue group tracks for delivery,
    during one leader term.
    """

    def __init__(self, group: QueueGroupLeader) -> None:
        self.is_busy = False
        """Whether an enqueue is being read or is in flight."""
        self.arriving = 0
        """Number of records in the enqueue in flight that are available to later grants in the log."""
        self._group = group
        self._next = 0
        """The end offset of the enqueue in flight, or 0."""
        self._waiting: list[asyncio.Future[None]] = []
        """Futures that complete when the enqueue ends."""
        self._former_delays: list[tuple[int, int]] = []
        """The end of the log at each change of the group's delay in this term, and the delay until then."""

    @property
    def is_reading(self) -> bool:
        """Whether the records that are about to be added to the queue group are still being read from the log."""
        return self.is_busy and not self._next

    def covered(self, state: QueueGroup) -> int:
        """Return the offset below which the queue group will be tracking all records for delivery by the time a queue
        operation submitted now is applied.
        """
        return max(state.frontier, self._next)

    def keep_delay(self) -> None:
        """Remember the queue group's current delivery delay, so that it still applies to the records already in the
        log. Call this before the setting changes.
        """
        group, state = self._group, self._group.state
        pending = [former for former in self._former_delays if state is None or former[0] > state.frontier]
        self._former_delays = [*pending, (group.leader.machine.next_offset, group.record.settings.delay_ms)]

    def delay_at(self, offset: int) -> int:
        """Return the queue group's delay in milliseconds for the record at `offset`."""
        former = (delay_ms for end, delay_ms in self._former_delays if offset < end)
        return next(former, self._group.record.settings.delay_ms)

    def for_calls(self, state: QueueGroup, wanted: int, urgent: int) -> None:
        """Start reading more records from the log into the queue group if too few are ready for the `wanted` messages
        plus a reserve, or if records below offset `urgent` have not been read yet.
        """
        missing = wanted + AHEAD - state.ready
        if missing > 0:
            missing += STEP_AHEAD  # otherwise each call would need its own enqueue entry
        elif state.settings.is_fair:
            missing = min(wanted + AHEAD_MAX - state.ready, STEP_AHEAD)
        missing = max(missing, min(urgent - state.frontier, AHEAD))
        if missing > 0 and len(state.waiting) < WAITING_MAX:
            self.begin(state, missing)

    def begin(self, state: QueueGroup, count: int) -> None:
        """Start reading about `count` more records from the log into the queue group, unless there are none or earlier
        ones are still being read or committed.
        """
        leader = self._group.leader
        if not self.is_busy and state.frontier < leader.next_offset:
            self.is_busy = True
            leader.spawn(self._enqueue(Offset(state.frontier), count))

    async def _enqueue(self, first: Offset, count: int) -> None:
        group = self._group
        try:
            op = await self.read(first, count)
        except RaftmqError as error:
            state = group.state
            if state is not None and state.frontier != first:
                self.end(None)
                group.leader.wake()  # the log was trimmed meanwhile: other records come next now
            else:
                self.end(error)
                group.fail_pending(error)
            return

        def done(answer: QueueAnswer | RaftmqError) -> None:
            self.end(answer if isinstance(answer, RaftmqError) else None)
            group.fail_if_refused(answer)

        scheduled = sum(1 for options in op.options if options.deliver_at_ms)
        self.arriving, self._next = op.next - first - scheduled, op.next
        group.leader.submit(op, done)

    async def read(self, first: Offset, count: int) -> Enqueue:
        """Read about `count` records from the offset `first` on, and return the op that would enqueue them."""
        group, leader = self._group, self._group.leader
        batches = await leader.records.batches(first, min(Offset(first + min(count, ENQUEUE_MAX)), leader.next_offset))
        priority_max = PRIORITY_MAX if leader.settings_context().rules >= DUE_RULES else BASIC_PRIORITY_MAX
        return enqueue_op(group.queue, group.record.settings, first, batches, priority_max, self.delay_at)

    def end(self, error: RaftmqError | None) -> None:
        """Finish the current read-ahead of records into the queue group, because it has completed or the leadership has
        ended. Wake the callers that wait for it, with `error` if there is one.
        """
        self.is_busy, self.arriving, self._next = False, 0, 0
        waiting, self._waiting = self._waiting, []
        for ended in waiting:
            complete_future(ended, error and error.copy())

    async def step(self, below: int) -> None:
        """Add the next records below offset `below` to those that the queue group tracks for delivery, and wait for
        that one log entry to commit. The records must be visible to consumers and not added yet.
        """
        group, state = self._group, self._group.state
        if state is None:
            await group.leader.execute(group.configure_op())
            return
        self.begin(state, below - state.frontier)
        assert self.is_busy, "there are unseen records"
        self._waiting.append(ended := asyncio.get_running_loop().create_future())
        await ended

    async def through(self, offset: Offset, timeout_ms: int) -> None:
        """Wait until the queue group tracks the record at `offset` for delivery. The record must be visible to
        consumers. Raises DeadlineExceeded.
        """
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                while (state := self._group.state) is None or state.frontier <= offset:
                    await self.step(offset + 1)
        except TimeoutError:
            detail = "the queue group did not enqueue the record in time"
            raise DeadlineExceeded(detail, outcome=Outcome.NOT_APPLIED) from None
