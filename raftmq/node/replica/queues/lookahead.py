"""Making the records of a partition known to one of its queue groups, ahead of the calls that take them.

Leaders read the attributes of records (key, priority, times) for the group, because the state machine never looks into
a batch. One enqueue is in flight at a time, whoever asks for it: a second one would be refused, and a grant behind it
would not find what it counts on.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftmq.common.ids import Offset
from raftmq.core.partition.queues.commands import Enqueue, QueueAnswer
from raftmq.core.partition.queues.group import QueueGroup
from raftmq.errors import DeadlineExceeded, Outcome, RaftmqError
from raftmq.node.replica.queues.records import ENQUEUE_MAX, enqueue_op
from raftmq.node.replica.reading import complete_future

if TYPE_CHECKING:
    from raftmq.node.replica.queues.group_leader import QueueGroupLeader

AHEAD = 4_096
"""Ready records beyond those that are asked for."""
AHEAD_MAX = 1_048_576
"""Idle records that a group knows where it has a reason to look further: lanes take turns, a priority lies ahead, or
records are parked on time. A record takes some 20 bytes on every replica."""
STEP_AHEAD = 2_048
"""Records of one enqueue that no call waits for."""
WAITING_MAX = 1_048_576
"""A group that has so many records waiting behind others of their key is given no further ones."""


def idle_count(state: QueueGroup) -> int:
    """Records that are ready, waiting or delayed."""
    return state.ready + len(state.waiting) + len(state.delayed)


def has_room(state: QueueGroup) -> bool:
    """Whether the group may come to know records that no call asks for."""
    return idle_count(state) < AHEAD_MAX and len(state.waiting) < WAITING_MAX


class Lookahead:
    """Of one group, for one term."""

    def __init__(self, group: QueueGroupLeader) -> None:
        self.is_busy = False
        """An enqueue is being read, or in flight."""
        self.arriving = 0
        """Records of the enqueue in flight that grants behind it in the log can have."""
        self._group = group
        self._next = 0
        """Of the enqueue in flight."""
        self._waiting: list[asyncio.Future[None]] = []
        """For its end."""

    @property
    def is_reading(self) -> bool:
        """An enqueue is about to be submitted."""
        return self.is_busy and not self._next

    def covered(self, state: QueueGroup) -> int:
        """An op that is submitted now finds the records before this offset known."""
        return max(state.frontier, self._next)

    def for_calls(self, state: QueueGroup, wanted: int, urgent: int) -> None:
        """Go on where calls for `wanted` messages would leave too few, or cannot be served without the records before
        `urgent`."""
        missing = wanted + AHEAD - state.ready
        if missing > 0:
            missing += STEP_AHEAD  # or each call would be followed by an entry that replaces what it took
        elif state.settings.is_fair:
            missing = min(wanted + AHEAD_MAX - state.ready, STEP_AHEAD)
        missing = max(missing, min(urgent - state.frontier, AHEAD))
        if missing > 0 and len(state.waiting) < WAITING_MAX:
            self.begin(state, missing)

    def begin(self, state: QueueGroup, count: int) -> None:
        """Begin to enqueue about `count` records, if there are some, and nothing is in flight."""
        leader = self._group.leader
        if not self.is_busy and state.frontier < leader.next_offset:
            self.is_busy = True
            leader.spawn(self._enqueue(Offset(state.frontier), count))

    async def _enqueue(self, first: Offset, count: int) -> None:
        group = self._group
        try:
            op = await self._op(first, count)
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

    async def _op(self, first: Offset, count: int) -> Enqueue:
        group, leader = self._group, self._group.leader
        batches = await leader.records.batches(first, min(Offset(first + min(count, ENQUEUE_MAX)), leader.next_offset))
        return enqueue_op(group.queue, group.record.settings, first, batches)

    def end(self, error: RaftmqError | None) -> None:
        """The enqueue is over, or the leadership."""
        self.is_busy, self.arriving, self._next = False, 0, 0
        waiting, self._waiting = self._waiting, []
        for ended in waiting:
            complete_future(ended, error and error.copy())

    async def step(self, below: int) -> None:
        """One entry more towards a group that knows the records before `below`, which are visible, and unseen."""
        group, state = self._group, self._group.state
        if state is None:
            await group.leader.execute(group.configure_op())
            return
        self.begin(state, below - state.frontier)
        assert self.is_busy, "there are unseen records"
        self._waiting.append(ended := asyncio.get_running_loop().create_future())
        await ended

    async def through(self, offset: Offset, timeout_ms: int) -> None:
        """Return when the group knows the record at `offset`, which is visible. Raises DeadlineExceeded."""
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                while (state := self._group.state) is None or state.frontier <= offset:
                    await self.step(offset + 1)
        except TimeoutError:
            detail = "the group did not come to know the record in time"
            raise DeadlineExceeded(detail, outcome=Outcome.NOT_APPLIED) from None
