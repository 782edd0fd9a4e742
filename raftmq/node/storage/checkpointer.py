"""The thread that empties the database into segment files, and returns the space of removed entries.

A *checkpoint* moves every long tail to its segment file, and then flushes RocksDB's memtables. The flush finds those
payloads deleted and drops them. So a record is written twice, to the write-ahead log and to its segment, however much
the disk already holds. Large appends are written only once (``direct_writes``). Flushing every column family also
releases the write-ahead log, which the next open would otherwise replay with the GIL held.

Entries that did reach RocksDB's files keep their space until a compaction. That concerns data from before cluster
version 14, and a node whose checkpoints fell behind. This thread starts such compactions too, and refills the
reserve of disk space.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from random import Random

import structlog

from raftmq.common.ids import LogIndex
from raftmq.core.metadata.feature_gates import MIN_VERSION
from raftmq.node.io_interfaces import StorageError, StorageExhausted, StorageStalled
from raftmq.node.storage.disk_store import DiskStore
from raftmq.node.storage.keys import Family
from raftmq.node.storage.segments.appender import FileStep
from raftmq.node.storage.segments.mover import TailMover

MIB = 1 << 20
CHECK_EVERY_S = 1.0
CLOSE_IDLE_EVERY_S = 5.0
"""A segment file is closed when it has not been read for one or two of these periods."""
PASSES_MAX = 4
"""A checkpoint also moves what arrived during its previous pass, until little is left or after this many passes."""
LITTLE_BYTES = MIB
"""Less than this is worth neither another pass nor a flush."""
UNEXPLAINED_BYTES = 64 * MIB
"""RocksDB's files may hold this much of the logs, beyond the short tails, before a compaction is worthwhile. After a
replica was dropped, less is tolerated, because an operator expects its space back."""
SAMPLED_TAILS = 32
RECLAIM_PAUSE_S = 20.0
RECLAIM_PAUSE_FACTOR = 10
"""A compaction is followed by this pause, or by this many times its own duration if that is longer."""
MIGRATION_STEP_BYTES = 256 * MIB
MIGRATION_STEPS = 20
"""A migration returns the space of the old copies after this many bytes or, if the database is large, in this many
steps. This is the spare space that it needs."""

RESERVE_SHARE = 16
"""A node sets its reserve aside once its data takes a sixteenth as much."""

_FLUSH_ORDER = (Family.PAYLOAD, *(family for family in Family if family is not Family.PAYLOAD))
"""Payloads go first, because those that arrive between the move and their flush are written once more."""

_log = structlog.get_logger(__name__)


class Checkpointer:
    """Runs a checkpoint of one store whenever entries of `interval_bytes` have been written.

    Files stay as an earlier release has left them until `cluster_version` returns the minimum. `spare_bytes` returns
    how much more of the disk may be used before the node rejects records. Both are called on this thread, and so is
    `failed`, if the node must stop.
    """

    def __init__(
        self,
        store: DiskStore,
        interval_bytes: int,
        *,
        cluster_version: Callable[[], int],
        spare_bytes: Callable[[], int],
        failed: Callable[[BaseException], object],
    ) -> None:
        self._store = store
        self._database = store.database
        self._pending_work = store.pending
        self._cluster_version = cluster_version
        self._spare_bytes = spare_bytes
        self._on_failure = failed
        self._tail_sizes = store.database.tail_sizes
        self.mover = TailMover(store)
        self._interval_bytes = min(interval_bytes, self._database.tuning.checkpoint_bytes)
        self._tail_sizes.checkpoint_at = self._interval_bytes
        self._written_bytes_at_last_flush = self._reclaimed_at = 0
        """The bytes that had been written at the last flush, and moved at the last compaction."""
        self._work_lock = threading.Lock()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="raftmq-checkpoints", daemon=True)
        self._is_due = False
        """Whether a checkpoint is due regardless of how much was written."""
        self._next_reclaim_s = self._next_closing_s = 0.0
        self._last_logged_error_type = ""
        self._rng = Random()
        self.log_file_bytes = self.garbage_bytes = 0
        """The database's properties of these names, as last measured."""

    @property
    def segment_bytes(self) -> int:
        """The size of all entries that this process has written to segment files, by moves or directly."""
        return self.mover.moved_bytes + self._store.direct_writer.written_bytes

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Stop after the current step, and wait for that. This is idempotent."""
        self._stopping.set()
        self._tail_sizes.checkpoint_due.set()
        self._thread.join()

    def free_memory(self) -> None:
        """Run ``RocksStore.free_memory``, without letting it write long tails to RocksDB's files."""
        with self._with_tails_moved():
            self._database.free_memory()

    def reclaim(self, spare: int) -> None:
        """Run ``RocksStore.reclaim``, without letting it write long tails to RocksDB's files."""
        with self._with_tails_moved():
            self._database.reclaim(spare)

    @contextmanager
    def _with_tails_moved(self) -> Iterator[None]:
        if self._work_lock.acquire(timeout=CHECK_EVERY_S):  # Otherwise a checkpoint is already moving them.
            try:
                with self._postpone_on_error():
                    self._move_tails()
            finally:
                self._work_lock.release()
        yield

    def _run(self) -> None:
        try:
            if self._has_unexplained_bytes():  # An earlier process may have been killed while it migrated.
                self.mover.examine_all()
                self._is_due = self._pending_work.has_removed = True
            while not self._stopping.is_set():
                self.work()
                self._measure_file_sizes()
                self._tail_sizes.checkpoint_due.wait(CHECK_EVERY_S)
                self._tail_sizes.checkpoint_due.clear()
        except Exception as error:  # noqa: BLE001  after any error, the state of the disk is unknown
            self._on_failure(error)

    def work(self) -> None:
        """Do what is due now. Raises StorageError or StorageExhausted if the node must stop."""
        with self._work_lock:
            if (now := time.monotonic()) >= self._next_closing_s:
                self._next_closing_s = now + CLOSE_IDLE_EVERY_S
                self._store.reader.close_idle()
                if self._database.reserve.missing_bytes and self._spare_bytes() >= 0 and self._has_data_to_free():
                    self._database.reserve.refill()
            with self._postpone_on_error():
                self._remove_garbage()
            with self._postpone_on_error():
                had_segments = self._database.has_segments
                if self._cluster_version() >= MIN_VERSION:
                    self.mover.enable()
                self._is_due |= self._database.has_segments and not had_segments
                if self._is_due or self._tail_sizes.written_bytes >= self._tail_sizes.checkpoint_at:
                    self._checkpoint()
            with self._postpone_on_error():
                if (
                    self._pending_work.has_removed
                    and time.monotonic() >= self._next_reclaim_s
                    and not self._stopping.is_set()
                ):
                    self._reclaim()

    def _has_data_to_free(self) -> bool:
        """Return whether deleting could free enough to be worth a reserve. The nodes of demos and tests get none."""
        with self._store.catalog.lock:
            in_files = sum(segment.length for segments in self._store.catalog.logs.values() for segment in segments)
        stored = max(in_files + self._database.stored_bytes, self._tail_sizes.written_bytes)
        return stored >= self._database.tuning.wal_total // RESERVE_SHARE

    @contextmanager
    def _postpone_on_error(self) -> Iterator[None]:
        """Suppress the errors after which the work can be tried again later, and log each new one."""
        try:
            yield
        except (StorageStalled, StorageExhausted) as error:
            self._database.check()
            if self._last_logged_error_type != (problem := type(error).__name__):
                _log.info("disk maintenance is postponed", reason=str(error))
            self._last_logged_error_type = problem

    def _checkpoint(self) -> None:
        self._is_due, self._tail_sizes.checkpoint_at = True, math.inf  # If it is postponed, the timer retries it.
        if self._database.has_segments:
            for _ in range(PASSES_MAX):
                if self._move_tails() < LITTLE_BYTES:
                    break
            if (
                self._tail_sizes.written_bytes - self._written_bytes_at_last_flush >= LITTLE_BYTES
                and not self._stopping.is_set()
            ):
                self._written_bytes_at_last_flush = self._tail_sizes.written_bytes
                self._database.flush(_FLUSH_ORDER)
        self._is_due = False
        self._last_logged_error_type = ""
        self._tail_sizes.checkpoint_at = self._tail_sizes.written_bytes + self._interval_bytes

    def _move_tails(self) -> int:
        """Move the long tails, and return their size. Raises StorageStalled if there is no space for them."""
        mover = self.mover
        moved_before = self._reclaimed_at = mover.moved_bytes
        written_before = self._tail_sizes.written_bytes
        began = time.monotonic()
        with closing(mover.move_tails()) as steps:
            for step in steps:
                if self._stopping.is_set():
                    break
                if step is FileStep.READ and self._spare_bytes() < self._store.sizes.move_bytes_max:
                    raise StorageStalled("the disk is too full to move records to segment files")
                if step is FileStep.MOVED:
                    self._remove_garbage()
                    arrived = self._tail_sizes.written_bytes - written_before + self._interval_bytes
                    if mover.moved_bytes - moved_before > 2 * arrived:
                        self._pace_migration(time.monotonic() - began)
                    began = time.monotonic()
        return mover.moved_bytes - moved_before

    def _pace_migration(self, worked_s: float) -> None:
        """Rest for as long as the last move of old entries took, and now and then return the space of their old
        copies.

        Each return rewrites RocksDB's table files, which hold all small entries. If there is ample space, it waits
        until half of their size has been moved, so that all rewrites together write them about once.
        """
        self._stopping.wait(min(worked_s, CHECK_EVERY_S))
        spare = self._spare_bytes()
        worthwhile = min(self._database.log_table_bytes // 2, spare // 4)  # The rewrite needs space too.
        step_bytes = max(MIGRATION_STEP_BYTES, self.log_file_bytes // MIGRATION_STEPS, worthwhile)
        if self.mover.moved_bytes - self._reclaimed_at >= min(step_bytes, spare):
            self._reclaimed_at = self.mover.moved_bytes
            self._reclaim()
            self._measure_file_sizes()
            _log.info("moving records to segment files", left_bytes=self.log_file_bytes)

    def _remove_garbage(self) -> None:
        with closing(self.mover.remove_garbage()) as steps:
            for _ in steps:
                if self._stopping.is_set():
                    break

    def _measure_file_sizes(self) -> None:
        self.log_file_bytes = self._database.log_file_bytes
        self.garbage_bytes = self._database.garbage_bytes

    def _has_unexplained_bytes(self) -> bool:
        self._measure_file_sizes()
        tolerated = self._database.tuning.small_memtable if self._database.has_dropped_replicas else UNEXPLAINED_BYTES
        return self.log_file_bytes > tolerated and self.log_file_bytes > tolerated + 2 * self._short_tail_bytes()

    def _short_tail_bytes(self) -> int:
        """Estimate from a sample how much the tails take that are too short to move. Removed entries do not count."""
        logs = self._database.generations
        most = self._store.sizes.move_bytes_min
        sample = self._rng.sample(logs, min(len(logs), SAMPLED_TAILS))
        size = 0
        for generation in sample:
            try:
                entries = self._database.read_oldest(generation, LogIndex(0), most, most)
            except StorageError:  # Damage is no reason to compact, and the background verification finds it.
                self._database.check()
                size += most
            else:
                size += min(most, sum(entry.size for entry in entries))
        return size * len(logs) // max(1, len(sample))

    def _reclaim(self) -> None:
        began = time.monotonic()
        self._next_reclaim_s = began + RECLAIM_PAUSE_S
        with self._store.write_lock:
            self._pending_work.has_removed = False
        try:
            if self._has_unexplained_bytes():
                self._database.compact_logs(max(0, self._spare_bytes()) // 2)
            self._database.compact_dropped()
        except StorageExhausted:
            self._pending_work.has_removed = True
            raise
        ended = time.monotonic()
        self._next_reclaim_s = ended + max(RECLAIM_PAUSE_S, RECLAIM_PAUSE_FACTOR * (ended - began))
