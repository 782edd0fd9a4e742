"""Stores a node's data in one RocksDB database, with a sync checkpoint file that detects lost writes. See the README of
this package.
"""

from __future__ import annotations

import errno
import os
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from raftmq.common.ids import BootCount, Generation, GroupId, LogIndex, NodeId, Term
from raftmq.node.io_interfaces import (
    PutNodeValue,
    ReplicaRow,
    StorageError,
    StorageExhausted,
    StorageRefused,
    StorageRepaired,
    StoreIdentity,
    WriteOp,
)
from raftmq.node.storage.data_directory import DataDirectory
from raftmq.node.storage.keys import IDENTITY_KEY, LOG_FAMILIES, Family, generation_range, node_key
from raftmq.node.storage.log_reader import StoredLogs
from raftmq.node.storage.parity.files import ParityFiles
from raftmq.node.storage.resource_exhaustion import (
    ROOM_BYTES,
    capacity,
    free_bytes,
    is_io_error,
    is_shortage,
    storage_error,
)
from raftmq.node.storage.rocksdb_options import Tuning, segmented_payload_options
from raftmq.node.storage.row_codec import decode_identity, encode_identity
from raftmq.node.storage.segments.tail_sizes import TailSizes
from raftmq.node.storage.space_reserve import SpaceReserve
from raftmq.node.storage.startup_verification import OpenedDirectory, mark_all_suspect, open_disk, read_replicas
from raftmq.node.storage.sync_checkpoint import SyncCheckpointRecord
from raftmq.node.storage.write_batch import BatchBuilder, LogEndCache

SETTLE_EVERY_S = 0.05
"""How far the durable sync checkpoint may lag behind the log under load. When idle, the driver calls ``settle``."""
_WORTH_FILES_BYTES = 2 * 1024 * 1024
"""Memtables below this size are not worth flushing. Nearly empty ones already count as one MB."""
_REWRITTEN_FAMILIES = (Family.STATE, Family.HELD)
"""The families whose data stays in RocksDB, which needs space for a second copy of what it compacts."""
_AFTER_IO_ERROR = (
    ". This error may pass, so start the node again. If it lasts, copy all that can be read to a healthy disk, and "
    "start the node on the copy"
)


class RocksStore(StoredLogs):
    """Implements ``segments.store.TailStore`` with RocksDB. Only one process may open it at a time, and a failed write
    or sync makes it unusable. Its logs lack the entries in segment files, so nodes use it through ``DiskStore``.

    Reads may come from any thread, at any moment; after ``close`` they raise StorageError, and an iterator that
    was not finished by then does so at its next step.
    """

    def __init__(
        self, path: str | Path, *, node: NodeId, tuning: Tuning | None = None, memory_bytes: int = sys.maxsize
    ) -> None:
        """Open or create the directory. `node` is this process's node id, which the directory remembers.

        Raises StorageRefused, or StorageExhausted or StorageRepaired if another attempt may succeed. The message says
        what to do.
        """
        self._directory = DataDirectory(Path(path))
        self.tuning = tuning or Tuning.for_capacity(capacity(self._directory.path), memory_bytes)
        self.reserve = SpaceReserve(self._directory.database, self.tuning.wal_total)
        """It has room for the content of all write-ahead logs, which an open has to rewrite."""
        self.parity = ParityFiles(self._directory.database)
        opened = self._open(node, self.tuning)
        super().__init__(opened.database)
        self._sync_checkpoint = opened.marker
        self._checkpoint_synced_at = time.monotonic()
        self._closed = False
        self._tails = LogEndCache(opened.database)
        self._generations: dict[GroupId, Generation] = {
            row.group: row.generation for row in read_replicas(opened.database)
        }
        self._dropped_generations: list[Generation] = []
        self._compact_dropped_lock = threading.Lock()
        self.tail_sizes = TailSizes()
        self.has_segments = opened.disk.has_segments
        self._highest_term = opened.marker.mark.term
        self._groups = opened.marker.mark.groups
        self.suspect_reason = opened.suspect_reason
        """A readable reason why this open found the disk suspect, or None."""
        self.identity = StoreIdentity(
            opened.disk.store_id, opened.disk.boot_count, opened.suspect_reason is not None, opened.disk.lost
        )

    def _open(self, node: NodeId, tuning: Tuning) -> OpenedDirectory:
        try:
            if self._directory.has_database:
                self.reserve.release(tuning.wal_total + ROOM_BYTES)
            # Opening a database writes files, and each failed attempt would leave some behind.
            if free_bytes(self._directory.path) < ROOM_BYTES:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return open_disk(self._directory, node, tuning, self.parity)
        except BaseException as error:
            self._directory.release()
            if isinstance(error, OSError) and is_shortage(error):
                raise storage_error(f"{self._directory.path} cannot be opened", error) from error
            if isinstance(error, StorageError | OSError) and not isinstance(error, StorageRepaired):
                advice = _AFTER_IO_ERROR if is_io_error(error) else ""
                raise StorageRefused(f"{self._directory.path} cannot be opened: {error}{advice}") from error
            raise

    @property
    def directory(self) -> Path:
        """The node's data directory."""
        return self._directory.path

    def node_value(self, name: str) -> bytes | None:
        return self._database.get(Family.NODE, node_key(name))

    def replicas(self) -> list[ReplicaRow]:
        return read_replicas(self._database)

    # -- writes: from one thread at a time -------------------------------------------------------------------------

    def write(self, ops: Sequence[WriteOp]) -> None:
        builder = BatchBuilder(self._database.batch(), self._tails, self._generations)
        self._database.write(builder.build(ops), make_room=self._make_room)
        self._tails.update(builder.tails)
        for group, generation in builder.generations.items():
            if generation is None:
                self._generations.pop(group, None)
            else:
                self._generations[group] = generation
        self._dropped_generations += builder.dropped
        for generation, size in builder.appended.items():
            self.tail_sizes.note_appended(generation, size)
        if builder.term > self._highest_term:
            self._highest_term = builder.term
        if builder.groups > self._groups:
            self._groups = builder.groups

    def sync(self) -> None:
        """Make all writes durable, and record that in the sync checkpoint file, which detects lost writes.

        That file is synced at most once per ``SETTLE_EVERY_S``, because syncing a second file would delay every
        acknowledgement. It is synced at once if its upper bounds on terms or groups were raised; see the README.
        """
        sequence = self._database.sequence
        mark = self._sync_checkpoint.mark
        if sequence == mark.sequence:
            self.settle()
            return
        if not mark.covers(self._highest_term, self._groups):
            # Sync the bounds first: a vote in this term, or in this group, may be sent as soon as the sync is done.
            self._write_sync_checkpoint(mark.sequence)
            self.settle()
        elif time.monotonic() - self._checkpoint_synced_at >= SETTLE_EVERY_S:
            self.settle()
        self._database.sync()
        self._write_sync_checkpoint(sequence)

    def next_index(self, generation: Generation) -> LogIndex | None:
        return self._tails.get(generation).next_index

    def has_room(self, size: int) -> bool:
        return free_bytes(self._directory.path) >= size + ROOM_BYTES

    def sync_log(self) -> None:
        self._database.sync()

    def allow_segments(self) -> None:
        value = self._database.get(Family.NODE, IDENTITY_KEY)
        assert value is not None, "an open database has an identity"
        self._database.set_options(Family.PAYLOAD, segmented_payload_options(self.tuning))
        batch = self._database.batch()
        batch.put(Family.NODE, IDENTITY_KEY, encode_identity(replace(decode_identity(value), has_segments=True)))
        self._database.write(batch)
        self.has_segments = True

    def fail(self, what: str, error: Exception) -> StorageError | StorageExhausted:
        return self._database.fail(what, error)

    def settle(self) -> None:
        self._database.check()
        try:
            self._sync_checkpoint.settle()
            self._checkpoint_synced_at = time.monotonic()
        except OSError as error:
            raise self._database.fail(
                "the sync checkpoint (the file that records the last synced write) cannot be synced", error
            ) from error

    def mark_all_suspect(self, term: Term, boot_count: BootCount, ops: Sequence[PutNodeValue]) -> None:
        mark_all_suspect(self._database, term, boot_count, {node_key(op.name): op.value for op in ops})

    @property
    def unflushed_bytes(self) -> int:
        """The size of the memtables. Raises StorageError."""
        return self._database.unflushed_bytes

    @property
    def required_headroom_bytes(self) -> int:
        """The disk space that the store may still need without any new record: for its memtables, for rewriting the
        state and the compacted segments, and for its reserve. Raises StorageError."""
        rewritten = sum(map(self._database.table_bytes, _REWRITTEN_FAMILIES))
        working = min(rewritten, self.tuning.max_compaction_bytes + self.tuning.wal_total)
        return self.unflushed_bytes + working + self.reserve.missing_bytes

    @property
    def memory_bytes(self) -> int:
        """The bytes in RocksDB's memtables and block caches that `free_memory` would free. Raises StorageError."""
        return self._database.unflushed_bytes + self._database.cached_bytes

    def free_memory(self) -> None:
        """Free memory: empty RocksDB's block caches, and flush its memtables unless that would create tiny files.
        Raises StorageError, or StorageExhausted if the disk has no space."""
        self._database.empty_caches()
        if self._database.unflushed_bytes > _WORTH_FILES_BYTES:
            self.flush()

    @property
    def generations(self) -> list[Generation]:
        """The generation of each replica."""
        return list(self._generations.values())

    @property
    def log_file_bytes(self) -> int:
        """The size of RocksDB's files that hold log entries, including deleted ones. Raises StorageError."""
        return sum(map(self._database.file_bytes, LOG_FAMILIES))

    @property
    def stored_bytes(self) -> int:
        """The size of all of RocksDB's table and blob files. Raises StorageError."""
        return sum(map(self._database.file_bytes, Family))

    @property
    def log_table_bytes(self) -> int:
        """The part of `log_file_bytes` that each `compact_logs` may rewrite. Raises StorageError."""
        return sum(map(self._database.table_bytes, LOG_FAMILIES))

    @property
    def garbage_bytes(self) -> int:
        """The size of the deleted payloads that are known to remain in RocksDB's files. Raises StorageError."""
        return self._database.blob_garbage_bytes(Family.PAYLOAD)

    def flush(self, families: Iterable[Family] = Family) -> None:
        """Flush the memtables to files, which also releases the write-ahead logs. This can take seconds, and runs on
        its own thread beside reads and writes. Raises StorageError, or StorageExhausted if the disk has no space."""
        if not self._make_room_to_flush():
            raise StorageExhausted("there is not enough disk space to flush the memtables")
        for family in families:
            self._database.flush(family)

    def reclaim(self, spare: int) -> None:
        """Return as much space of deleted data to the file system as possible, because the disk is nearly full.

        This takes seconds, runs on its own thread beside reads and writes, and uses up to `spare` more bytes before it
        frees any. Raises StorageError, or StorageExhausted if there is not enough space to start; try again later then.
        """
        self.flush()
        self.compact_dropped()
        for family in LOG_FAMILIES:
            self._database.compact(family)
        self._database.collect_blob_garbage(Family.PAYLOAD, spare, are_blobs_disabled=self.has_segments)
        for family in _REWRITTEN_FAMILIES:
            if self._compaction_bytes(family) <= spare:
                self._database.compact_in_steps(family)

    def compact_logs(self, spare: int) -> None:
        """Return the space of removed log entries. Unlike `reclaim`, this copies no more payloads than it has found
        garbage."""
        self.flush(LOG_FAMILIES)
        for family in LOG_FAMILIES:
            self._database.compact(family)
        self._database.collect_blob_garbage(
            Family.PAYLOAD, min(spare, self.garbage_bytes), are_blobs_disabled=self.has_segments
        )

    def compact_dropped(self) -> None:
        """Return the space that the state and the compacted segments of dropped replicas take, if it may be much.
        Raises the same errors as `reclaim`."""
        with self._compact_dropped_lock:
            dropped = self._dropped_generations[:]
            for family in _REWRITTEN_FAMILIES if dropped else ():
                if self._database.file_bytes(family) > self.tuning.small_memtable:
                    self.flush([family])
                    self._make_room(self._compaction_bytes(family))  # It may well need less, so it is tried anyway.
                    for generation in sorted(dropped):
                        self._database.compact(family, *generation_range(generation))
            del self._dropped_generations[: len(dropped)]  # only now, so that a failed attempt is repeated

    @property
    def has_dropped_replicas(self) -> bool:
        """Whether a replica was dropped since the last `compact_dropped`."""
        return bool(self._dropped_generations)

    def _compaction_bytes(self, family: Family) -> int:
        return min(self._database.table_bytes(family), self.tuning.max_compaction_bytes)

    def _make_room_to_flush(self) -> bool:
        size = self.unflushed_bytes
        return self._make_room(size + self.tuning.wal_allocation_bytes) or self._make_room(size)

    def _make_room(self, size: int) -> bool:
        """Return whether `size` bytes can be written, after releasing as much of the reserve as that takes."""
        try:
            return self.reserve.release(size + ROOM_BYTES)
        except OSError as error:
            raise self._database.fail("the reserved disk space cannot be released", error) from error

    def _write_sync_checkpoint(self, sequence: int) -> None:
        mark = SyncCheckpointRecord(self._sync_checkpoint.mark.boot_count, sequence, self._highest_term, self._groups)
        try:
            self._sync_checkpoint.write_record(mark)
        except OSError as error:
            raise self._database.fail(
                "the sync checkpoint (the file that records the last synced write) cannot be written", error
            ) from error

    def close(self) -> None:
        """Flush, close, unlock. Idempotent. After a failure nothing is flushed. Raises StorageError."""
        if self._closed:
            return
        self._closed = True
        with ExitStack() as stack:
            stack.callback(self._directory.release)
            stack.callback(self._sync_checkpoint.close)
            if self._database.usable:
                stack.callback(self.parity.catch_up)
            stack.callback(self._database.close)
            if self._database.usable:
                self.sync()
                self.settle()
                self._make_room_to_flush()
