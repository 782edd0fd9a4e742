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

Moves are not limited to committed entries, and data of earlier releases is just a long tail. So an upgrade needs no
other migration.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator, Sequence
from contextlib import suppress
from enum import StrEnum

from raftmq.common.ids import Generation, LogIndex, Offset
from raftmq.core.metadata.feature_gates import CATALOG_TERMS, CLUSTER_VERSION, SEGMENT_FILES
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.io_interfaces import StorageError, StorageStalled, TrimPoint
from raftmq.node.storage.resource_exhaustion import is_shortage, storage_error
from raftmq.node.storage.segments.catalog import Segment, Segments, file_name, put_row
from raftmq.node.storage.segments.file_format import Block, encode_append
from raftmq.node.storage.segments.store import SegmentedStore, tail_trim

_OF_THE_LOG = 8
_RECENT_SEGMENTS = 64
"""The size of a log is estimated from its newest segments. So many are enough to reach the largest file size."""


class Step(StrEnum):
    """What the mover has just done. The simulator runs other threads and crashes the node between steps."""

    READ = "read"
    WRITTEN = "written"
    SYNCED = "synced"
    NAMED = "named"
    MOVED = "moved"
    UNLISTED = "unlisted"
    REMOVED = "removed"


class Mover:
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
        self._pending = store.pending
        self._tail_bytes = store.database.tail_sizes.of
        self.moved_bytes = 0
        """The size of all entries that this process has moved."""

    def enable(self, cluster_version: int = CLUSTER_VERSION) -> None:
        """Use the formats that `cluster_version` allows. Once this disk may have segment files, that is for good."""
        self._store.catalogs_terms = cluster_version >= CATALOG_TERMS
        if cluster_version >= SEGMENT_FILES and not self._database.has_segments:
            with self._store.write_lock:
                self._database.allow_segments()
            self.examine_all()

    def examine_all(self) -> None:
        """Make the next `move_tails` look at every log, including those that this process has not written to."""
        for row in self._database.replicas():
            self._remember(row.generation, self._sizes.move_bytes_min)

    def move_tails(self) -> Generator[Step, None, None]:
        """Move every tail that is long enough now.

        The log with the oldest entries goes first. Earlier releases mixed the records of all logs in files by their
        time of arrival, and in this order those files empty one after another.
        """
        if not self._database.has_segments:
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

    def move(self, generation: Generation) -> Generator[Step, None, bool]:
        """Move the oldest entries of one tail. Return whether more of them are left."""
        assert self._database.has_segments
        with self._store.write_lock:
            known_bytes = self._tail_bytes.pop(generation, 0)
        left_bytes = max(known_bytes, self._sizes.move_bytes_min)
        try:
            if (found := self._read(generation)) is None:
                left_bytes = 0  # The background verification finds the damage, and has the replica rebuilt.
                return False
            entries, active, blocks, is_partial = found
            size = sum(entry.size for entry in entries)
            if not entries or (size < self._sizes.move_bytes_min and not is_partial):
                left_bytes = size
                return False
            yield Step.READ
            segment = yield from self._append(generation, active, blocks, entries)
            if not self._list(generation, segment, entries, is_new=active is None):
                return False
            self.moved_bytes += size
            left_bytes = max(known_bytes - size, self._sizes.move_bytes_min) if is_partial else 0
            yield Step.MOVED
            return is_partial
        finally:
            self._remember(generation, left_bytes)

    def _remember(self, generation: Generation, size: int) -> None:
        with self._store.write_lock:
            self._pending.moving = None
            if size:
                self._tail_bytes[generation] = self._tail_bytes.get(generation, 0) + size

    def _read(self, generation: Generation) -> tuple[list[LogEntry], Segment | None, list[Block], bool] | None:
        """Return the entries to move, the segment that they extend with its blocks, and whether a limit ended the read.
        Return None if the log is damaged."""
        sizes = self._sizes
        try:
            with self._store.write_lock:
                segments = self._store.catalog.get(generation)
                start = LogIndex(segments[-1].next_index if segments else self._pending.starts.get(generation, 0))
                self._pending.moving = generation, start
            active = None
            blocks = []
            if segments and not segments[-1].is_sealed:
                with suppress(StorageError):  # A damaged file is left as it is, and the log continues in a new one.
                    active, blocks = segments[-1], self._store.reader.blocks(generation, segments[-1])
            room = min(sizes.move_bytes_max, sizes.segment_bytes_max - (0 if active is None else active.length))
            entries = self._database.read_oldest(generation, start, room, sizes.move_entries_max)
        except StorageError:
            self._database.check()
            return None
        if segments and entries and entries[0].index != start:
            return None
        is_partial = len(entries) >= sizes.move_entries_max or sum(entry.size for entry in entries) >= room
        return entries, active, blocks, is_partial

    def write_sealed(self, generation: Generation, entries: Sequence[LogEntry]) -> Generator[Step, None, Segment]:
        """Durably write `entries` to a new file, which the caller has to list."""
        segment = yield from self._append(generation, None, [], entries)
        return segment._replace(is_sealed=True)

    def _append(
        self, generation: Generation, active: Segment | None, blocks: list[Block], entries: Sequence[LogEntry]
    ) -> Generator[Step, None, Segment]:
        """Durably add `entries` to the file of `active`, or to a new one, and return the segment with them."""
        first = entries[0]
        last = entries[-1]
        sizes = self._sizes
        number = next(self._store.file_numbers) if active is None else active.number
        before = active or Segment(number, first.index, 0, first.base_offset, 0, 0, 0, 0, 0, False)
        name = file_name(generation, number)
        append = encode_append(
            blocks, before.length, entries, block_bytes=sizes.block_bytes, page_bytes=sizes.page_bytes
        )
        is_syncing = False
        try:
            with self._files.append(name, before.length) as file:
                file.write(append.content)
                yield Step.WRITTEN
                is_syncing = True
                file.sync()
            yield Step.SYNCED
            if active is None:
                self._files.sync_names()
                yield Step.NAMED
        except BaseException as error:
            self._pending.may_have_orphans = True
            if not isinstance(error, OSError):
                raise
            what = f"the segment file {name} cannot be written"
            if is_shortage(error) and not is_syncing:
                raise storage_error(what, error) from error
            raise self._database.fail(what, error) from error
        if before.terms or (active is None and self._store.catalogs_terms):
            before = before.with_identities(entries)
        return before._replace(
            next_index=last.index + 1,
            next_offset=last.next_offset,
            last_wall_ms=last.wall_ms,
            length=before.length + len(append.content),
            blocks=append.blocks,
            index_crc=append.index_crc,
        )

    def _list(self, generation: Generation, segment: Segment, entries: Sequence[LogEntry], *, is_new: bool) -> bool:
        """Replace `entries` in the tail with `segment` in the catalog. Return False if the move was cancelled."""
        store = self._store
        first = entries[0]
        last = entries[-1]
        with store.write_lock, store.catalog.lock:
            if self._pending.moving is None:
                self._pending.garbage += [file_name(generation, segment.number)] if is_new else []
                return False
            segments = store.catalog.get(generation)
            earlier = segments if is_new else segments[:-1]
            if not is_new:  # A trim may have moved the segment's start.
                segment = segment._replace(first_index=segments[-1].first_index, first_offset=segments[-1].first_offset)
            segment = segment._replace(is_sealed=segment.length >= self._sealed_from(earlier))
            begin = TrimPoint(first.index, first.base_offset, 0)
            end = TrimPoint(LogIndex(last.index + 1), Offset(last.next_offset), last.wall_ms)
            try:
                self._database.write([put_row(generation, segment), tail_trim(generation, segments, begin, end)])
            except StorageStalled:
                self._pending.garbage += [file_name(generation, segment.number)] if is_new else []
                raise
            store.catalog.logs[generation] = (*earlier, segment)
            self._pending.has_removed = True
        return True

    def _sealed_from(self, earlier: Segments) -> int:
        share = sum(segment.length for segment in earlier[-_RECENT_SEGMENTS:]) // _OF_THE_LOG
        return min(max(share, self._sizes.segment_bytes_min), self._sizes.segment_bytes_max)

    def remove_garbage(self) -> Generator[Step, None, None]:
        """Remove the files that the catalog does not list."""
        pending = self._pending
        with self._store.write_lock:
            names = pending.garbage
            pending.garbage = []
            may_have_orphans = pending.may_have_orphans
            pending.may_have_orphans = False
        try:
            if may_have_orphans:
                # A repair that ends after the names were read has listed its files, and one that runs looks again.
                found = self._files.names()
                if not pending.is_rewriting:
                    names = sorted({*names, *self._store.catalog.unlisted(found)})
            if names:
                self._database.sync_log()
                yield Step.UNLISTED
            for name in names:
                self._files.remove(name)
                self._store.reader.forget(name)
                yield Step.REMOVED
        except BaseException as error:
            pending.may_have_orphans = True
            if isinstance(error, OSError):
                raise storage_error("a segment file cannot be removed", error) from error
            raise
