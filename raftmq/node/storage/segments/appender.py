"""Adds entries to the end of a log's segment files. ``mover`` has the rules that make this safe."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import suppress
from enum import StrEnum
from typing import NamedTuple

from raftmq.common.ids import Generation, LogIndex
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.io_interfaces import StorageError
from raftmq.node.storage.resource_exhaustion import is_shortage, storage_error
from raftmq.node.storage.segments.catalog import Segment, Segments, file_name
from raftmq.node.storage.segments.file_format import Block, encode_append
from raftmq.node.storage.segments.writable_logs import WritableLogs

_OF_THE_LOG = 8
_RECENT_SEGMENTS = 64
"""The size of a log is estimated from its newest segments. So many are enough to reach the largest file size."""


class FileStep(StrEnum):
    """What was just done to the files. The simulator runs other threads and crashes the node between steps."""

    READ = "read"
    WRITTEN = "written"
    SYNCED = "synced"
    NAMED = "named"
    MOVED = "moved"
    UNLISTED = "unlisted"
    REMOVED = "removed"


class OpenSegment(NamedTuple):
    """The last segment of a log, which is not sealed yet, and its index."""

    segment: Segment
    blocks: list[Block]


class Appender:
    """Writes the files of one store. Its callers list them, and make sure that only one of them extends a log."""

    def __init__(self, store: WritableLogs) -> None:
        self._store = store

    def tail_start(self, generation: Generation, segments: Segments) -> LogIndex:
        """Return the index from which to search for the oldest entry of the tail. It needs the write lock."""
        return LogIndex(segments[-1].next_index if segments else self._store.pending.starts.get(generation, 0))

    def open_segment(self, generation: Generation, segments: Segments) -> OpenSegment | None:
        """Return the segment to extend, or None if the log continues in a new file, as it does after a damaged one."""
        if segments and not segments[-1].is_sealed:
            with suppress(StorageError):
                return OpenSegment(segments[-1], self._store.reader.blocks(generation, segments[-1]))
        return None

    def append(
        self, generation: Generation, extended: OpenSegment | None, entries: Sequence[LogEntry]
    ) -> Generator[FileStep, None, Segment]:
        """Durably add `entries` to the file of `extended`, or to a new one, and return the segment with them.

        Raises StorageExhausted if a resource has run out, and StorageError if the database has failed.
        """
        store = self._store
        first = entries[0]
        last = entries[-1]
        if extended is None:
            before = Segment(next(store.file_numbers), first.index, 0, first.base_offset, 0, 0, 0, 0, 0, False)
            blocks: list[Block] = []
        else:
            before, blocks = extended
        name = file_name(generation, before.number)
        append = encode_append(
            blocks, before.length, entries, block_bytes=store.sizes.block_bytes, page_bytes=store.sizes.page_bytes
        )
        is_syncing = False
        try:
            with store.files.append(name, before.length) as file:
                file.write(append.parts)
                yield FileStep.WRITTEN
                is_syncing = True
                file.sync()
            yield FileStep.SYNCED
            if extended is None:
                store.files.sync_names()
                yield FileStep.NAMED
        except BaseException as error:
            store.pending.may_have_orphans = True
            if not isinstance(error, OSError):
                raise
            what = f"the segment file {name} cannot be written"
            if is_shortage(error) and not is_syncing:
                raise storage_error(what, error) from error
            raise store.database.fail(what, error) from error
        if before.terms or extended is None:
            before = before.with_terms_and_chain(entries)
        return before._replace(
            next_index=last.index + 1,
            next_offset=last.next_offset,
            last_wall_ms=last.wall_ms,
            length=before.length + sum(map(len, append.parts)),
            blocks=append.blocks,
            index_crc=append.index_crc,
        )

    def sealed_if_full(self, segment: Segment, earlier: Segments, next_bytes: int = 0) -> Segment:
        """Seal `segment` if `next_bytes` more would take it to an eighth of the `earlier` ones, within the limits."""
        sizes = self._store.sizes
        share = sum(sealed.length for sealed in earlier[-_RECENT_SEGMENTS:]) // _OF_THE_LOG
        full_bytes = min(max(share, sizes.segment_bytes_min), sizes.segment_bytes_max)
        return segment._replace(is_sealed=segment.length + next_bytes >= full_bytes)
