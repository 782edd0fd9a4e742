"""Reads a partition's records from the log and adds them to those that a queue group tracks for delivery (enqueues
them), ahead of the receive calls that need them.

The leader reads the attributes of the records (key, priority, times) for the group, because the state machine never
decodes a batch. Only one enqueue is in flight at a time: a second one would be rejected, and a grant behind it would
not find the records that it expects.
"""

from __future__ import annotations

from functools import partial

from raftmq.common.ids import Offset
from raftmq.core.partition.queues.commands import Enqueue, QueueAnswer
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.errors import RaftmqError
from raftmq.node.queues.outputs import Ended, ReadRecords
from raftmq.node.queues.record_cache import ENQUEUE_MAX, DecodedBatch, enqueue_op
from raftmq.node.queues.views import GroupView

AHEAD = 4_096
"""Number of ready records to keep beyond those that calls request."""
AHEAD_MAX = 1_048_576
"""Maximum number of idle records that a group tracks when it has a reason to read further ahead: lanes take turns, a
record with a priority lies ahead, or records must be parked on time. Each takes about 20 bytes on every replica."""
STEP_AHEAD = 2_048
"""Number of records in an enqueue that no call is waiting for."""
WAITING_MAX = 1_048_576
"""A group gets no further records while this number of them are waiting behind others with the same key."""


def unleased_count(state: QueueGroup) -> int:
    """Return the number of a queue group's unleased records that are ready, blocked behind an earlier record with the
    same key, or delayed."""
    return state.ready + len(state.waiting) + len(state.delayed)


def may_read_ahead(state: QueueGroup) -> bool:
    """Return whether the queue group may read more records from the log ahead of demand, without exceeding its limits
    on unleased and blocked records.
    """
    return unleased_count(state) < AHEAD_MAX and len(state.waiting) < WAITING_MAX


class Lookahead:
    """Reads a partition's records ahead of demand and adds them to those that one queue group tracks for delivery,
    during one leader term.

        idle ──on disk──> reading ──> in flight ──applied──> idle
          └──────in memory──────────────^
    """

    def __init__(self, group: GroupView) -> None:
        self.is_busy = False
        """Whether an enqueue is being read or is in flight."""
        self.arriving = 0
        """Number of records in the enqueue in flight that are available to later grants in the log."""
        self._group = group
        self._enqueue_end = 0
        """The end offset of the enqueue in flight, or 0."""
        self._enqueue_waiters: list[Ended] = []
        self._former_delays: list[tuple[int, int]] = []
        """The end of the log at each change of the group's delay in this term, and the delay until then."""

    @property
    def is_reading(self) -> bool:
        """Whether the records that are about to be added to the queue group are still being read from the log."""
        return self.is_busy and not self._enqueue_end

    def tracked_below(self, state: QueueGroup) -> int:
        """Return the offset below which the queue group will be tracking all records for delivery by the time a queue
        operation submitted now is applied.
        """
        return max(state.frontier, self._enqueue_end)

    def remember_delivery_delay(self) -> None:
        """Remember the queue group's current delivery delay, so that it still applies to the records already in the
        log. Call this before the setting changes.
        """
        group = self._group
        state = self._group.state
        pending = [former for former in self._former_delays if state is None or former[0] > state.frontier]
        self._former_delays = [*pending, (group.partition.machine.next_offset, group.record.settings.delay_ms)]

    def delay_at(self, offset: int) -> int:
        """Return the queue group's delay in milliseconds for the record at `offset`."""
        former = (delay_ms for end, delay_ms in self._former_delays if offset < end)
        return next(former, self._group.record.settings.delay_ms)

    def read_ahead_for_calls(self, state: QueueGroup, wanted: int, urgent: int) -> None:
        """Start reading more records from the log into the queue group if too few are ready for the `wanted` messages
        plus a reserve, or if records below offset `urgent` have not been read yet.
        """
        share = self._group.partition.cache_share  # what the cache drops before its delivery is read again
        reserve = min(AHEAD, share)
        step = min(STEP_AHEAD, share)
        missing = wanted + reserve - state.ready
        if missing > 0:
            missing += step  # otherwise each call would need its own enqueue entry
        elif state.settings.is_fair:
            missing = min(wanted + AHEAD_MAX - state.ready, STEP_AHEAD)
        missing = max(missing, min(urgent - state.frontier, AHEAD))
        if missing > 0 and len(state.waiting) < WAITING_MAX:
            self.begin(state, missing)

    def begin(self, state: QueueGroup, count: int) -> None:
        """Start enqueuing about `count` more records, unless there are none or an earlier enqueue is not over. Records
        that are in memory are submitted at once, even if they are not committed yet (see ``driver``).
        """
        if self.is_busy:
            return
        partition = self._group.partition
        first = Offset(state.frontier)
        end = Offset(first + min(count, ENQUEUE_MAX))
        batches = partition.recent_batches(first, end)
        stable_end = min(end, partition.next_offset)
        if batches and batches[-1].next_offset >= stable_end:
            self.is_busy = True
            self._on_records_read(first, batches)
        elif first < stable_end:
            self.is_busy = True
            self._group.outputs.read(ReadRecords(first, stable_end, partial(self._on_records_read, first)))

    def step(self, state: QueueGroup, below: int, ended: Ended) -> None:
        """Enqueue the next records before the offset `below`, which must be stable and not enqueued yet. `ended` is
        called after one entry.
        """
        self.begin(state, below - state.frontier)
        assert self.is_busy, "there are unseen records"
        self._enqueue_waiters.append(ended)

    def enqueue_op(self, first: Offset, batches: list[DecodedBatch]) -> Enqueue:
        """Return the op that enqueues the records of `batches` from the offset `first` on."""
        group = self._group
        gap = group.partition.restore_gap
        return enqueue_op(group.queue, group.record.settings, first, batches, self.delay_at, gap)

    def _on_records_read(self, first: Offset, batches: list[DecodedBatch] | RaftmqError) -> None:
        assert self.is_reading
        group = self._group
        if not isinstance(batches, RaftmqError):
            op = self.enqueue_op(first, batches)
            assert first == op.first < op.next
            scheduled = sum(1 for options in op.options if options.deliver_at_ms)
            self.arriving = op.next - first - scheduled
            self._enqueue_end = op.next
            group.outputs.submit(op, self._on_enqueue_applied)
        elif group.state is not None and group.state.frontier != first:
            self.end(None)  # the log was trimmed meanwhile: other records come next now
        else:
            self.end(batches)
            group.fail_pending(batches)

    def _on_enqueue_applied(self, answer: QueueAnswer | RaftmqError) -> None:
        self.end(answer if isinstance(answer, RaftmqError) else None)
        self._group.fail_if_refused(answer)

    def end(self, error: RaftmqError | None) -> None:
        """Become idle, and notify those who wait for the enqueue."""
        self.is_busy = False
        self.arriving = 0
        self._enqueue_end = 0
        waiting = self._enqueue_waiters
        self._enqueue_waiters = []
        for ended in waiting:
            ended(error and error.copy())
