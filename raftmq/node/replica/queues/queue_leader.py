"""Batches concurrent queue requests into log entries, for one partition during one leader term.

    callers ──ops──> pending ──one entry──> log ──applied──> a result for each op

At most ``IN_FLIGHT_MAX`` entries are in flight; meanwhile ops collect for the next one. So a busy partition writes few
large entries, and an idle one responds at once. A batch that settles messages is appended while none is in flight
(``when_idle``): the applied state at that moment is the state that its entry will find.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, NamedTuple

import structlog

from raftmq.common.ids import GroupId, Offset, QueueId, Tick
from raftmq.config.models import MESSAGE_BYTES_MAX
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition import commands
from raftmq.core.partition.queues.commands import QueueAnswer, QueueCommand, QueueOp, Remove, Reserve, bytes_at_most
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.partition.transactions import BatchFilter
from raftmq.core.raft import errors as raft
from raftmq.errors import (
    DeadlineExceeded,
    LeadershipLost,
    MessageTooLarge,
    NotLeader,
    Outcome,
    Overloaded,
    RaftmqError,
    UnknownQueueGroup,
)
from raftmq.node.io_interfaces import BatchRow, Clock
from raftmq.node.replica.clock_checkpoints import tick_draft
from raftmq.node.replica.leader.partition_leader import OVERLOAD_RETRY_MS, AlreadyProcessed, PartitionLeader
from raftmq.node.replica.leader.transactions import Enlistment
from raftmq.node.replica.local_partitions import LocalPartitions
from raftmq.node.replica.log import Extents, Proposal
from raftmq.node.replica.partition_reader import Visibility, complete_future
from raftmq.node.replica.queues.group_leader import QueueGroupLeader
from raftmq.node.replica.queues.held_reader import HeldReader
from raftmq.node.replica.queues.pending_receives import ReceiveRetries
from raftmq.node.replica.queues.record_cache import RecordCache, Records, without_messages
from raftmq.node.replica.queues.settings import SettingsContext
from raftmq.node.replica.replica import Replica

_log = structlog.get_logger(__name__)

IN_FLIGHT_MAX = 2
OPS_MAX = 4_096
"""Maximum number of ops in one entry."""
ENTRY_BYTES = 1024 * 1024
"""An op that would take an entry beyond this size starts a new entry. An entry with a single op may be far larger."""
OP_BYTES_MAX = MESSAGE_BYTES_MAX // 2
"""The hard limit on an entry, which must fit in a message between nodes."""

Done = Callable[[QueueAnswer | RaftmqError], None]
"""Called once with the result of an op."""


class Submitted(NamedTuple):
    """A queue operation that is waiting to be proposed to the Raft log, with its callback."""

    op: QueueOp
    done: Done
    enlistment: Enlistment | None = None
    """Set for a Reserve op."""


IdleCallback = Callable[[RaftmqError | None], None]
"""Called once: with None while no entry is in flight, or with the error that prevents that."""
OnParked = Callable[[GroupId, QueueId], None]
"""Called with a partition and a group that has dead letters to be sent there."""


def log_tick_now(replica: Replica, machine: PartitionMachine, clock: Clock) -> int:
    """Return the current time on the log's monotonic clock. On the leader it advances even while nothing is
    appended."""
    return replica.stamp(clock.tick(), clock.wall_ms())[0] if replica.can_serve() else machine.log_tick


class QueueLeader:
    """Serves all queue groups of one partition while this node leads it in one Raft term. ``entropy`` returns the given
    number of random bytes, and ``on_closed`` is called with the partition when the leadership has ended.
    """

    def __init__(
        self,
        replica: Replica,
        partitions: LocalPartitions,
        clock: Clock,
        cache: RecordCache,
        entropy: Callable[[int], bytes],
        settings_context: Callable[[], SettingsContext],
        on_parked: OnParked,
        on_closed: Callable[[GroupId], object],
    ) -> None:
        machine = replica.machine
        assert isinstance(machine, PartitionMachine)
        self.machine = machine
        self.partition = replica.id
        self.term = replica.node.term
        self.held = HeldReader(machine.queues.held, replica, partitions.replicas, partitions.reader)
        self.records = Records(self._read, self.held.get, cache)
        self.receive_retries = ReceiveRetries()
        self.partitions = partitions
        self.clock = clock
        self.entropy = entropy
        self.settings_context = settings_context
        self.on_parked = on_parked
        self.is_closed = False
        self._on_closed = on_closed
        self._replica = replica
        self._barriers = partitions.replicas.barriers
        self._loop = asyncio.get_running_loop()
        self._pending: list[Submitted] = []
        self._idle_callbacks: list[IdleCallback] = []
        self._in_flight = 0
        self._is_woken = False
        self._groups: dict[QueueId, QueueGroupLeader] = {}
        self._watch: int | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._wait()

    def leads(self, replica: Replica) -> bool:
        """Return whether this object may still serve the partition's queue groups: it is not closed, and `replica` has
        the same term and state machine as when it was created.
        """
        return not self.is_closed and self.term == replica.node.term and self.machine is replica.machine

    # -- groups ------------------------------------------------------------------------------------------------------

    def group(self, record: QueueGroupRecord) -> QueueGroupLeader:
        """Return the object that serves a queue group's calls, updated with the settings of `record` if they are
        newer.
        """
        queue = QueueId(record.id)
        group = self._groups.get(queue)
        if group is None:
            group = self._groups[queue] = QueueGroupLeader(self, record)
            self.wake()
        group.update(record)
        return group

    def remove_group(self, queue: QueueId) -> None:
        """Remove a deleted queue group from the partition."""
        group = self._groups.pop(queue, None)
        if group is not None:
            group.close(UnknownQueueGroup("the group was deleted", field="group"))
        self.submit(Remove(queue), lambda _: None)

    # -- ops ---------------------------------------------------------------------------------------------------------

    def submit(self, op: QueueOp, done: Done, enlistment: Enlistment | None = None) -> None:
        """Add the queue operation `op` to the next log entry. A transactional acknowledgement (``Reserve``) needs
        `enlistment`, the partition's registration with the coordinator, unless its transaction is already open in this
        partition."""
        if self.is_closed:
            done(_leadership_over())
            return
        self._pending.append(Submitted(op, done, enlistment))
        self.wake()

    async def execute(self, op: QueueOp, enlistment: Enlistment | None = None) -> QueueAnswer:
        """Submit `op` and return its result. Raises NotLeader (nothing was done), LeadershipLost or Overloaded."""
        return await self._submitted(op, enlistment)

    def _submitted(self, op: QueueOp, enlistment: Enlistment | None) -> asyncio.Future[QueueAnswer]:
        answer: asyncio.Future[QueueAnswer] = self._loop.create_future()
        self.submit(op, partial(complete_future, answer), enlistment)
        return answer

    async def execute_all(
        self, ops: Sequence[QueueOp], timeout_ms: int, enlistment: Enlistment | None = None
    ) -> list[QueueAnswer]:
        """Replicate the queue operations `ops` and return their results. If any fails, raise one error whose outcome,
        such as NOT_APPLIED or UNKNOWN, describes the call as a whole.
        """
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                if len(ops) == 1:
                    return [await self.execute(ops[0], enlistment)]
                answers = await asyncio.gather(*[self._submitted(op, enlistment) for op in ops], return_exceptions=True)
        except TimeoutError:
            raise DeadlineExceeded("the queue operation was appended, but not committed in time") from None
        errors = [answer for answer in answers if isinstance(answer, BaseException)]
        if errors:
            raise _error_of_all(errors, is_partial=len(errors) < len(answers))
        return [answer for answer in answers if not isinstance(answer, BaseException)]

    async def pass_time(self, timeout_ms: int) -> None:
        """Append an entry that only records the current time, so that the queue's due timers fire, and wait until it is
        applied. Raises NotLeader, LeadershipLost, Overloaded or DeadlineExceeded.
        """
        await self.partitions.command(self.partition, tick_draft(self.stamp()), timeout_ms)
        self.wake()

    # -- exclusive appends -------------------------------------------------------------------------------------------

    async def append_when_idle(self, append: Callable[[], None], deadline: Tick) -> None:
        """Wait until no queue operations are being replicated, then call ``append`` and propagate its errors. Raises
        DeadlineExceeded or NotLeader if ``append`` was never called.
        """
        appended: asyncio.Future[None] = self._loop.create_future()

        def on_idle(error: RaftmqError | None) -> None:
            if appended.done():  # the deadline has passed, or the caller has gone
                return
            if error is not None:
                appended.set_exception(error)
                return
            try:
                append()
            except (RaftmqError, AlreadyProcessed) as rejection:
                appended.set_exception(rejection)
            else:
                appended.set_result(None)

        late = DeadlineExceeded(
            "the request timed out while waiting for earlier requests to the queue", outcome=Outcome.NOT_APPLIED
        )
        timer = self._loop.call_later(
            max(0, deadline - self.clock.tick()) / 1000, partial(complete_future, appended, late)
        )
        self.when_idle(on_idle)
        try:
            await appended
        finally:
            timer.cancel()
            if on_idle in self._idle_callbacks:
                self._idle_callbacks.remove(on_idle)

    def when_idle(self, callback: IdleCallback) -> None:
        """Call `callback` when no entry is in flight: after the entries now in flight, and before operations submitted
        later."""
        if self.is_closed:
            callback(_leadership_over())
            return
        self._idle_callbacks.append(callback)
        self.wake()

    # -- passes ------------------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Schedule the pending queue operations to be proposed in the next iteration of the event loop."""
        if not self._is_woken and not self.is_closed:
            self._is_woken = True
            self._loop.call_soon(self._pass)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in the background, until this leadership ends."""
        task = self._loop.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(lambda done: self._tasks.pop(done, None))

    def stamp(self) -> tuple[int, int]:
        """Return the current monotonic and wall-clock timestamps for a log entry."""
        return self._replica.stamp(self.clock.tick(), self.clock.wall_ms())

    def _pass(self) -> None:
        self._is_woken = False
        if self.is_closed:
            return
        if not self._replica.is_leader or self._replica.node.term != self.term:
            self.close()
            return
        if self._idle_callbacks and not self._in_flight:
            callbacks, self._idle_callbacks = self._idle_callbacks, []
            for callback in callbacks:
                callback(None)
        if self._in_flight < IN_FLIGHT_MAX and not self._idle_callbacks:
            for group in self._groups.values():
                group.serve()
            while self._pending and self._in_flight < IN_FLIGHT_MAX and not self.is_closed:
                self._propose(self._take())
        if not self.is_closed:
            self._wait()

    def _take(self) -> list[Submitted]:
        """Remove and return as many pending queue operations as fit in one log entry."""
        count = size = 0
        for submitted in self._pending[:OPS_MAX]:
            size += bytes_at_most(submitted.op)
            if count and size > ENTRY_BYTES:
                break
            count += 1
            if self.machine.queues.needs_reindex(submitted.op):
                break
        taken, self._pending = self._pending[:count], self._pending[count:]
        return taken

    def _propose(self, taken: list[Submitted]) -> None:
        stamp = self.stamp()
        taken = [one for one in taken if not isinstance(one.op, Reserve) or self._joins(one.op, one, stamp[0])]
        if not taken:
            return
        command = QueueCommand(tuple([submitted.op for submitted in taken]))
        callbacks = [submitted.done for submitted in taken]
        draft = Proposal(commands.version_of(command), 0, commands.encode(command), stamp=stamp)
        if draft.size > OP_BYTES_MAX:
            _log.warning("an entry would be too large for the other nodes", group=self.partition, bytes=draft.size)
            _fail(
                callbacks,
                MessageTooLarge(
                    f"the request needs a log entry of {draft.size} bytes, but the limit is {OP_BYTES_MAX}"
                ),
            )
            return
        try:
            index = self._replica.propose_command(draft, partial(self._applied, callbacks))
        except raft.NotLeader:
            _fail(callbacks, NotLeader("leadership is being handed over to another node: try again"))
            return
        except raft.TooMuchUncommitted:
            _fail(
                callbacks,
                Overloaded(
                    "too much uncommitted data is waiting for replication: try again", retry_after_ms=OVERLOAD_RETRY_MS
                ),
            )
            return
        for submitted in taken:
            if isinstance(submitted.op, Reserve):
                self._partition_leader().note_reserve(submitted.op, index, stamp[0])
        self._in_flight += 1
        self.partitions.replicas.touch(self.partition)

    def _joins(self, op: Reserve, submitted: Submitted, log_tick: int) -> bool:
        """Return whether the transactional acknowledgement `op` may join its producer's transaction in this partition.
        If not, report the error to the operation's callback."""
        try:
            self._partition_leader().expect_transaction(op, submitted.enlistment, log_tick)
        except RaftmqError as error:
            submitted.done(error)
            return False
        return True

    def _partition_leader(self) -> PartitionLeader:
        leader = self.partitions.replicas.leadership(self.partition)
        if leader is None or leader.term != self.term:
            raise _leadership_over()
        return leader

    def _applied(self, callbacks: list[Done], result: object) -> None:
        self._in_flight -= 1
        if isinstance(result, RaftmqError):
            _fail(callbacks, result)
        else:
            assert isinstance(result, tuple)
            for done, answer in zip(callbacks, result, strict=True):
                done(answer)
        self.wake()

    # -- waiting -----------------------------------------------------------------------------------------------------

    def _wait(self) -> None:
        """Schedule a wake-up for when new records are committed, the next timer of a queue group is due, or the
        leadership ends.
        """
        if self._watch is None:
            self._watch = self._barriers.watch(self._replica, self.next_offset, self._on_records)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        waits = [group.due_in_ms() for group in self._groups.values()]
        due = min((wait for wait in waits if wait is not None), default=None)
        if due is not None:
            self._timer = self._loop.call_later(max(1, due) / 1000, self.wake)

    def _on_records(self, is_leader: bool) -> None:
        self._watch = None
        if is_leader:
            self.wake()
        else:
            self.close()

    def close(self) -> None:
        """Fail all pending work, because this node's leadership in this term has ended."""
        if self.is_closed:
            return
        self.is_closed = True
        self._on_closed(self.partition)
        self.receive_retries.close()
        if self._timer is not None:
            self._timer.cancel()
        if self._watch is not None:
            self._barriers.unwatch(self.partition, self._watch)
        for task in self._tasks:
            task.cancel()
        pending, self._pending = self._pending, []
        _fail([submitted.done for submitted in pending], _leadership_over())
        callbacks, self._idle_callbacks = self._idle_callbacks, []
        for callback in callbacks:
            callback(_leadership_over())
        for group in self._groups.values():
            group.close(_leadership_over())
            group.lookahead.end(_leadership_over())

    def end_waits(self) -> None:
        """Make the long-polling receive calls of all queue groups in this partition return now."""
        for group in self._groups.values():
            group.end_waits()

    @property
    def extents(self) -> Extents:
        return self._replica.extents

    @property
    def next_offset(self) -> Offset:
        """The last stable offset, up to which queue groups may read. Later records may belong to an open transaction
        that can still abort.
        """
        return self.machine.last_stable_offset

    async def _read(self, offset: Offset, max_bytes: int) -> list[BatchRow]:
        found = await self.partitions.fetch(self.partition, offset, max_bytes, 1, 0, Visibility.DECIDED)
        if not found.aborted:
            return found.batches
        is_seen = BatchFilter(found.aborted).is_seen
        return [batch if is_seen(batch) else without_messages(batch) for batch in found.batches]


def _leadership_over() -> NotLeader:
    return NotLeader("this node does not lead the partition any more")


def _fail(callbacks: list[Done], error: RaftmqError) -> None:
    for done in callbacks:
        done(error.copy())  # each caller may amend its own


def _error_of_all(errors: Sequence[BaseException], *, is_partial: bool) -> BaseException:
    """Return the error for a call whose operations were spread over several log entries. Its outcome is NOT_APPLIED
    only if none of them was applied.

    `errors` are the errors of the failed ops, at least one. `is_partial` means that other ops succeeded.
    """
    for error in errors:
        if not isinstance(error, RaftmqError) or error.outcome is not Outcome.NOT_APPLIED:
            return error
    first = errors[0]
    if not is_partial or not isinstance(first, RaftmqError):
        return first
    if isinstance(first, NotLeader):
        return LeadershipLost("leadership was lost after part of the request had been applied", outcome=Outcome.UNKNOWN)
    partial_error = first.copy()
    partial_error.outcome = Outcome.UNKNOWN
    return partial_error
