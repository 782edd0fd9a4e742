"""Reads log entries from segment files, on any thread. Every read returns verified data or raises StorageError."""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sized
from contextlib import contextmanager
from typing import NamedTuple

from raftmq.common.ids import Generation, LogIndex, Offset
from raftmq.core.records.batch import MIRRORED_VERSION
from raftmq.core.records.log_entry import CorruptEntry, LogEntry, crc32c, decode
from raftmq.node.io_interfaces import BatchRow, SegmentDamaged, StorageError, StorageExhausted
from raftmq.node.storage import file_descriptors
from raftmq.node.storage.resource_exhaustion import storage_error
from raftmq.node.storage.segments.catalog import Segment, Segments, file_name
from raftmq.node.storage.segments.file_format import (
    Block,
    StoredEntry,
    decode_index,
    index_bytes,
    iterate_block_entries,
    iterate_entry_fields,
    verified_rows,
)
from raftmq.node.storage.segments.files import Files, OpenFile

_LEAST_AHEAD_BYTES = 8 * 1024

_Reaches = Callable[[Segment | Block], bool]
"""Whether a segment or block ends late enough to matter to a read. Once true along a log, it stays true."""


class _OpenSegment(NamedTuple):
    length: int
    file: OpenFile
    blocks: list[Block]


class _ReadAheadWindow:
    """Reads one segment file in ascending order. It reads `ahead` bytes at once, because a thread may wait milliseconds
    for the GIL after each system call. The methods raise SegmentDamaged or StorageExhausted."""

    def __init__(self, generation: Generation, segment: Segment, opened: _OpenSegment) -> None:
        self.segment = segment
        self.ahead = 0
        self._generation = generation
        self._opened = opened
        self._buffer = b""
        self._buffer_file_position = 0

    def rows(self, block: Block) -> bytes:
        """Return the verified rows of a block."""
        try:
            return verified_rows(block, self._read(block.position, block.rows_bytes))
        except (CorruptEntry, OSError) as error:
            raise _unreadable_error(self._generation, self.segment, error) from error

    def stored_entries(self, block: Block, first_index: int) -> Iterator[StoredEntry]:
        """Yield the entries of a block from `first_index` on, as far as they belong to the log."""
        try:
            rows = self._read(block.position, block.rows_bytes)
            for stored in iterate_block_entries(block, rows, max(first_index, self.segment.first_index)):
                if stored.log_index >= self.segment.next_index:
                    return
                yield stored
        except (CorruptEntry, OSError) as error:
            raise _unreadable_error(self._generation, self.segment, error) from error

    def entry(self, stored: StoredEntry, *, has_payload: bool) -> LogEntry:
        try:
            return decode(stored.row, self._read(stored.payload_at, stored.payload_bytes) if has_payload else None)
        except (CorruptEntry, OSError) as error:
            raise _unreadable_error(self._generation, self.segment, error) from error

    def payload(self, position: int, size: int, crc: int) -> bytes:
        try:
            payload = self._read(position, size)
            if len(payload) != size or crc32c(payload) != crc:
                raise CorruptEntry("log entry payload checksum mismatch")
        except (CorruptEntry, OSError) as error:
            raise _unreadable_error(self._generation, self.segment, error) from error
        return payload

    def _read(self, position: int, size: int) -> bytes:
        begin = position - self._buffer_file_position
        if size and not 0 <= begin <= len(self._buffer) - size:
            ahead = min(self.ahead, self._opened.length - position)
            self._buffer = self._opened.file.read(position, max(size, ahead))
            self._buffer_file_position = position
            begin = 0
        return self._buffer[begin : begin + size]


def _estimate_file_bytes(size: int) -> int:
    """Estimate how much of a file holds `size` bytes of entries, given the rows, commands and indexes between them."""
    return size + size // 32 + _LEAST_AHEAD_BYTES


def _unreadable_error(generation: Generation, segment: Segment, error: Exception) -> SegmentDamaged | StorageExhausted:
    failure = storage_error(f"the segment file {file_name(generation, segment.number)} cannot be read", error)
    if isinstance(failure, StorageExhausted):
        return failure
    return SegmentDamaged(str(failure), generation, segment.number, LogIndex(segment.next_index))


@contextmanager
def _allow_partial_read(collected: Sized) -> Iterator[None]:
    """Let damage end a read that has found something, so that it costs only the damaged entries."""
    try:
        yield
    except SegmentDamaged:
        if not collected:
            raise


class SegmentReader:
    """Reads segment files, and keeps those that are in use open with their indexes.

    Closing a file is always safe: a read in progress holds its own reference, and the next one opens the file again.
    """

    def __init__(self, files: Files, block_bytes: int) -> None:
        self._files = files
        self._block_bytes = block_bytes
        self._lock = threading.Lock()
        self._opened: OrderedDict[str, _OpenSegment] = OrderedDict()
        self._idle_file_names: set[str] = set()
        """The open files that no read has used since the last `close_idle`."""
        self._open_segments_max = file_descriptors.segment_limit(file_descriptors.limit())

    def headers(self, generation: Generation, segments: Segments, first: int) -> Iterator[LogEntry]:
        """Yield the entries from index `first` on, without their payloads."""
        for window, stored in self._iterate_entries(
            generation, segments, lambda segment: segment.next_index > first, first, 0
        ):
            yield window.entry(stored, has_payload=False)

    def entries(
        self, generation: Generation, segments: Segments, first: int, last: int, max_bytes: int
    ) -> list[LogEntry]:
        """Return the entries from `first` to `last` that fit `max_bytes`, but at least one."""
        entries: list[LogEntry] = []
        ahead = max_bytes if last > first else 0
        walk = self._iterate_entries(generation, segments, lambda segment: segment.next_index > first, first, ahead)
        with _allow_partial_read(entries):
            for window, stored in walk:
                max_bytes -= len(stored.row) + stored.payload_bytes
                if max_bytes < 0 and entries:
                    break
                entries.append(window.entry(stored, has_payload=True))
                if stored.log_index >= last:
                    break
        if not entries:
            raise StorageError(f"no segment file holds entry {first} of a log (storage generation {generation})")
        return entries

    def batches(
        self, generation: Generation, segments: Segments, offset: int, end: int, max_bytes: int
    ) -> list[BatchRow]:
        """Return the batches from the one that holds `offset` on, as long as they end by `end` and fit `max_bytes`.
        The first one need not fit."""
        batches: list[BatchRow] = []
        # `offset` advances with the read, so that blocks which hold only commands are passed over.
        blocks = self._matching_blocks(generation, segments, lambda segment: segment.next_offset > offset)
        with _allow_partial_read(batches):
            for window, block in blocks:
                # The first block may begin with batches that are skipped.
                window.ahead = _estimate_file_bytes(max_bytes if batches else max_bytes + self._block_bytes)
                indexes = range(window.segment.first_index, window.segment.next_index)
                for fields, header, position in iterate_entry_fields(block, window.rows(block)):
                    version, index, term, base_offset, count, wall_ms, _, size, crc = fields
                    if base_offset + count <= offset or index not in indexes:
                        continue
                    if base_offset > offset:
                        raise StorageError(
                            f"no batch holds offset {offset} in a replica's stored log (storage generation "
                            f"{generation})"
                        )
                    offset = base_offset + count
                    max_bytes -= len(header) + size
                    if offset > end or (max_bytes < 0 and batches):
                        return batches
                    payload = window.payload(position, size, crc)
                    batch = BatchRow(base_offset, count, index, term, wall_ms, header, payload)
                    batches.append(batch.with_gaps() if version == MIRRORED_VERSION else batch)
                    if offset == end:
                        return batches
        return batches

    def offset_at(self, generation: Generation, segments: Segments, wall_ms: int) -> Offset | None:
        """Return the base offset of the first batch appended at or after `wall_ms`, or None if there is none.

        Times never decrease along a log, and every entry has the offset of the next record. So the first entry of any
        kind that is new enough gives the result.
        """
        for window, stored in self._iterate_entries(
            generation, segments, lambda segment: segment.last_wall_ms >= wall_ms, 0, 0
        ):
            entry = window.entry(stored, has_payload=False)
            if entry.wall_ms >= wall_ms:
                return entry.base_offset if entry.base_offset < segments[-1].next_offset else None
        return None

    def blocks(self, generation: Generation, segment: Segment) -> list[Block]:
        """Return the index of a segment as the disk has it now."""
        try:
            return self._open_and_read_index(file_name(generation, segment.number), segment).blocks
        except (CorruptEntry, OSError) as error:
            raise _unreadable_error(generation, segment, error) from error

    def forget(self, name: str | None = None) -> None:
        """Close one file, or all. A removed file takes up space for as long as it is open."""
        with self._lock:
            if name is None:
                self._opened.clear()
            else:
                self._opened.pop(name, None)

    def close_idle(self) -> None:
        """Close the files that no read has used since the previous call."""
        with self._lock:
            for name in self._idle_file_names:
                self._opened.pop(name, None)
            self._idle_file_names = set(self._opened)

    def _iterate_entries(
        self, generation: Generation, segments: Segments, reaches: _Reaches, first_index: int, ahead: int
    ) -> Iterator[tuple[_ReadAheadWindow, StoredEntry]]:
        """Yield the log's entries from `first_index` on that are in blocks for which `reaches` is true."""
        for window, block in self._matching_blocks(generation, segments, reaches):
            window.ahead = ahead and ahead + 2 * self._block_bytes
            for stored in window.stored_entries(block, first_index):
                yield window, stored

    def _matching_blocks(
        self, generation: Generation, segments: Segments, reaches: _Reaches
    ) -> Iterator[tuple[_ReadAheadWindow, Block]]:
        """Yield the blocks with entries of the log for which `reaches` is true."""
        for at in range(bisect_left(segments, True, key=reaches), len(segments)):
            if not reaches(segment := segments[at]):
                continue
            name = file_name(generation, segment.number)
            if at and name not in self._opened:
                # Reads move forward, so a scan would otherwise leave every file behind it open.
                self.forget(file_name(generation, segments[at - 1].number))
            try:
                opened = self._open(name, segment)
            except (CorruptEntry, OSError) as error:
                raise _unreadable_error(generation, segment, error) from error
            window = _ReadAheadWindow(generation, segment, opened)
            for block in opened.blocks[bisect_left(opened.blocks, True, key=reaches) :]:
                if block.next_index > segment.first_index and reaches(block):
                    yield window, block
                if block.next_index >= segment.next_index:
                    break

    def _open(self, name: str, segment: Segment) -> _OpenSegment:
        with self._lock:
            self._idle_file_names.discard(name)
            if (opened := self._opened.get(name)) is not None and opened.length == segment.length:
                self._opened.move_to_end(name)
                return opened
        opened = self._open_and_read_index(name, segment)
        with self._lock:
            self._opened[name] = opened
            if len(self._opened) > self._open_segments_max:
                self._opened.popitem(last=False)
        return opened

    def _open_and_read_index(self, name: str, segment: Segment) -> _OpenSegment:
        file = self._files.open(name)
        size = index_bytes(segment.blocks)
        return _OpenSegment(
            segment.length, file, decode_index(file.read(segment.length - size, size), segment.index_crc)
        )
