"""Simulates a node's write path on an in-memory disk, in the same order as ``replica.io_driver``.

    round ──> queue ──> write (all queued, as one batch) ──> sync, after a while ──> persisted, on the loop

While a sync is in progress, the next rounds queue up: that is the group commit. A failed write or sync ends the
process.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from raftmq.common.ids import Generation, GroupId, LogIndex, Offset, Tick
from raftmq.core.records.log_entry import LogEntry
from raftmq.errors import DataLoss
from raftmq.node.io_interfaces import (
    BatchRow,
    PutEntries,
    PutReplica,
    ReplicaRow,
    StorageError,
    StorageStalled,
    Store,
    TruncateFrom,
    WriteOp,
)
from raftmq.node.replica.io_rounds import ReadOrder, ReadResult, Round
from raftmq.node.replica.manager import ReplicaManager
from raftmq.testing.sim.world.event_loop import Handle
from raftmq.testing.sim.world.process import random_between

if TYPE_CHECKING:
    from raftmq.testing.sim.world.node import NodeProcess

STALL_PAUSE_MICROS = 5_000
SETTLE_MICROS = 50_000
HANDOVER_MICROS = (10, 60)
"""The range of the delay until the storage thread picks up queued work."""


@dataclass(slots=True)
class DiskSpeed:
    """The latencies of one node's disk, in microseconds."""

    sync: tuple[int, int] = (300, 3_000)
    read: tuple[int, int] = (50, 1_000)
    hung: bool = False
    """While this is true, a sync that starts does not finish."""
    full: bool = False
    """While this is true, all writes are postponed, but reads continue."""


class SimDriver:
    """A simulated node's storage driver, which writes and syncs the replicas' changes in batches and serves reads.

    A round is the set of writes that the node's replicas have pending at one moment.
    """

    def __init__(self, process: NodeProcess, rng: Random) -> None:
        self._process = process
        self._store = process.node.logs
        self._speed = process.node.speed
        self._rng = rng
        self.trap: Callable[[str], bool] = lambda moment: False
        """Called between the storage thread's steps ("written", "synced") to decide whether the process dies there."""
        self._replicas: ReplicaManager
        self._is_round_scheduled = False
        self._timer: Handle | None = None
        self._timer_deadline = Tick(0)
        self._queue: list[Round] = []
        self._is_busy = False
        self._unsynced_writes: list[WriteOp] = []
        """The writes that become durable with the next sync, regardless of what triggers it."""
        self._settle_timer_generation = 0
        self._stopped = False
        self.syncs = 0
        self.reads = 0
        self.catch_ups = 0
        """The number of reads for followers that need entries which are no longer in memory."""

    def start(self, replicas: ReplicaManager) -> None:
        self._replicas = replicas
        self.wake()

    def wake(self) -> None:
        """Schedule the next batch of disk writes for the end of this event loop iteration."""
        if not self._is_round_scheduled and not self._stopped:
            self._is_round_scheduled = True
            self._process.loop.call_soon(self._run_round)

    async def read_batches(self, generation: Generation, offset: Offset, end: Offset, max_bytes: int) -> list[BatchRow]:
        """Read batches for a consumer. Raises DataLoss if the stored data cannot be read."""
        return await self._read_on_storage_thread(partial(self._store.read_batches, generation, offset, end, max_bytes))

    async def read_entries(
        self, generation: Generation, first: LogIndex, last: LogIndex, max_bytes: int
    ) -> list[LogEntry]:
        """Read entries like ``Store.read_entries``. Raises DataLoss if the stored data cannot be read."""
        return await self._read_on_storage_thread(partial(self._store.read_entries, generation, first, last, max_bytes))

    async def read[T](self, work: Callable[[Store], T], generation: Generation, what: str) -> T:
        """Call `work` with the store and return its result. Raises DataLoss if the stored data cannot be read."""
        return await self._read_on_storage_thread(partial(work, self._store))

    async def _read_on_storage_thread[T](self, work: Callable[[], T]) -> T:
        answer = self._process.loop.create_future()

        def read() -> None:
            try:
                result = work()
            except StorageError as error:
                lost = DataLoss(f"the requested data cannot be read on this node: {error}")
                lost.__cause__ = error
                self._process.post(lambda: None if answer.done() else answer.set_exception(lost))
            else:
                self._process.post(lambda: None if answer.done() else answer.set_result(result))

        self._schedule_on_storage_thread(random_between(self._rng, self._speed.read), read)
        read_back: T = await answer
        return read_back

    # -- on the loop -------------------------------------------------------------------------------------------------

    def _run_round(self) -> None:
        self._is_round_scheduled = False
        if self._stopped:
            return
        made, reads = self._replicas.round()
        if made is not None:
            self._queue.append(made)
            self._start_queued_writes()
        for order in reads:
            self._schedule_on_storage_thread(random_between(self._rng, self._speed.read), self._read, order)
        self.rearm()

    def rearm(self) -> None:
        """Reschedule the timer for the replicas' earliest deadline, such as an election timeout or a heartbeat."""
        deadline = self._replicas.next_deadline()
        if self._timer is not None:
            if deadline == self._timer_deadline:
                return
            self._timer.cancel()
        self._timer_deadline = deadline
        delay = max(0, deadline - self._process.clock.tick()) / 1000
        self._timer = self._process.loop.call_later(delay, self._tick)

    def _tick(self) -> None:
        self._timer = None
        if self._stopped:
            return
        self._replicas.tick()
        if not self._is_round_scheduled:
            self.rearm()

    def _on_persisted(self, rounds: list[Round]) -> None:
        for done in rounds:
            self._replicas.on_persisted(done)

    def _unless_stopped(self, call: Callable[..., None], *args: object) -> None:
        if not self._stopped:
            call(*args)

    def _fail(self, error: BaseException) -> None:
        """Stop permanently after a storage failure."""
        if not self._stopped:
            self._stopped = True
            self._process.storage_failed(error)

    # -- on the threads ----------------------------------------------------------------------------------------------

    def _schedule_on_storage_thread(self, delay: int, call: Callable[..., None], *args: object) -> None:
        self._process.agenda.after(delay, self._process.run_as_thread, call, *args)

    def _start_queued_writes(self) -> None:
        """Pass the queued write batches to the simulated storage thread if it is idle."""
        if not self._is_busy and self._queue:
            self._is_busy = True
            rounds = self._queue
            self._queue = []
            self._schedule_on_storage_thread(random_between(self._rng, HANDOVER_MICROS), self._write, rounds)

    def _write(self, rounds: list[Round]) -> None:
        rounds += self._queue  # take everything that was queued before the storage thread started
        self._queue = []
        ops: list[WriteOp] = [op for io_round in rounds for op in io_round.ops]
        try:
            if ops:
                if self._speed.full:
                    raise StorageStalled("the disk is full")
                self._store.write(ops)
                self._unsynced_writes += ops
        except StorageStalled:
            self._schedule_on_storage_thread(STALL_PAUSE_MICROS, self._write, rounds)
        except StorageError as error:
            self._process.post(self._fail, error)
        else:
            if self.trap("written"):
                return
            if any(io_round.must_sync for io_round in rounds):
                self._schedule_on_storage_thread(random_between(self._rng, self._speed.sync), self._sync, rounds)
            else:
                self._on_write_done(rounds)

    def _sync(self, rounds: list[Round]) -> None:
        if self._speed.hung:
            self._schedule_on_storage_thread(STALL_PAUSE_MICROS, self._sync, rounds)
            return
        try:
            self._store.sync()
        except StorageError as error:
            self._process.post(self._fail, error)
            return
        self.syncs += 1
        durable = self._unsynced_writes
        self._unsynced_writes = []
        self._process.node.durable.record_durable_ops(durable)
        if self.trap("synced"):
            return
        self._settle_timer_generation += 1
        self._schedule_on_storage_thread(SETTLE_MICROS, self._settle_store_if_idle, self._settle_timer_generation)
        self._on_write_done(rounds)

    def _settle_store_if_idle(self, number: int) -> None:
        if number == self._settle_timer_generation and not self._is_busy and not self._stopped:
            try:
                self._store.settle()
            except StorageError as error:
                self._process.post(self._fail, error)

    def _on_write_done(self, rounds: list[Round]) -> None:
        self._is_busy = False
        self._process.post(self._unless_stopped, self._on_persisted, rounds)
        self._start_queued_writes()

    def _read(self, order: ReadOrder) -> None:
        self.reads += 1
        self.catch_ups += order.reader is not None
        try:
            entries = self._store.read_entries(order.generation, order.first, order.last, order.max_bytes)
        except StorageError as error:
            self._process.post(self._unless_stopped, self._replicas.read_failed, order, error)
        else:
            self._process.post(self._unless_stopped, self._replicas.read_done, ReadResult(order, tuple(entries)))


class DurableState:
    """An independent record of what one disk has made durable, which the invariants check against."""

    def __init__(self) -> None:
        self.rows: dict[GroupId, ReplicaRow] = {}
        self.last: dict[int, LogIndex] = {}
        """Last durable log index, by replica generation."""

    def record_durable_ops(self, ops: list[WriteOp]) -> None:
        """Record that `ops` have become durable."""
        for op in ops:
            match op:
                case PutReplica(row):
                    self.rows[row.group] = row
                case PutEntries(generation, entries):
                    self.last[generation] = entries[-1].index
                case TruncateFrom(generation, index, _):
                    self.last[generation] = min(self.last.get(generation, LogIndex(0)), LogIndex(index - 1))

    def reset_from_store(self, store: Store) -> None:
        """Reset the record to the contents that a process found when it opened the disk."""
        self.rows = {row.group: row for row in store.replicas()}
        self.last = {}
        for row in self.rows.values():
            with suppress(StorageError):  # entries after a damaged one count as lost
                for entry in store.scan_headers(row.generation, row.raft_start):
                    self.last[row.generation] = entry.index
