"""Writes large appends straight to their segment files, so that they reach the disk once and not twice.

A direct write is a move that takes the new entries along, and follows the rules of ``mover``:

    read the tail ──> append it and the new entries ──> sync the file ──> one batch: list them, delete the tail,
                      to the file                       (and its name)    and apply the rest of the write

1. The new entries join the log in the same batch as the rest of the write, so a write is still atomic. They are
   durable when that batch is, which is after the next ``sync``, as for any write. Their bytes are durable before.
2. If the batch is lost or stalls, nothing is listed, and the tail is unchanged. The next append discards the bytes.
3. The write lock is held throughout, and a log that the mover is working on is left to the database. So no two threads
   extend one file, and nothing is removed meanwhile.
4. The database does not see the terms of these entries. The sync checkpoint still covers them, because a replica
   stores its term before or with any entry of that term.

Whenever a direct write is not possible, as on a full disk or with a damaged tail, the database takes the entries.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator, Sequence
from contextlib import suppress
from typing import NamedTuple

from raftmq.common.ids import Generation, LogIndex
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.io_interfaces import (
    PutEntries,
    StorageError,
    StorageExhausted,
    StorageStalled,
    TrimBefore,
    TrimPoint,
    WriteOp,
)
from raftmq.node.storage.segments.appender import Appender, FileStep
from raftmq.node.storage.segments.catalog import Segments, put_row
from raftmq.node.storage.segments.writable_logs import WritableLogs, tail_trim

LOGS_MAX = 4
"""Each log takes a sync of its own, for which the whole write waits. So only this many of a write go to their files."""
TAIL_FACTOR = 8
"""A tail of more than this many times the new entries is left to the mover, for which no write waits."""
CHECKPOINT_SHARE_BYTES = 64 * 1024
"""What a direct write counts towards the next checkpoint, whose flush clears its range deletions."""


class _Extension(NamedTuple):
    """A log's segments after an append to their files, and the operations that list them."""

    segments: Segments
    ops: list[WriteOp]
    size: int


class DirectWriter:
    """Writes for a ``SegmentedStore``, which holds its write lock meanwhile."""

    def __init__(self, store: WritableLogs) -> None:
        self._store = store
        self._appender = Appender(store)
        self.written_bytes = 0
        """The size of all entries that this process has written to files here, including the tails."""
        self._is_stalled = False

    def write(self, ops: Sequence[WriteOp]) -> Generator[FileStep]:
        """Write `ops`, which remove nothing. Raises the errors of ``Store.write``."""
        store = self._store
        extensions: dict[Generation, _Extension] = {}
        for generation, entries in self._large_appends(ops).items():
            with suppress(StorageExhausted):  # If the database has failed, its write raises that again.
                if extension := (yield from self._append_to_segment_files(generation, entries)):
                    extensions[generation] = extension
        batch = [op for op in ops if type(op) is not PutEntries or op.generation not in extensions]
        batch += [op for extension in extensions.values() for op in extension.ops]
        with store.catalog.lock:
            try:
                store.database.write(batch)
            except StorageStalled:
                self._is_stalled = True
                store.pending.may_have_orphans |= bool(extensions)
                raise
            self._is_stalled = False
            for generation, extension in extensions.items():
                store.catalog.logs[generation] = extension.segments
                store.database.tail_sizes.note_emptied(generation, CHECKPOINT_SHARE_BYTES)
                store.pending.has_removed = True
                self.written_bytes += extension.size

    def _large_appends(self, ops: Sequence[WriteOp]) -> dict[Generation, list[LogEntry]]:
        """Return the new entries of the logs that are worth a direct write."""
        store = self._store
        if self._is_stalled:  # Each retry would write the files again.
            return {}
        if not store.writes_segments:
            return {}
        appends: dict[Generation, list[LogEntry]] = {}
        for op in ops:
            if type(op) is PutEntries:
                appends.setdefault(op.generation, []).extend(op.entries)
        if store.pending.move is not None:
            appends.pop(store.pending.move.generation, None)
        sizes = {generation: _total_entry_bytes(entries) for generation, entries in appends.items()}
        largest = heapq.nlargest(LOGS_MAX, sizes, key=sizes.__getitem__)
        return {log: appends[log] for log in largest if sizes[log] >= store.sizes.direct_bytes_min}

    def _append_to_segment_files(
        self, generation: Generation, added: list[LogEntry]
    ) -> Generator[FileStep, None, _Extension | None]:
        """Durably write a log's tail and `added` to its files, or return None if the database should take them."""
        store = self._store
        appender = self._appender
        try:
            segments = store.catalog.get(generation)
            tail = self._read_tail(generation, segments, added)
        except StorageError:
            return None
        if tail is None:
            return None
        entries = tail + added
        size = _total_entry_bytes(entries)
        if not store.database.has_room(size):
            return None
        extended = appender.open_segment(generation, segments)
        earlier = segments if extended is None else segments[:-1]
        segment = yield from appender.append(generation, extended, entries)
        segment = appender.sealed_if_full(segment, earlier, _total_entry_bytes(added))
        end = TrimPoint(LogIndex(segment.next_index), added[-1].next_offset, segment.last_wall_ms)
        if tail:
            trim = tail_trim(generation, segments, TrimPoint(tail[0].index, tail[0].base_offset, 0), end)
        else:  # Range deletions slow down reads, so an empty tail gets an empty range, which only advances its end.
            trim = TrimBefore(generation, end, end)
        ops: list[WriteOp] = [put_row(generation, segment), trim]
        return _Extension((*earlier, segment), ops, size)

    def _read_tail(self, generation: Generation, segments: Segments, added: list[LogEntry]) -> list[LogEntry] | None:
        """Return all entries between the `segments` and `added`, or None if they are too many or some are missing."""
        sizes = self._store.sizes
        database = self._store.database
        expected = database.next_index(generation) or added[0].index
        for index, entry in enumerate(added, expected):
            assert entry.index == index, f"entry {entry.index} cannot follow entry {index - 1}"
        start = self._appender.tail_start(generation, segments)
        if start == added[0].index:
            return []
        most_bytes = min(TAIL_FACTOR * _total_entry_bytes(added), sizes.move_bytes_max)
        if database.tail_sizes.of.get(generation, 0) > most_bytes:
            return None
        tail = database.read_oldest(generation, start, most_bytes, sizes.move_entries_max)
        if tail and tail[-1].index + 1 != added[0].index:
            return None
        if segments and (not tail or tail[0].index != start):
            return None
        return tail


def _total_entry_bytes(entries: Sequence[LogEntry]) -> int:
    return sum(entry.size for entry in entries)
