"""Moves the tails of logs from the database to segment files, and removes the files that no log needs.

    read the tail ──> append to the file ──> sync it ──> sync its name ──> one batch: list the entries in the
                                                         (a new file)      catalog, and delete them from the tail

    one batch: remove entries, and unlist their file ──> sync the database ──> remove the file

A crash at any point is safe, because of these rules:

1. The catalog lists only bytes that are durable, in files whose names are durable.
2. An entry leaves the tail in the batch that lists it. The batch needs no sync: if it is lost, the entry is still in
   the tail. It follows the entry's own write in the write-ahead log, so it cannot survive without that.
3. Listed bytes are never written again. An append begins at the listed length, on a new page, and names are not reused.
4. A file is removed only when the catalog is durable without it.
5. A move is discarded if entries that it read, or the segment that it extends, were removed meanwhile.

A failed sync stops the node, because the kernel may have marked the lost pages clean. The next process discards all
unlisted bytes and writes them again. A full disk only postpones a move.

Large appends skip the tail, by the same rules (``direct_writes``).

Moves are not limited to committed entries, and data of earlier releases is just a long tail. So an upgrade needs no
other migration.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator, Sequence

from raftmq.common.ids import Generation, LogIndex, Offset
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.io_interfaces import StorageError, StorageStalled, TrimPoint
from raftmq.node.storage.resource_exhaustion import storage_error
from raftmq.node.storage.segments.appender import Appender, FileStep, OpenSegment
from raftmq.node.storage.segments.catalog import Segment, file_name, put_row
from raftmq.node.storage.segments.store import SegmentedStore
from raftmq.node.storage.segments.writable_logs import Move, tail_trim


class TailMover:
    """Does the file work of one store, on one thread at a time, beside its reads and writes.

    The methods are generators that do nothing until they are iterated. Close one that is abandoned, because its
    clean-up takes the write lock. They raise StorageStalled or StorageExhausted if they should be tried again later,
    unless the database has failed too. They raise StorageError if the node must stop.
    """

    def __init__(self, store: SegmentedStore) -> None:
        self._store = store
        self._database = store.database
        self._files = store.files
        self._sizes = store.sizes
        self._pending_work = store.pending
        self._tail_bytes = store.database.tail_sizes.of
        self._appender = Appender(store)
        self.moved_bytes = 0
        """The size of all entries that this process has moved."""

    def enable(self) -> None:
        """Begin to write segment files. Once this disk may have some, that is for good."""
        if not self._database.has_segments:
            with self._store.write_lock:
                self._database.allow_segments()
            self.examine_all()
        self._store.writes_segments = True

    def examine_all(self) -> None:
        """Make the next `move_tails` look at every log, including those that this process has not written to.

        Unlike the other methods, this may run beside a move on another thread.
        """
        for row in self._database.replicas():
            self._add_unmoved_bytes(row.generation, self._sizes.move_bytes_min)

    def move_tails(self) -> Generator[FileStep]:
        """Move every tail that is long enough now.

        The log with the oldest entries goes first. Earlier releases mixed the records of all logs in files by their
        time of arrival, and in this order those files empty one after another.
        """
        if not self._store.writes_segments:
            return
        with self._store.write_lock:
            due = [log for log, size in self._tail_bytes.items() if size >= self._sizes.move_bytes_min]
        queue = sorted((self._moved_until_ms(generation), generation) for generation in due)
        while queue:
            _, generation = heapq.heappop(queue)
            if (yield from self.move(generation)):
                heapq.heappush(queue, (self._moved_until_ms(generation), generation))

    def _moved_until_ms(self, generation: Generation) -> int:
        segments = self._store.catalog.logs.get(generation)
        return segments[-1].last_wall_ms if segments else 0

    def move(self, generation: Generation) -> Generator[FileStep, None, bool]:
        """Move the oldest entries of one tail. Return whether more of them are left."""
        assert self._database.has_segments
        with self._store.write_lock:
            known_bytes = self._tail_bytes.pop(generation, 0)
        left_bytes = max(known_bytes, self._sizes.move_bytes_min)
        try:
            if (result := self._read(generation)) is None:
                left_bytes = 0  # The background verification finds the damage, and has the replica rebuilt.
                return False
            entries, extended, is_partial = result
            size = sum(entry.size for entry in entries)
            if not entries or (size < self._sizes.move_bytes_min and not is_partial):
                left_bytes = size
                return False
            yield FileStep.READ
            segment = yield from self._appender.append(generation, extended, entries)
            if not self._commit_move_to_catalog(generation, segment, entries, is_new=extended is None):
                return False
            self.moved_bytes += size
            left_bytes = max(known_bytes - size, self._sizes.move_bytes_min) if is_partial else 0
            yield FileStep.MOVED
            return is_partial
        finally:
            with self._store.write_lock:
                self._pending_work.move = None
            self._add_unmoved_bytes(generation, left_bytes)

    def _add_unmoved_bytes(self, generation: Generation, size: int) -> None:
        with self._store.write_lock:
            if size:
                self._tail_bytes[generation] = self._tail_bytes.get(generation, 0) + size

    def _read(self, generation: Generation) -> tuple[list[LogEntry], OpenSegment | None, bool] | None:
        """Return the entries to move, the segment that they extend, and whether a limit ended the read.
        Return None if the log is damaged."""
        sizes = self._sizes
        try:
            with self._store.write_lock:
                segments = self._store.catalog.get(generation)
                start = self._appender.tail_start(generation, segments)
                self._pending_work.move = Move(generation, start)
            extended = self._appender.open_segment(generation, segments)
            used_bytes = 0 if extended is None else extended.segment.length
            room = min(sizes.move_bytes_max, sizes.segment_bytes_max - used_bytes)
            entries = self._database.read_oldest(generation, start, room, sizes.move_entries_max)
        except StorageError:
            self._database.check()
            return None
        if segments and entries and entries[0].index != start:
            return None
        is_partial = len(entries) >= sizes.move_entries_max or sum(entry.size for entry in entries) >= room
        return entries, extended, is_partial

    def _commit_move_to_catalog(
        self, generation: Generation, segment: Segment, entries: Sequence[LogEntry], *, is_new: bool
    ) -> bool:
        """Replace `entries` in the tail with `segment` in the catalog. Return False if the move was cancelled."""
        store = self._store
        first = entries[0]
        last = entries[-1]
        with store.write_lock, store.catalog.lock:
            assert self._pending_work.move is not None
            if self._pending_work.move.is_cancelled:
                self._pending_work.garbage += [file_name(generation, segment.number)] if is_new else []
                return False
            segments = store.catalog.get(generation)
            earlier = segments if is_new else segments[:-1]
            if not is_new:  # A trim may have moved the segment's start.
                segment = segment._replace(first_index=segments[-1].first_index, first_offset=segments[-1].first_offset)
            segment = self._appender.sealed_if_full(segment, earlier)
            begin = TrimPoint(first.index, first.base_offset, 0)
            end = TrimPoint(LogIndex(last.index + 1), Offset(last.next_offset), last.wall_ms)
            try:
                self._database.write([put_row(generation, segment), tail_trim(generation, segments, begin, end)])
            except StorageStalled:
                self._pending_work.garbage += [file_name(generation, segment.number)] if is_new else []
                raise
            store.catalog.logs[generation] = (*earlier, segment)
            self._pending_work.has_removed = True
        return True

    def remove_garbage(self) -> Generator[FileStep]:
        """Remove the files that the catalog does not list."""
        pending = self._pending_work
        with self._store.write_lock:
            names = pending.garbage
            pending.garbage = []
            may_have_orphans = pending.may_have_orphans
            pending.may_have_orphans = False
        try:
            if may_have_orphans:
                # A repair that ends after the names were read has listed its files, and one that runs looks again.
                # A direct write holds the lock from before it creates a file until it has listed it.
                file_names = self._files.names()
                with self._store.write_lock:
                    is_rewriting = pending.is_rewriting
                if not is_rewriting:
                    names = sorted({*names, *self._store.catalog.unlisted_files(file_names)})
            if names:
                self._database.sync_log()
                yield FileStep.UNLISTED
            for name in names:
                self._files.remove(name)
                self._store.reader.forget(name)
                yield FileStep.REMOVED
        except BaseException as error:
            pending.may_have_orphans = True
            if isinstance(error, OSError):
                raise storage_error("a segment file cannot be removed", error) from error
            raise
