"""A safe wrapper around RocksDB. Only this module and rocksdb_options.py use the RocksDB Python binding.

It hides these pitfalls of the binding from its callers:

- A bound given to ``ReadOptions`` is not copied, so the options and the bytes must live as long as the iterator.
  Setting the "lower bound" sets the upper one. ``Cursor`` therefore keeps both alive, uses only upper bounds, and
  checks every key.
- A scan that meets a corrupt block simply ends, and only ``status()`` reveals it. ``Cursor`` checks that at every end.
- A step of a scan holds the GIL while it passes deleted rows. ``Cursor`` can limit their number (bounded_scan.py).
- An inverted ``delete_range`` poisons the database permanently. ``Batch`` asserts the order.
- ``write`` would wait out a write stall with the GIL held, and is configured not to. "Write stall" then means that
  nothing was applied, and becomes StorageStalled. So does a write for which the disk has no space, which is not even
  attempted.
- After any other failed write or sync, the state on disk is unknown (a page whose fsync failed is marked clean). The
  failure latches: every later call raises it again, as StorageExhausted if a resource had run out
  (resource_exhaustion.py), and otherwise as StorageError.
- A damaged file fails every read of the damaged block, and the compaction that meets it fails all later writes. So
  ``Database`` repairs the file from its parity: before it repeats a read, and before the process exits.
- ``close`` flushes only one family, and leaves the database locked while any handle lives. ``Database`` owns all
  handles.

RocksDB snapshots are not used, because an iterator of a snapshot ignores it. An open iterator *is* a snapshot.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from weakref import WeakSet

from rocksdict import AccessType, Cache, ColumnFamily, Rdict, RdictIter, ReadOptions, WriteBatch

from raftmq.node.io_interfaces import StorageError, StorageExhausted, StorageRepaired, StorageStalled
from raftmq.node.storage.keys import Family
from raftmq.node.storage.parity.files import ParityFiles
from raftmq.node.storage.resource_exhaustion import check_free_space, is_io_error, is_shortage, storage_error
from raftmq.node.storage.rocksdb_options import (
    Tuning,
    database_options,
    family_options,
    forced_compaction_options,
    write_options,
)
from raftmq.node.storage.write_throttling import WritePacer

_OF_THE_BINDING = "rocksdict-config.json"


def linked_copy(database: Path) -> TemporaryDirectory[str]:
    """Return a temporary directory with links to the files of `database`, for reading it without modifying it. The
    binding writes a file of its own into every directory that it opens, even read-only.

    Raises OSError, also for a file without read permission, because it is then unknown whether that file is damaged.
    """
    files = [file.absolute() for file in database.iterdir() if file.name != _OF_THE_BINDING and not file.is_dir()]
    for file in files:
        with file.open("rb"):
            pass
    directory = TemporaryDirectory(prefix="raftmq-")
    for file in files:
        os.symlink(file, Path(directory.name) / file.name)
    return directory


Row = tuple[bytes, bytes]
Range = tuple[Family, bytes, bytes]
"""A family and bounds [begin, end) of keys."""

LOOKUPS_AT_ONCE = 64
STALL_PAUSE_S = 0.005
"""The retry interval while RocksDB has stopped writes completely. Retrying costs nothing then."""

_AGE_CUTOFF = "blob_garbage_collection_age_cutoff"
_START_OVER = (
    ". Move the data directory away, start the node with an empty one, and run 'raftmq cluster repair-node' with its "
    "number. Keep what was moved away until 'raftmq cluster status' shows all partitions in sync"
)
_DAMAGED = (
    ". A file of the database is damaged beyond repair, so RocksDB will keep rejecting all writes, even after a restart"
    + _START_OVER
)
"""Such damage costs one replica if a read finds it. If a RocksDB compaction does, it stops the node."""
_REPAIRED = ". The damaged file has been repaired, and the node can be started again"
READ_REPAIR_BYTES_MAX = 256 * 1024 * 1024
"""The most that one repair for a failed read verifies, because other reads wait for it."""
_REPAIRS_PER_READ = 8
_AFTER_ALL_KEYS = b"\xff" * 64
_FILES_PER_STEP = 4
_GARBAGE_SHARE_MIN = 10
"""Live values are copied out of blob files only if at least a tenth of the data is garbage."""


class Batch:
    """A write batch, whose changes are applied atomically, in order, and only once."""

    def __init__(self, handles: dict[Family, ColumnFamily]) -> None:
        self._column_families = handles
        self.raw = WriteBatch(raw_mode=True)

    def put(self, family: Family, key: bytes, value: bytes) -> None:
        self.raw.put(key, value, self._column_families[family])

    def delete(self, family: Family, key: bytes) -> None:
        self.raw.delete(key, self._column_families[family])

    def delete_range(self, family: Family, begin: bytes, end: bytes) -> None:
        """Delete every key in [begin, end), which must not be empty or inverted."""
        assert begin < end, f"inverted range in {family}: {begin.hex()} .. {end.hex()}"
        self.raw.delete_range(begin, end, self._column_families[family])


class TooManySkips(StorageError):
    """A cursor has met more deleted keys in one step than its limit allows, and cannot continue."""


class Cursor:
    """Iterates over the key-value pairs of one key range, forwards or backwards, as of the cursor's creation.
    `skips_max` limits the deleted keys that one step may pass; 0 means no limit. A bulk scan adds nothing to the
    block cache.
    """

    def __init__(
        self,
        gate: threading.Lock,
        table: Rdict,
        repair: Callable[[Exception], object],
        begin: bytes,
        end: bytes,
        *,
        backwards: bool = False,
        skips_max: int = 0,
        is_bulk: bool = False,
    ) -> None:
        assert begin <= end, f"inverted range: {begin.hex()} .. {end.hex()}"
        self._database_lock = gate
        self._repair = repair
        self._last_key: bytes | None = None
        self._begin = begin
        self._end = end
        self._backwards = backwards
        self._options = ReadOptions()
        self._options.set_iterate_upper_bound(end)
        self._options.set_max_skippable_internal_keys(skips_max)
        self._options.fill_cache(not is_bulk)  # type: ignore[call-arg]
        self._iterator: RdictIter | None = table.iter(self._options)
        self._pending_seek_key: bytes | None = begin
        """Where the next step seeks to, or None to advance one row. Seeking is deferred because it reads the value."""

    def next(self) -> Row | None:
        """Return the next key-value pair, or None at the end. Raises StorageError."""
        with self._database_lock:
            if self._iterator is None:
                raise StorageError("the RocksDB store was closed during a scan")
            try:
                return self._step(self._iterator)
            except Exception as error:  # noqa: BLE001  the binding has no classes of errors
                again = partial(self._retry_step, self._iterator)
                return _repair_and_repeat(again, error, self._repair, "a RocksDB scan failed")

    def seek(self, key: bytes) -> None:
        """Continue with the first key at or after `key`."""
        assert self._begin <= key
        assert not self._backwards
        self._pending_seek_key = key

    def __iter__(self) -> Iterator[Row]:
        while (row := self.next()) is not None:
            yield row

    def drop(self) -> None:
        """Release the RocksDB iterator. The caller must hold the database's lock."""
        self._iterator = None

    def _retry_step(self, iterator: RdictIter) -> Row | None:
        """Repeat a failed step. The iterator keeps its view of the data."""
        iterator.seek(_AFTER_ALL_KEYS)  # It remembers the error of a block until it has left that block.
        if self._pending_seek_key is None:
            assert self._last_key is not None
            iterator.seek(self._last_key)
            iterator.status()
        return self._step(iterator)

    def _step(self, iterator: RdictIter) -> Row | None:
        if self._pending_seek_key is not None:
            if self._backwards:
                iterator.seek_to_last()
            else:
                iterator.seek(self._pending_seek_key)
            iterator.status()
            self._pending_seek_key = None
        elif not iterator.valid():
            return None
        elif self._backwards:
            iterator.prev()
        else:
            iterator.next()
        if not iterator.valid():
            iterator.status()
            return None
        key: bytes = iterator.key()
        if self._backwards and key < self._begin:
            return None
        if not self._begin <= key < self._end:
            raise StorageError(
                f"a RocksDB scan of {self._begin.hex()} .. {self._end.hex()} returned the out-of-range key {key.hex()}"
            )
        self._last_key = key
        return key, iterator.value()


def _repair_and_repeat[T](
    read: Callable[[], T], error: Exception, repair: Callable[[Exception], object], what: str
) -> T:
    """Repeat a read that has failed with `error`. An error names only one file, and a read may meet several."""
    for _ in range(_REPAIRS_PER_READ):
        _raise_unless_damage(error)
        repair(error)
        try:
            return read()
        except Exception as again:  # noqa: BLE001  the binding has no classes of errors
            is_same = str(again) == str(error)
            error = again
            if is_same:
                break
    _raise_unless_damage(error)
    raise storage_error(what, error) from error


def _raise_unless_damage(error: Exception) -> None:
    if isinstance(error, StorageError):
        raise error
    if "Too many internal keys skipped" in str(error):
        raise TooManySkips(str(error)) from error


class Database:
    """One open RocksDB. Writes and close come from one thread at a time, everything else from any."""

    def __init__(
        self,
        path: Path,
        tuning: Tuning,
        *,
        create: bool,
        read_only: bool = False,
        whole: bool = False,
        parity: ParityFiles | None = None,
        repair_copies: bool = False,
    ) -> None:
        """Open the database. With `whole`, reject a write-ahead log that ends in a partial record, as it may after a
        crash. With `parity`, repair damaged files. With `read_only` and `repair_copies`, read repaired temporary copies
        of them instead.

        Raises StorageError if RocksDB cannot open it, and OSError if the files cannot be linked for `read_only`.
        """
        self._parity = parity
        self._cache_bytes = tuning.block_cache
        self._inline_bytes_max = tuning.data_memtable
        self._caches = {family: Cache(self._cache_bytes) for family in Family}
        self._linked_copy_directory = linked_copy(path) if read_only else None
        self.repaired_copies: list[str] = []
        """The names of the damaged files that are read from repaired copies."""
        try:
            if repair_copies and self._linked_copy_directory is not None:
                self.repaired_copies = ParityFiles(path).repair_copies(Path(self._linked_copy_directory.name))
            access = AccessType.read_only(False) if read_only else AccessType.read_write()
            options = database_options(tuning, create=create, whole=whole)
            place = str(path) if self._linked_copy_directory is None else self._linked_copy_directory.name
            self._rocks = Rdict(place, options, family_options(tuning, self._caches), access)
            self._tables = {family: self._rocks.get_column_family(family.value) for family in Family}
            self._handles = {family: self._rocks.get_column_family_handle(family.value) for family in Family}
        except Exception as error:
            if self._linked_copy_directory is not None:
                self._linked_copy_directory.cleanup()
            if "Corruption" in str(error) and not is_io_error(error):
                raise StorageError(f"RocksDB cannot open {path}: {error}{_START_OVER}") from error
            raise storage_error(f"RocksDB cannot open {path}", error) from error
        self._write_options = write_options()
        self._syncing, self._compacting = threading.Lock(), threading.Lock()
        self._access_lock = threading.Lock()
        # Weak, so that a scan that was created but never started pins nothing once it is unreferenced.
        self._cursors: WeakSet[Cursor] = WeakSet()
        self._failure: StorageError | StorageExhausted | None = None
        self._closed = False
        self._path = path
        self._write_pacer = WritePacer(self._delayed_rate)

    # -- state -------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise the same error again after a failure, and StorageError after close."""
        if self._failure is not None:
            raise type(self._failure)(f"the RocksDB store is unusable after an earlier failure: {self._failure}")
        if self._closed:
            raise StorageError("the RocksDB store is closed")

    @property
    def usable(self) -> bool:
        """Whether the database has neither failed nor been closed."""
        return self._failure is None and not self._closed

    def fail(self, what: str, error: Exception) -> StorageError | StorageExhausted:
        """Record a permanent failure of the database, and return the exception for the caller to raise."""
        if "Corruption" in str(error):
            is_repaired = self._parity is not None and self._parity.repair_after(error, math.inf)
            kind, advice = (StorageRepaired, _REPAIRED) if is_repaired else (StorageError, _DAMAGED)
            self._failure = kind(f"{what}: {error}{advice}")
        else:
            self._failure = storage_error(what, error)
        return self._failure

    @property
    def sequence(self) -> int:
        """The sequence number of the newest write, synced or not. It never decreases, unless writes are lost."""
        self.check()
        return self._rocks.latest_sequence_number()

    # -- writing -----------------------------------------------------------------------------------------------

    def batch(self) -> Batch:
        """Return a new write batch. Raises StorageStalled while RocksDB is throttling writes."""
        self.check()
        if wait_s := self._write_pacer.wait_s():
            raise StorageStalled("RocksDB is throttling writes because its compactions are behind", wait_s)
        return Batch(self._handles)

    def write(self, batch: Batch, *, wait: bool = False, make_room: Callable[[int], bool] = lambda _: False) -> None:
        """Apply a batch without syncing it. The batch is consumed in any case. Raises StorageStalled or StorageError.

        With `wait`, block in a write stall with the GIL held. Use that only at start-up, before anything else runs.
        `make_room` is called with the batch's size if the disk is full, and returns whether it has freed enough.
        """
        self.check()
        size = batch.raw.size_in_bytes()
        if not wait:
            try:
                check_free_space(self._path, size)
            except StorageStalled:
                if not make_room(size):
                    raise
        try:
            self._rocks.write(batch.raw, None if wait else self._write_options)
        except Exception as error:
            if "Write stall" in str(error):
                self._write_pacer.note_rejected(size)
                raise StorageStalled(str(error), self._write_pacer.wait_s() or STALL_PAUSE_S) from error
            raise self.fail("a write failed", error) from error
        self._write_pacer.note_accepted(size)

    def sync(self) -> None:
        """Make every write durable; other threads run meanwhile. Raises StorageError.

        Syncs take turns, because the kernel reports a failure to only one of two that overlap.
        """
        with self._syncing:
            self.check()
            try:
                self._rocks.flush_wal(True)
            except Exception as error:
                raise self.fail("a sync failed", error) from error

    def set_options(self, family: Family, options: dict[str, str]) -> None:
        """Change options of a column family until the database is closed. Raises the same errors as ``flush``."""
        self.check()
        try:
            self._tables[family].set_options(options)
        except Exception as error:
            raise self._background_failure(f"the options of column family {family} cannot be changed", error) from error

    def flush(self, family: Family) -> None:
        """Move a column family's data from the write-ahead log to table files, durably. Raises StorageError, or
        StorageExhausted, after which nothing has changed.
        """
        self.check()
        try:
            self._tables[family].flush()
        except Exception as error:
            raise self._background_failure(f"a flush of column family {family} failed", error) from error

    def compact(self, family: Family, begin: bytes | None = None, end: bytes | None = None) -> None:
        """Rewrite a column family's files without the deleted keys. Other threads keep running. Raises the same errors
        as ``flush``."""
        with self._guard_compaction(family) as table:
            table.compact_range(begin, end)

    def compact_in_steps(self, family: Family) -> None:
        """Like ``compact``, but a few files at a time. Given a wide range, RocksDB rewrites all that lies between the
        changed keys in one go, and needs space for a second copy of it.
        """
        self.check()
        # The binding lists the files of all families together, which only makes some steps shorter.
        cuts = sorted({file["start_key"] for file in self._rocks.live_files()})[_FILES_PER_STEP::_FILES_PER_STEP]
        for begin, end in pairwise([None, *cuts, None]):
            self.compact(family, begin, end)

    def collect_blob_garbage(self, family: Family, copy_bytes_max: int, *, are_blobs_disabled: bool) -> None:
        """Remove the oldest blob files if enough of their data is garbage, as the last ``compact`` has found.

        A blob file is removed only when none of its values is live, so up to `copy_bytes_max` bytes of live values are
        copied first. If the family writes no more blob files, the copies would go to its table files, where every later
        compaction rewrites them. Only a small remainder may go there. Raises the same errors as ``flush``.
        """
        stored = self._property(family, "live-blob-file-size")
        garbage = self.blob_garbage_bytes(family)
        if garbage * _GARBAGE_SHARE_MIN <= stored:
            return
        live = stored - garbage
        during = {_AGE_CUTOFF: str(1 if live <= copy_bytes_max else copy_bytes_max / stored)}
        after = {_AGE_CUTOFF: "0"}
        if are_blobs_disabled and live > self._inline_bytes_max:
            during["enable_blob_files"], after["enable_blob_files"] = "true", "false"
        with self._guard_compaction(family) as table:
            table.set_options(during)
            try:
                table.compact_range(None, None, forced_compaction_options())
            finally:
                table.set_options(after)

    @contextmanager
    def _guard_compaction(self, family: Family) -> Iterator[Rdict]:
        with self._compacting:
            self.check()
            try:
                yield self._tables[family]
            except Exception as error:
                raise self._background_failure(f"a compaction of column family {family} failed", error) from error

    def file_bytes(self, family: Family) -> int:
        """Return the size of a column family's table and blob files."""
        return self.table_bytes(family) + self._property(family, "live-blob-file-size")

    def table_bytes(self, family: Family) -> int:
        """Return the size of a column family's table files, all of which ``compact`` may rewrite."""
        return self._property(family, "live-sst-files-size")

    def blob_garbage_bytes(self, family: Family) -> int:
        """Return the size of the deleted values that compactions have found in blob files."""
        return self._property(family, "live-blob-file-garbage-size")

    def _property(self, family: Family, name: str) -> int:
        self.check()
        return self._tables[family].property_int_value(f"rocksdb.{name}") or 0

    @property
    def unflushed_bytes(self) -> int:
        """An upper bound on what flushing all column families would write."""
        return sum(self._property(family, "cur-size-all-mem-tables") for family in Family)

    @property
    def cached_bytes(self) -> int:
        """The size of the block caches."""
        return sum(cache.get_usage() for cache in self._caches.values())

    def empty_caches(self) -> None:
        """Evict all cached blocks that no reader is using."""
        for cache in self._caches.values():
            cache.set_capacity(0)
            cache.set_capacity(self._cache_bytes)

    def _delayed_rate(self) -> int:
        """Return RocksDB's write rate limit in bytes per second, or 0 if it is not throttling."""
        return self._tables[Family.NODE].property_int_value("rocksdb.actual-delayed-write-rate") or 0

    def _background_failure(self, what: str, error: Exception) -> StorageError | StorageExhausted:
        """Return the error for a failed flush or compaction, and mark the database as failed unless a resource such as
        disk space ran out.

        Both write new files and release the old ones last, so running out of a resource changes nothing. The next write
        shows whether RocksDB still accepts writes.
        """
        failure = storage_error(what, error)
        return failure if isinstance(failure, StorageExhausted) else self.fail(what, error)

    # -- reading -----------------------------------------------------------------------------------------------

    def get(self, family: Family, key: bytes) -> bytes | None:
        """Return the value at `key`, or None. Raises StorageError."""
        with self._access_lock:
            value: bytes | None = self._look_up(family, key)
            return value

    def get_all(self, family: Family, keys: list[bytes]) -> list[bytes | None]:
        """Return the value at each key. Keys are looked up in chunks of ``LOOKUPS_AT_ONCE``, because other reads wait
        meanwhile. Raises StorageError."""
        values: list[bytes | None] = []
        for first in range(0, len(keys), LOOKUPS_AT_ONCE):
            with self._access_lock:
                values += self._look_up(family, keys[first : first + LOOKUPS_AT_ONCE])
        return values

    def _look_up(self, family: Family, keys: Any) -> Any:
        self.check()
        try:
            return self._tables[family].get(keys)
        except Exception as error:  # noqa: BLE001  the binding has no classes of errors
            again = partial(self._tables[family].get, keys)
            return _repair_and_repeat(again, error, self._repair_for_read, f"a read of column family {family} failed")

    def _repair_for_read(self, error: Exception) -> None:
        if self._parity is not None and not is_shortage(error):
            self._parity.repair_after(error, READ_REPAIR_BYTES_MAX)

    def cursor(self, family: Family, begin: bytes, end: bytes, *, skips_max: int = 0, is_bulk: bool = False) -> Cursor:
        """Return a cursor over the current key-value pairs of a key range. The caller must pass it to ``release``."""
        with self._access_lock:
            return self._cursor(family, begin, end, skips_max=skips_max, is_bulk=is_bulk)

    @contextmanager
    def scan(self, family: Family, begin: bytes, end: bytes, *, backwards: bool = False) -> Iterator[Cursor]:
        """Provide a cursor over the current key-value pairs of a key range for the duration of a block."""
        with self._access_lock:
            cursor = self._cursor(family, begin, end, backwards=backwards)
        try:
            yield cursor
        finally:
            self.release(cursor)

    @contextmanager
    def scan_ranges(self, ranges: Sequence[Range]) -> Iterator[list[Cursor]]:
        """Provide cursors over several ranges, all as of one instant, for the duration of a block.

        Each cursor is a snapshot of its own family only, so they are recreated until no write has come in between.
        """
        with self._access_lock:
            cursors = self._consistent_cursors(ranges)
        try:
            yield cursors
        finally:
            for cursor in cursors:
                self.release(cursor)

    def release(self, cursor: Cursor) -> None:
        """Release the resources that a cursor holds. This is idempotent."""
        with self._access_lock:
            cursor.drop()
            self._cursors.discard(cursor)

    def _consistent_cursors(self, ranges: Sequence[Range]) -> list[Cursor]:
        while True:
            before = self.sequence
            cursors = [self._cursor(*limits) for limits in ranges]
            if self.sequence == before:
                return cursors
            for cursor in cursors:
                cursor.drop()
                self._cursors.discard(cursor)

    def _cursor(
        self,
        family: Family,
        begin: bytes,
        end: bytes,
        *,
        backwards: bool = False,
        skips_max: int = 0,
        is_bulk: bool = False,
    ) -> Cursor:
        self.check()
        cursor = Cursor(
            self._access_lock,
            self._tables[family],
            self._repair_for_read,
            begin,
            end,
            backwards=backwards,
            skips_max=skips_max,
            is_bulk=is_bulk,
        )
        self._cursors.add(cursor)
        return cursor

    # -- closing -----------------------------------------------------------------------------------------------

    def close(self, *, flush: bool = True) -> None:
        """Flush every column family, release every handle and close the database. After a failure, nothing is flushed.

        This is idempotent. Raises StorageError if a flush fails; the database is closed all the same.
        """
        if self._closed:
            return
        try:
            if flush and self.usable:
                for family in Family:
                    self.flush(family)
        finally:
            self._release_handles()

    def _release_handles(self) -> None:
        """Release all handles. The column family objects are dropped, not closed, because closing one flushes it."""
        with self._access_lock:
            self._closed = True
            for cursor in self._cursors:
                cursor.drop()
            self._cursors.clear()
            self._handles.clear()
            self._tables.clear()
            rocks = self._rocks
            del self._rocks
            try:
                rocks.close()
                if self._linked_copy_directory is not None:
                    self._linked_copy_directory.cleanup()
            except Exception as error:
                # After a failed write, close reports that known failure again.
                if self._failure is None:
                    raise self.fail("closing the RocksDB store failed", error) from error
