"""Collects what a queue leader asks of its driver: log entries and reads.

    submit ──ops──> pending ──one entry──> log ──applied──> a result for each op

At most ``IN_FLIGHT_MAX`` entries are in flight; meanwhile ops collect for the next one. So a busy partition writes few
large entries, and an idle one responds at once. Ops enter the log in the order in which they were submitted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import NamedTuple

from raftmq.common.ids import Offset
from raftmq.core.partition.queues.commands import DONE, QueueAnswer, QueueOp, max_encoded_size
from raftmq.errors import NotLeader, RaftmqError
from raftmq.node.partition.leader.transactions import Enlistment
from raftmq.node.queues.record_cache import AppendTimeResult, DecodedBatch

IN_FLIGHT_MAX = 2
OPS_MAX = 4_096
"""Maximum number of ops in one entry."""
ENTRY_BYTES = 1024 * 1024
"""An op that would take an entry beyond this size starts a new entry. An entry with a single op may be far larger."""
ENTRY_MESSAGES = 2_000
"""The same for the messages that an entry settles, extends or drops. Every replica applies an entry in one step."""

Done = Callable[[QueueAnswer | RaftmqError], None]
"""Called once with the result of an op."""
Ended = Callable[[RaftmqError | None], None]
"""Called once: with None on success, or with an error."""


class SubmittedOp(NamedTuple):
    op: QueueOp | None
    """None asks only for an entry, whose timestamps fire the timers that are due."""
    done: Done
    enlistment: Enlistment | None
    """For an ``AckInTransaction``, the partition's registration with the coordinator, unless its transaction is open
    here."""


class ReadRecords(NamedTuple):
    """A request for the batches from the offset `first` to about `end`."""

    first: Offset
    end: Offset
    done: Callable[[list[DecodedBatch] | RaftmqError], None]


class AppendTimeQuery(NamedTuple):
    """A request to find the records from the offset `first` on that were appended by `until_ms`."""

    first: Offset
    until_ms: int
    done: Callable[[AppendTimeResult | RaftmqError], None]


class Outputs:
    """The pending ops and reads of one partition's queue leader. `wake` asks the driver for a pass, and
    `is_last` says whether an op must end its entry.
    """

    def __init__(self, wake: Callable[[], None], is_last: Callable[[QueueOp], bool]) -> None:
        self.wake = wake
        self._is_last_op_of_entry = is_last
        self.reads: list[ReadRecords | AppendTimeQuery] = []
        self.due: float = inf
        """The tick by which the pending ops are to be proposed. It is infinite exactly if there are none."""
        self.is_closed = False
        self._pending_ops: list[SubmittedOp] = []
        self._idle_callbacks: list[Ended] = []
        self._entries_in_flight = 0

    @property
    def has_room(self) -> bool:
        """Whether another entry may be proposed now."""
        return self._entries_in_flight < IN_FLIGHT_MAX and not self._idle_callbacks

    @property
    def has_unfinished_ops(self) -> bool:
        """Whether any op has no result yet."""
        return bool(self._pending_ops or self._entries_in_flight)

    def submit(
        self, op: QueueOp | None, done: Done = lambda _: None, enlistment: Enlistment | None = None, by: int = 0
    ) -> None:
        """Add `op` to the next entry. Until the tick `by`, it waits for another reason to write one."""
        if self.is_closed:
            done(leadership_lost_error())
            return
        self._pending_ops.append(SubmittedOp(op, done, enlistment))
        self.due = min(self.due, by)
        self.wake()

    def add_passenger(self, op: QueueOp, done: Done, by: int) -> None:
        """Like ``submit``, but without a pass to set a timer. The caller calls ``stop_lingering`` before the tick `by`,
        if the op ``is_lingering`` still."""
        assert not self.is_closed
        self._pending_ops.append(SubmittedOp(op, done, None))
        self.due = min(self.due, by)

    @property
    def is_lingering(self) -> bool:
        return 0 < self.due < inf

    def stop_lingering(self) -> None:
        """Stop the pending ops from waiting."""
        if self._pending_ops:
            self.due = 0
            self.wake()

    def read(self, request: ReadRecords | AppendTimeQuery) -> None:
        self.reads.append(request)
        self.wake()

    def when_idle(self, callback: Ended) -> None:
        """Call `callback` when no entry is in flight, and before any further op is proposed. The applied state at that
        moment is the state that an entry appended by the callback will find.
        """
        if self.is_closed:
            callback(leadership_lost_error())
            return
        self._idle_callbacks.append(callback)
        self.wake()

    def cancel_when_idle(self, callback: Ended) -> None:
        if callback in self._idle_callbacks:
            self._idle_callbacks.remove(callback)
            self.wake()

    def run_idle_callbacks(self) -> None:
        if self._idle_callbacks and not self._entries_in_flight:
            callbacks = self._idle_callbacks
            self._idle_callbacks = []
            for callback in callbacks:
                callback(None)

    def take_entries(self, now: int) -> list[list[SubmittedOp]]:
        """Return the entries to propose now. Each is in flight until it is passed to ``on_applied``."""
        assert bool(self._pending_ops) == (self.due < inf)
        entries: list[list[SubmittedOp]] = []
        while self.due <= now and self.has_room:
            count = self._count_fitting_ops()
            entries.append(self._pending_ops[:count])
            del self._pending_ops[:count]
            self._entries_in_flight += 1
            if not self._pending_ops:
                self.due = inf
        return entries

    def _count_fitting_ops(self) -> int:
        count = size = messages = 0
        for op, _, _ in self._pending_ops[:OPS_MAX]:
            size += 0 if op is None else max_encoded_size(op)
            messages += len(getattr(op, "offsets", ()))
            if count and (size > ENTRY_BYTES or messages > ENTRY_MESSAGES):
                break
            count += 1
            if op is not None and self._is_last_op_of_entry(op):
                break
        assert count > 0
        return count

    def on_applied(self, entry: Sequence[SubmittedOp], result: object) -> None:
        """Report the state machine's result for `entry`, or the error with which it was rejected or lost."""
        assert 0 < self._entries_in_flight <= IN_FLIGHT_MAX
        self._entries_in_flight -= 1
        if isinstance(result, RaftmqError):
            _fail_submitted_ops(entry, result)
        else:
            assert isinstance(result, tuple)
            answers = iter(result)
            for op, done, _ in entry:
                done(DONE if op is None else next(answers))
            assert next(answers, None) is None, "an entry has one answer for each op"
        self.wake()

    def close(self) -> None:
        """Fail everything that is not in flight. The replica fails the rest."""
        self.is_closed = True
        self.due = inf
        pending = self._pending_ops
        self._pending_ops = []
        _fail_submitted_ops(pending, leadership_lost_error())
        callbacks = self._idle_callbacks
        self._idle_callbacks = []
        for callback in callbacks:
            callback(leadership_lost_error())


def leadership_lost_error() -> NotLeader:
    return NotLeader("this node does not lead the partition any more")


def _fail_submitted_ops(entry: Sequence[SubmittedOp], error: RaftmqError) -> None:
    for submitted in entry:
        submitted.done(error.copy())  # each caller may amend its own
