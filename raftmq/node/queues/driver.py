"""Connects a queue leader to its replica and to asyncio: it proposes the leader's entries, runs its reads, and keeps
its timer.

One commit delivers a message to a worker that is waiting. The replica reports new records before it sends them to its
followers, and the entry that enqueues and leases them joins them in the same write and the same Raft message::

    log:  ... [records] [acknowledgements, Enqueue, Grant]

The second entry refers to records that are not committed yet. That is safe, because an entry commits only together with
everything that precedes it in its leader's log, and a worker gets nothing before its lease is applied. The records that
were decoded early are forgotten with the leadership, since another leader may put others at their offsets.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from functools import partial
from itertools import takewhile
from math import inf
from typing import Any

import structlog

from raftmq.common.ids import GroupId, Offset, QueueId, Tick
from raftmq.config.models import MESSAGE_BYTES_MAX
from raftmq.core.partition import commands
from raftmq.core.partition.queues.commands import AckInTransaction, QueueAnswer, QueueCommand, QueueOp
from raftmq.core.partition.queues.restore_gap import RestoreGap
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.partition.transactions import BatchFilter
from raftmq.core.records.batch import MIRRORED_VERSION, TRANSACTION_VERSION
from raftmq.errors import (
    DeadlineExceeded,
    LeadershipLost,
    MessageTooLarge,
    NotLeader,
    NotReady,
    Outcome,
    RaftmqError,
    with_outcome,
)
from raftmq.node.background_tasks import BackgroundTasks, complete_future
from raftmq.node.io_interfaces import BatchRow, Clock
from raftmq.node.partition.clock_checkpoints import clock_checkpoint_proposal
from raftmq.node.partition.leader.partition_leader import AlreadyProcessed, PartitionLeader
from raftmq.node.partition.leader.transactions import Enlistment
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.partition.partition_reader import Visibility
from raftmq.node.queues.held_reader import HeldReader
from raftmq.node.queues.outputs import AppendTimeQuery, ReadRecords, SubmittedOp, leadership_lost_error
from raftmq.node.queues.queue_leader import QueueLeader
from raftmq.node.queues.record_cache import (
    READ_BYTES,
    AppendTimeResult,
    DecodedBatch,
    RecordCache,
    Records,
    as_empty_control_batch,
    compacted_gap_batch,
)
from raftmq.node.queues.settings import SettingsContext
from raftmq.node.replica.local_replicas import LocalReplicas, propose_command
from raftmq.node.replica.log import Extents, Proposal, Stamp
from raftmq.node.replica.replica import Replica
from raftmq.node.scheduling.scheduler import WorkClass, current_flow
from raftmq.settings import Overflow

_log = structlog.get_logger(__name__)

OP_BYTES_MAX = MESSAGE_BYTES_MAX // 2
"""The hard limit on an entry, which must fit in a message between nodes."""
REMOTE_RETRIES_S, REMOTE_PAUSE_S = 30.0, 0.5
"""How long a read from the object store is retried before the waiting calls get its error, and the pause in between."""
_MAY_BE_HIDDEN = (TRANSACTION_VERSION, MIRRORED_VERSION)
"""The versions of the entries that may hold something other than messages."""

OnParked = Callable[[GroupId, QueueId], None]
"""Called with a partition and a group that has dead letters to be sent there."""


def log_tick_now(replica: Replica, machine: PartitionMachine, clock: Clock) -> int:
    """Return the current time on the log's monotonic clock. On the leader it advances even while nothing is
    appended."""
    return replica.stamp(clock.tick(), clock.wall_ms()).log_tick if replica.can_serve() else machine.log_tick


class QueueDriver:
    """Runs the queue leader of one partition for one term, and is its ``PartitionView``. `on_closed` is called with the
    partition when the leadership has ended.
    """

    def __init__(
        self,
        replica: Replica,
        replicas: LocalReplicas,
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
        self.id = replica.id
        self.term = replica.node.term
        self.machine = machine
        self.replicas = replicas
        self.partitions = partitions
        self.tick = clock.tick
        self.entropy = entropy
        self.settings_context = settings_context
        self.held = HeldReader(machine.queues.held, replica, replicas, partitions.reader)
        self.records = Records(self._read, self.held.get, cache, lambda: replica.compaction_state.readable_before)
        self.leader = QueueLeader(self, self.wake)
        self.is_closed = False
        self.remote_reads = 0
        """The number of the leader's reads that are waiting for the object store."""
        self._replica = replica
        self._clock = clock
        self._on_dead_lettered = on_parked
        self._on_closed = on_closed
        self._barriers = replicas.barriers
        self._loop = asyncio.get_running_loop()
        self._flow = partitions.scheduler.background
        """The flow that passes and reads are charged to: that of the latest client."""
        self._is_pass_scheduled = False
        self._is_pass_running = False
        self._offset_watch_id: int | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf
        self._tasks = BackgroundTasks("queue-leader")
        replica.on_appended = self._on_appended
        self._schedule_next_pass(None)

    def leads(self, replica: Replica) -> bool:
        """Return whether `replica` still has the term and the state machine for which this driver was made."""
        return not self.is_closed and self.term == replica.node.term and self.machine is replica.machine

    # -- the leader's view -------------------------------------------------------------------------------------------

    @property
    def extents(self) -> Extents:
        return self._replica.extents

    @property
    def next_offset(self) -> Offset:
        return self.machine.last_stable_offset

    @property
    def end_offset(self) -> Offset:
        return self._replica.end_offset

    @property
    def mean_record_bytes(self) -> int:
        return self.records.mean_bytes

    @property
    def evicted_below(self) -> Offset:
        return self._replica.evicted_below

    @property
    def cache_share(self) -> int:
        return self.records.share

    @property
    def restore_gap(self) -> RestoreGap:
        return self.partitions.restore_gap

    def cached_batch_end(self, offset: Offset) -> Offset:
        batch = self.records.cached_batch(offset)
        return Offset(0) if batch is None else batch.next_offset

    @property
    def is_node_loaded(self) -> bool:
        return self.partitions.scheduler.is_loaded

    def stamp(self) -> Stamp:
        return self._replica.stamp(self.tick(), self._clock.wall_ms())

    def recent_batches(self, first: Offset, end: Offset) -> list[DecodedBatch]:
        """No transaction is open before `first`, and the result ends before any entry that could open one."""
        if first >= self._replica.end_offset or not self.machine.uncompacted_from <= first <= self.next_offset:
            return []
        entries = self._replica.tail.batches(first, end, READ_BYTES) or ()
        plain = takewhile(lambda entry: entry.version not in _MAY_BE_HIDDEN, entries)
        return self.records.decode(self._count_reads(map(BatchRow.of, plain)))

    def _count_reads(self, rows: Iterator[BatchRow]) -> Iterator[BatchRow]:
        for row in rows:
            if self.records.cached_batch(row.base_offset) is None:
                self.partitions.traffic.read(self.id, [row])
            yield row

    def on_dead_letters(self, queue: QueueId) -> None:
        self._on_dead_lettered(self.id, queue)

    def on_overflow(self, name: str, records: int) -> None:
        self.partitions.maintenance.overflows.note_dropped(self.id, Overflow.DROP_OLDEST, name, records)

    # -- for tasks ---------------------------------------------------------------------------------------------------

    async def execute(
        self, ops: Sequence[QueueOp | None], timeout_ms: int, enlistment: Enlistment | None = None, by: int = 0
    ) -> list[QueueAnswer]:
        """Submit `ops` (see ``Outputs.submit``) and return their results. If any fails, raise one error whose outcome
        describes the call as a whole: NotLeader (nothing was done), LeadershipLost, Overloaded or DeadlineExceeded.
        """
        answers: list[QueueAnswer] = []
        errors: list[RaftmqError] = []
        ended: asyncio.Future[None] = self._loop.create_future()

        def on_done(answer: QueueAnswer | RaftmqError) -> None:
            if isinstance(answer, RaftmqError):
                errors.append(answer)
            else:
                answers.append(answer)
            if len(answers) + len(errors) == len(ops):
                complete_future(ended, _combined_error(errors, is_partial=bool(answers)) if errors else None)

        for op in ops:
            self.leader.outputs.submit(op, on_done, enlistment, by)
        if ops:
            await self._await_with_timeout(
                ended, timeout_ms, "the queue operation was appended, but not committed in time"
            )
        return answers

    async def append_when_idle(self, append: Callable[[], None], deadline: Tick) -> None:
        """Wait until no queue operations are being replicated, then call ``append`` and propagate its errors. Raises
        DeadlineExceeded or NotLeader if ``append`` was never called.
        """
        appended: asyncio.Future[None] = self._loop.create_future()

        def on_idle(error: RaftmqError | None) -> None:
            if error is None and not appended.done():  # otherwise the deadline has passed, or the caller has gone
                try:
                    append()
                except (RaftmqError, AlreadyProcessed) as rejection:
                    appended.set_exception(rejection)
            complete_future(appended, error)

        self.leader.outputs.when_idle(on_idle)
        try:
            late = "the request timed out while waiting for earlier requests to the queue"
            await self._await_with_timeout(appended, deadline - self.tick(), late, Outcome.NOT_APPLIED)
        finally:
            self.leader.outputs.cancel_when_idle(on_idle)

    async def _await_with_timeout(
        self, ended: asyncio.Future[None], timeout_ms: int, late: str, outcome: Outcome = Outcome.UNKNOWN
    ) -> None:
        timer = self._loop.call_later(
            max(0, timeout_ms) / 1000, lambda: complete_future(ended, DeadlineExceeded(late, outcome=outcome))
        )
        try:
            await ended
        finally:
            timer.cancel()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in the background, until this leadership ends."""
        self._tasks.spawn(self._flow.task(work))

    # -- passes ------------------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Schedule a pass for the next iteration of the event loop, so that the events of this one share an entry."""
        if self._is_pass_running or self.is_closed:
            return
        if (flow := current_flow()) is not None and flow is not self._flow:
            self._flow = flow
            if self._is_pass_scheduled and flow.scheduler.is_busy:  # this client must not wait for another one's turn
                flow.defer(self._on_wake, WorkClass.RELEASING)
        if not self._is_pass_scheduled:
            self._is_pass_scheduled = True
            self._loop.call_soon(self._flow.call, self._on_wake, WorkClass.RELEASING)

    def _on_wake(self) -> None:
        if not self._is_pass_scheduled:
            return
        self._is_pass_scheduled = False
        if not self._replica.is_leader or self._replica.node.term != self.term:
            self.close()
        elif self._run_pass():
            self.replicas.touch(self.id)

    def _on_appended(self) -> None:
        """This runs within the replica's round, which takes what is proposed here along."""
        if self._replica.node.term == self.term and self.leader.on_entries_appended():
            self._is_pass_scheduled = False
            self._run_pass()

    def _run_pass(self) -> bool:
        """Advance the leader and carry out its output. Return whether anything was proposed."""
        self._is_pass_running = True
        try:
            ready = self.leader.advance()
        finally:
            self._is_pass_running = False
        for read in ready.reads:
            self.spawn(self._serve_read(read))
        for entry in ready.entries:
            self._propose(entry)
        self._schedule_next_pass(ready.due_in_ms)
        return bool(ready.entries)

    def _propose(self, entry: list[SubmittedOp]) -> None:
        stamp = self.stamp()
        applied = self.leader.outputs.on_applied
        entry = [
            proposal
            for proposal in entry
            if not isinstance(proposal.op, AckInTransaction)
            or self._may_join_transaction(proposal.op, proposal, stamp.log_tick)
        ]
        if not entry:
            applied(entry, ())
            return
        ops = tuple([proposal.op for proposal in entry if proposal.op is not None])
        try:
            index = propose_command(self._replica, _build_proposal(ops, stamp, self.id), partial(applied, entry))
        except RaftmqError as error:
            applied(entry, error)
            return
        for op in ops:
            if isinstance(op, AckInTransaction):
                self._partition_leader().note_transactional_ack(op, index, stamp.log_tick)

    def _may_join_transaction(self, op: AckInTransaction, submitted: SubmittedOp, log_tick: int) -> bool:
        """Return whether the transactional acknowledgement `op` may join its producer's transaction in this partition.
        If not, report the error to the operation's callback."""
        try:
            self._partition_leader().expect_transaction(op, submitted.enlistment, log_tick)
        except RaftmqError as error:
            submitted.done(error)
            return False
        return True

    def _partition_leader(self) -> PartitionLeader:
        leader = self._replica.leadership
        if not isinstance(leader, PartitionLeader) or leader.term != self.term:
            raise leadership_lost_error()
        return leader

    def _schedule_next_pass(self, due_in_ms: int | None) -> None:
        """Arrange a pass for when records are committed, `due_in_ms` have passed, or the leadership ends. A timer that
        is too early is kept, since a needless pass costs less than moving the timer in each one.
        """
        if self._offset_watch_id is None:
            self._offset_watch_id = self._barriers.watch(self._replica, self.next_offset, self._on_records)
        if due_in_ms is not None and (at := self._loop.time() + max(1, due_in_ms) / 1000) < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_at(at, self._on_timer)
            self._timer_at = at

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = inf
        self.wake()

    def _on_records(self, is_leader: bool) -> None:
        self._offset_watch_id = None
        if is_leader:
            self.wake()
        else:
            self.close()

    def close(self) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        self._on_closed(self.id)
        if self._replica.on_appended == self._on_appended:
            self._replica.on_appended = None
        self._is_pass_scheduled = False
        if self._timer is not None:
            self._timer.cancel()
        self._tasks.cancel()
        if self._offset_watch_id is not None:
            self._barriers.unwatch_offset(self.id, self._offset_watch_id)
        self.records.clear()
        self.leader.close()

    # -- reads -------------------------------------------------------------------------------------------------------

    async def _serve_read(self, read: ReadRecords | AppendTimeQuery) -> None:
        """To the leader, a failing object store looks like a slow one, so that its calls wait instead of failing."""
        is_remote = read.first < self.evicted_below
        until = self._loop.time() + REMOTE_RETRIES_S
        self.remote_reads += is_remote
        try:
            while True:
                try:
                    if isinstance(read, ReadRecords):
                        read.done(await self.records.batches(read.first, read.end, is_remote=is_remote))
                    else:
                        read.done(await self._read_record_ages(read.first, read.until_ms))
                    break
                except NotReady:
                    if not is_remote or self._loop.time() >= until:
                        raise
                await asyncio.sleep(REMOTE_PAUSE_S)
        except RaftmqError as error:
            read.done(error)
        finally:
            self.remote_reads -= is_remote
        self.wake()

    async def _read_record_ages(self, first: Offset, until_ms: int) -> AppendTimeResult:
        (oldest,) = await self.records.batches(first, Offset(first + 1))
        if oldest.wall_ms > until_ms:
            return AppendTimeResult(oldest.wall_ms, Offset(0))
        in_log = await self.partitions.offset_at(self.id, until_ms + 1)
        return AppendTimeResult(
            oldest.wall_ms, max(Offset(first + 1), await self.held.first_offset_since(first, in_log, until_ms + 1))
        )

    async def _read(self, offset: Offset, max_bytes: int) -> list[BatchRow]:
        fetched = await self.partitions.fetch(self.id, offset, max_bytes, 1, 0, Visibility.DECIDED)
        rows = fetched.batches
        if fetched.aborted:
            is_seen = BatchFilter(fetched.aborted).is_stored_batch_visible
            rows = [batch if is_seen(batch) else as_empty_control_batch(batch) for batch in rows]
        first, wall_ms = (rows[0].base_offset, rows[0].wall_ms) if rows else (fetched.next_offset, self.machine.wall_ms)
        return [compacted_gap_batch(offset, first, wall_ms), *rows] if offset < first else rows


def _build_proposal(ops: tuple[QueueOp, ...], stamp: Stamp, partition: GroupId) -> Proposal:
    """Return the proposal of an entry with `ops`. Raises MessageTooLarge."""
    if not ops:
        return clock_checkpoint_proposal(stamp)
    command = QueueCommand(ops)
    draft = Proposal(commands.required_entry_version(command), 0, commands.encode(command), stamp=stamp)
    if draft.size > OP_BYTES_MAX:
        _log.warning("an entry would be too large for the other nodes", group=partition, bytes=draft.size)
        raise MessageTooLarge(f"the request needs a log entry of {draft.size} bytes, but the limit is {OP_BYTES_MAX}")
    return draft


def _combined_error(errors: Sequence[RaftmqError], *, is_partial: bool) -> RaftmqError:
    """Return the error for a call whose operations were spread over several log entries. Its outcome is NOT_APPLIED
    only if none of them was applied. `is_partial` means that other ops succeeded.
    """
    for error in errors:
        if error.outcome is not Outcome.NOT_APPLIED:
            return error
    first = errors[0]
    if is_partial:
        if isinstance(first, NotLeader):
            detail = "leadership was lost after part of the request had been applied"
            return LeadershipLost(detail, outcome=Outcome.UNKNOWN)
        return with_outcome(first, Outcome.UNKNOWN)
    return first
