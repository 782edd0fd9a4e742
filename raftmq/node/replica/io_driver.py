"""Runs the replicas' I/O on asyncio: writes on a storage thread, reads on reader threads, and periodic callbacks on
event loop timers.

One pass of the event loop makes one round, unless the node is busy (`BUSY_GATHER_S`). While the storage thread writes
and syncs, further rounds queue up; the thread then takes them, writes one batch and syncs once: that is the group
commit.

    loop:     inputs ── wake ──> round() ── frames leave ──┐         on_persisted() <── call_soon_threadsafe ──┐
    storage:                                               └─> queue ──> write (one batch) ──> sync ───────────┘

A failed write or sync is fatal: the driver stops permanently and calls ``failed``, which ends the process. An
unexpected error while the replicas are processed is fatal too, because an interrupted round has taken work out of the
Raft cores that will never be written, and later rounds would report it as durable. A *stalled* write (nothing was
applied) is retried a little later on the storage thread, while the event loop keeps running. It means that RocksDB is
behind or the disk is full, and other nodes see this node as one whose disk hangs.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter, itemgetter
from queue import Empty, SimpleQueue
from statistics import median_low

import structlog

from raftmq.common.histogram import Histogram
from raftmq.common.ids import Generation, LogIndex, Offset, Tick
from raftmq.core.records.log_entry import LogEntry
from raftmq.errors import DataLoss, Unavailable
from raftmq.node.io_interfaces import (
    BatchRow,
    SegmentDamaged,
    StorageError,
    StorageExhausted,
    StorageStalled,
    Store,
    WriteOp,
)
from raftmq.node.replica.io_rounds import ReadOrder, ReadResult, Round
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.scheduling.scheduler import Flow, Scheduler, current_flow

_log = structlog.get_logger(__name__)
_must_sync = attrgetter("must_sync")

STALL_PAUSE_MAX_S = 0.1
"""Maximum pause between retries of a stalled write. The stall may end early, or the driver may be stopped."""
STALL_WARN_S = 1.0
SLOW_SYNC_S = 0.5
"""A sync that takes this long counts as slow. Healthy disks sync in milliseconds. A replica that lags for longer than
`replica_lag_max_ms` is not in sync."""
SYNCS_JUDGED, SYNCS_JUDGED_S = 3, 120.0
"""Whether a disk is slow is decided from this number of syncs, all of which must have ended within this number of
seconds."""
STALL_TIMEOUT_S = 2.0
"""How long a stopping driver waits for a stall to end. No response that depends on the stalled writes has been sent."""
IDLE_SETTLE_S = 0.05
GATHER_S = 0.005
"""Maximum time that a round waits for a disk that is syncing. Inputs that arrive meanwhile could not be synced sooner
anyway, and share the round's frames and writes. A hung disk delays heartbeats by no more than this."""
BUSY_GATHER_S = 0.05
"""On a busy node, a round waits this long for the scheduler's next turns, as long as each of them adds inputs. A turn
is short, and a round for each would spend the node's time on small frames, writes and syncs."""
PIPELINE_GATHER_S = 0.15
"""A round to which only one connection has added since the node became busy waits this long for that connection's other
waiting requests, so that they share each partition's append. What peers have sent meanwhile waits with it."""
WRITE_BYTES = 4 * 1024 * 1024
"""Rounds are combined into one write until their entries reach this size. RocksDB takes a batch with the GIL held, so
writing the whole backlog of a disk that hung for seconds would block heartbeats for several more seconds."""


class SystemClock:
    """The system's monotonic clock and wall clock."""

    def tick(self) -> Tick:
        return Tick(time.monotonic_ns() // 1_000_000)

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


@dataclass(slots=True)
class DriverStats:
    """Storage statistics since the process started. Times are in seconds. The storage thread updates them."""

    queue: Histogram = field(default_factory=Histogram)
    """How long rounds waited for the storage thread."""
    write: Histogram = field(default_factory=Histogram)
    sync: Histogram = field(default_factory=Histogram)
    rounds: int = 0
    """Number of rounds written. Several rounds may share one write and one sync."""
    stalls: int = 0
    """Number of write attempts that stalled."""
    stalled: str = ""
    """Why the current write is stalled, or the empty string."""
    busy_since: float | None = None
    """The ``time.monotonic()`` at which the write or sync in progress began."""
    recent_syncs: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=SYNCS_JUDGED))
    """The end time and duration of the latest syncs."""

    def slow_sync_s(self, now: float) -> float:
        """Return the typical sync time in seconds if most recent syncs were slow. Return 0 if the disk keeps up or has
        been mostly idle. `now` is ``time.monotonic()``."""
        syncs = tuple(self.recent_syncs)
        if max(map(itemgetter(1), syncs), default=0.0) < SLOW_SYNC_S:
            return 0.0
        recent = [took for ended, took in syncs if now - ended < SYNCS_JUDGED_S]
        typical = median_low(recent) if len(recent) == SYNCS_JUDGED else 0.0
        return typical if typical >= SLOW_SYNC_S else 0.0


class FatalErrors:
    """A context manager that treats any exception as fatal: it passes the exception to `fail`, which stops the node,
    and suppresses it. Hot paths use ``try`` instead, which costs nothing.
    """

    __slots__ = ("_fail",)

    def __init__(self, fail: Callable[[BaseException], None]) -> None:
        self._fail = fail

    def __enter__(self) -> None: ...

    def __exit__(self, _: object, error: BaseException | None, __: object) -> bool:
        if not isinstance(error, Exception):
            return False
        self._fail(error)
        return True


class Driver:
    """Runs the disk I/O and timers of a ``ReplicaManager`` on asyncio. ``failed`` is called at most once, on the event
    loop, when this process must stop."""

    def __init__(
        self, store: Store, failed: Callable[[BaseException], None], scheduler: Scheduler | None = None
    ) -> None:
        self.stats = DriverStats()
        self._store = store
        self._on_failure = failed
        self._scheduler = scheduler or Scheduler()
        self._fatal_errors = FatalErrors(self.fail)
        self._replicas: ReplicaManager | None = None
        self._loop = asyncio.get_running_loop()
        self._round_due = True
        """It is true until ``start``, so that ``wake`` does nothing while another thread loads the replicas."""
        self._deferred_round_timer: asyncio.TimerHandle | None = None
        """The timer of the round that is waiting for a sync to end."""
        self._has_new_inputs = False
        self._round_due_since_s = 0.0
        self._contributing_flows: set[Flow] = set()
        """The flows that have added to the next round while the node was busy."""
        self._rounds_awaiting_sync = 0
        """Number of rounds whose sync has not been reported yet."""
        self._rounds_in_flight = 0
        """Rounds that the storage thread has not reported yet."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline = Tick(0)
        self._queue: SimpleQueue[Round | None] = SimpleQueue()
        self._writer_thread = threading.Thread(target=self._write_rounds, name="raftmq-storage", daemon=True)
        self._reader_pool = ThreadPoolExecutor(2, thread_name_prefix="raftmq-reader")
        self._is_checkpoint_sync_due = False
        self._is_disk_logged_as_slow = False
        """The disk state that was last logged."""
        self._stopped = False
        self._fatal_error: BaseException | None = None

    def start(self, replicas: ReplicaManager) -> None:
        self._replicas = replicas
        self._writer_thread.start()
        self._round_due = False
        self.wake()

    async def stop(self) -> None:
        """Finish the queued disk writes and save the derived state, then stop. No writes or responses follow."""
        if self._stopped:
            return
        if self._replicas is not None:
            with self._fatal_errors:
                self._replicas.flush_state()
        self._run_round()
        self._mark_stopped()
        self._queue.put(None)
        await self._loop.run_in_executor(None, self._writer_thread.join)
        await self._loop.run_in_executor(None, self._reader_pool.shutdown)

    @property
    def queued_rounds(self) -> int:
        """The number of batches of disk writes that are waiting for the storage thread."""
        return self._queue.qsize()

    async def read_batches(self, generation: Generation, offset: Offset, end: Offset, max_bytes: int) -> list[BatchRow]:
        """Read batches from disk on a reader thread. Raises DataLoss if the stored data cannot be read."""
        read = partial(self._store.read_batches, generation, offset, end, max_bytes)
        return await self._run_on_reader_thread(read, generation, f"the records at offset {offset}", offset=offset)

    async def read_entries(
        self, generation: Generation, first: LogIndex, last: LogIndex, max_bytes: int
    ) -> list[LogEntry]:
        """Run ``Store.read_entries`` on a reader thread. Raises DataLoss if the stored data cannot be read."""
        read = partial(self._store.read_entries, generation, first, last, max_bytes)
        return await self._run_on_reader_thread(read, generation, f"the log from entry {first} on", index=first)

    async def read[T](self, work: Callable[[Store], T], generation: Generation, what: str) -> T:
        """Run `work` on a reader thread and return its result. Raises DataLoss if the stored data cannot be read."""
        return await self._run_on_reader_thread(partial(work, self._store), generation, what)

    async def _run_on_reader_thread[T](
        self,
        read: Callable[[], T],
        generation: Generation,
        what: str,
        *,
        index: LogIndex | None = None,
        offset: Offset | None = None,
    ) -> T:
        """A read can lose a race with retention, a snapshot or the deletion of its topic. That fails it too, but says
        nothing about the disk, so it is not logged. The caller decides what to do in either case.

        Snapshot transfers, forwarded calls and HTTP requests outlive ``stop``, so their reads raise Unavailable."""
        if self._stopped:
            raise Unavailable(f"{what} cannot be read, because this node is stopping")
        try:
            return await self._loop.run_in_executor(self._reader_pool, read)
        except StorageError as error:
            is_stored = self._replicas is None or self._replicas.needs_generation(generation, index, offset)
            if is_stored and not isinstance(error, SegmentDamaged):  # its repair reports that
                _log.error("reading for a client failed", generation=generation, what=what, error=str(error))
            raise DataLoss(f"{what} cannot be read on this node") from error
        except StorageExhausted as error:
            _log.warning("reading for a client failed", generation=generation, what=what, error=str(error))
            raise Unavailable(f"{what} cannot be read on this node now: {error}") from error

    def wake(self) -> None:
        """Schedule the replicas' pending work for the end of this event loop iteration, or shortly after if the disk is
        syncing or the node is busy."""
        self._has_new_inputs = True
        if self._scheduler.is_busy and (flow := current_flow()) is not None:
            self._contributing_flows.add(flow)
        if self._round_due or self._stopped:
            return
        self._round_due = True
        self._round_due_since_s = self._loop.time()
        if self._rounds_awaiting_sync:
            self._deferred_round_timer = self._loop.call_later(GATHER_S, self._run_or_defer_round)
        else:
            self._loop.call_soon(self._run_or_defer_round)

    # -- on the loop -------------------------------------------------------------------------------------------------

    def _run_or_defer_round(self) -> None:
        """Run the round that is due, unless the scheduler's next turn is likely to add to it."""
        if self._deferred_round_timer is not None:
            self._deferred_round_timer.cancel()
            self._deferred_round_timer = None
        if self._scheduler.is_busy and self._expects_inputs():
            self._has_new_inputs = False
            self._scheduler.after_turn(self._run_or_defer_round)
        else:
            self._run_round()

    def _expects_inputs(self) -> bool:
        waited_s = self._loop.time() - self._round_due_since_s
        if len(self._contributing_flows) == 1 and next(iter(self._contributing_flows)).has_new_work:
            return waited_s < PIPELINE_GATHER_S
        return self._has_new_inputs and waited_s < BUSY_GATHER_S

    def _run_round(self) -> None:
        self._round_due = False
        self._contributing_flows.clear()
        if self._stopped or self._replicas is None:
            return
        try:
            made, reads = self._replicas.round()
            if made is not None and not (made.ops or made.must_sync or self._rounds_in_flight):
                # The round writes nothing and all earlier rounds are done, so its held-back messages can be sent now.
                self._replicas.on_persisted(made)
                made = None
            for order in reads:
                self._reader_pool.submit(self._read, order)
            self.rearm()
            if made is not None:  # This comes last, so that the storage thread does not wake up to wait for the GIL.
                made.queued_at = time.monotonic()
                self._rounds_awaiting_sync += made.must_sync
                self._rounds_in_flight += 1
                self._queue.put(made)
        except Exception as error:  # noqa: BLE001
            self.fail(error)

    def rearm(self) -> None:
        """Reschedule the event loop timer for the earliest deadline of any replica on this node."""
        if self._stopped or self._replicas is None:
            return
        deadline = self._replicas.next_deadline()
        if self._timer is not None:
            if deadline == self._timer_deadline:
                return
            self._timer.cancel()
        self._timer_deadline = deadline
        delay = max(0, deadline - SystemClock().tick()) / 1000
        self._timer = self._loop.call_later(delay, self._tick)

    def _tick(self) -> None:
        self._timer = None
        if self._stopped or self._replicas is None:
            return
        with self._fatal_errors:
            self._replicas.tick()
            if not self._round_due:
                self.rearm()

    def _on_persisted(self, rounds: list[Round]) -> None:
        if self._stopped or self._replicas is None:
            return
        self._rounds_in_flight -= len(rounds)
        self._rounds_awaiting_sync -= sum(map(_must_sync, rounds))
        try:
            for done in rounds:
                self._replicas.on_persisted(done)
        except Exception as error:  # noqa: BLE001
            self.fail(error)
        if self._deferred_round_timer is not None:
            self._run_or_defer_round()

    def _on_read_done(self, result: ReadResult) -> None:
        if not self._stopped and self._replicas is not None:
            with self._fatal_errors:
                self._replicas.read_done(result)

    def _on_read_failed(self, order: ReadOrder, error: StorageError) -> None:
        """Report that a replica's log cannot be read. This affects only that replica, not the node, because other
        replicas hold the same entries."""
        if not self._stopped and self._replicas is not None and self._replicas.read_failed(order, error):
            _log.error("reading the log failed", group=order.group, first=order.first, error=str(error))

    def stop_on_error(self) -> FatalErrors:
        """Return a context manager that stops the node on any exception. Use it for calls into the replica manager,
        which cannot continue safely after one."""
        return self._fatal_errors

    def fail(self, error: BaseException) -> None:
        """Stop permanently because storage or the replica manager failed. Other components that see such a failure also
        call this."""
        if self._fatal_error is None:
            self._fatal_error = error
            self._mark_stopped()
            self._on_failure(error)

    def _mark_stopped(self) -> None:
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    # -- on the storage thread ----------------------------------------------------------------------------------------

    def _write_rounds(self) -> None:
        try:
            while (rounds := self._next_rounds()) is not None:
                self._write_and_sync(rounds)
                self._post_to_event_loop(partial(self._on_persisted, rounds))
        except Exception as error:  # noqa: BLE001
            # After any error, the state of the disk is unknown.
            self._post_to_event_loop(partial(self.fail, error))

    def _write_and_sync(self, rounds: list[Round]) -> None:
        stats = self.stats
        began = stats.busy_since = time.monotonic()
        ops: list[WriteOp] = []
        must_sync = False
        for io_round in rounds:
            stats.queue.add(began - io_round.queued_at)
            ops += io_round.ops
            must_sync |= io_round.must_sync
        stats.rounds += len(rounds)
        if ops:
            self._write_retrying_stalls(ops)
            written = time.monotonic()
            stats.write.add(written - began)
            began = written
        if must_sync:
            self._store.sync()
            ended = time.monotonic()
            took = ended - began
            stats.sync.add(took)
            stats.recent_syncs.append((ended, took))
            if took >= SLOW_SYNC_S or self._is_disk_logged_as_slow:
                self._log_disk_state(stats.slow_sync_s(ended))
            self._is_checkpoint_sync_due = True
        stats.busy_since = None

    def _log_disk_state(self, slow_sync_s: float) -> None:
        if bool(slow_sync_s) is self._is_disk_logged_as_slow:
            return
        self._is_disk_logged_as_slow = bool(slow_sync_s)
        if self._is_disk_logged_as_slow:
            _log.warning("the disk is slow", sync_s=round(slow_sync_s, 1))
        else:
            _log.info("the disk keeps up again")

    def _next_rounds(self) -> list[Round] | None:
        """Return the queued batches of disk writes, at least one and at most about ``WRITE_BYTES``, or None when the
        driver stops.
        """
        try:
            first = self._queue.get(timeout=IDLE_SETTLE_S if self._is_checkpoint_sync_due else None)
        except Empty:
            self._store.settle()
            self._is_checkpoint_sync_due = False
            first = self._queue.get()
        if first is None:
            return None
        rounds = [first]
        size = 0
        while not self._queue.empty() and (size := size + rounds[-1].entry_bytes) < WRITE_BYTES:
            another = self._queue.get()
            if another is None:
                self._queue.put(None)
                break
            rounds.append(another)
        return rounds

    def _write_retrying_stalls(self, ops: list[WriteOp]) -> None:
        began = time.monotonic()
        warned = False
        while True:
            try:
                self._store.write(ops)
                break
            except StorageStalled as stall:
                self.stats.stalls += 1
                self.stats.stalled = str(stall)
                waited = time.monotonic() - began
                if not warned and waited > STALL_WARN_S:
                    warned = True
                    _log.warning("storage is stalled; writes wait", seconds=round(waited, 1), reason=str(stall))
                if self._stopped and waited > STALL_TIMEOUT_S:
                    raise StorageExhausted(
                        f"this node is shutting down and cannot finish its pending writes: {stall}"
                    ) from stall
                time.sleep(min(stall.pause_s, STALL_PAUSE_MAX_S))
        self.stats.stalled = ""
        if warned:
            _log.info("storage takes writes again", seconds=round(time.monotonic() - began, 1))

    def _post_to_event_loop(self, call: Callable[[], None]) -> None:
        try:
            self._loop.call_soon_threadsafe(call)
        except RuntimeError:
            # The loop is closed: the process is ending, and the result is of no use.
            _log.debug("a storage result came after the event loop had closed")

    # -- on a reader thread ------------------------------------------------------------------------------------------

    def _read(self, order: ReadOrder) -> None:
        try:
            entries = self._store.read_entries(order.generation, order.first, order.last, order.max_bytes)
        except StorageError as error:
            self._post_to_event_loop(partial(self._on_read_failed, order, error))
        except Exception as error:  # noqa: BLE001  otherwise the reader of these entries would wait forever
            self._post_to_event_loop(partial(self.fail, error))
        else:
            self._post_to_event_loop(partial(self._on_read_done, ReadResult(order, tuple(entries))))
