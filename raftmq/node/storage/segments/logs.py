"""Reads logs whose older entries are in segment files and whose newer ones, the *tail*, are in the database."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Protocol

from raftmq.common.ids import Generation, LogIndex, Offset
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.io_interfaces import BatchRow, RowKind, StorageError, StoreReader
from raftmq.node.storage.integrity_checks import verify_entries
from raftmq.node.storage.segments.catalog import Catalog, Segments
from raftmq.node.storage.segments.files import Files
from raftmq.node.storage.segments.reader import SegmentReader
from raftmq.node.storage.segments.sizes import SegmentSizes


class TailReader(StoreReader, Protocol):
    """The database, whose logs are only the tails."""

    def check(self) -> None:
        """Raise StorageError or StorageExhausted if the database is closed or has failed."""


class SegmentedLogs:
    """Implements ``io_interfaces.StoreReader`` on a database and a directory of segment files.

    Entries move from the tail to the segments during reads. So a read that reaches the tail, or fails, is repeated if
    the log's segments have changed under it. Direct writes change them often, but each one empties the tail, so that
    the next attempt finds its entries in the files.
    """

    def __init__(self, tails: TailReader, files: Files, sizes: SegmentSizes | None = None) -> None:
        self._tail_reader = tails
        self.sizes = sizes or SegmentSizes()
        self.catalog = Catalog(tails)
        self.reader = SegmentReader(files, self.sizes.block_bytes)

    def scan_headers(self, generation: Generation, first: LogIndex) -> Iterator[LogEntry]:
        with self.catalog.lock:
            segments = self.catalog.get(generation)
            tail = self._tail_reader.scan_headers(generation, max(first, _tail_start(segments)))
        if first >= _tail_start(segments):
            return tail
        return verify_entries(generation, first, chain(self.reader.headers(generation, segments, first), tail))

    def read_entries(self, generation: Generation, first: LogIndex, last: LogIndex, max_bytes: int) -> list[LogEntry]:
        def read(segments: Segments) -> list[LogEntry]:
            tail_start = _tail_start(segments)
            if first >= tail_start or first > last:
                with self._fail_if_tail_moves(generation, segments):
                    return self._tail_reader.read_entries(generation, first, last, max_bytes)
            entries = self.reader.entries(generation, segments, first, last, max_bytes)
            left = max_bytes - sum(entry.size for entry in entries)
            if entries[-1].index + 1 == tail_start <= last and left > 0:
                with self._fail_if_tail_moves(generation, segments):
                    more = self._tail_reader.read_entries(generation, tail_start, last, left)
                entries += more if more[0].size <= left else []
            return list(verify_entries(generation, first, entries))

        return self._read_consistently(generation, read)

    def read_batches(self, generation: Generation, offset: Offset, end: Offset, max_bytes: int) -> list[BatchRow]:
        def read(segments: Segments) -> list[BatchRow]:
            if not segments or offset >= min(end, tail_start := Offset(segments[-1].next_offset)):
                with self._fail_if_tail_moves(generation, segments):
                    return self._tail_reader.read_batches(generation, offset, end, max_bytes)
            batches = self.reader.batches(generation, segments, offset, end, max_bytes)
            left = max_bytes - sum(map(_batch_bytes, batches))
            if batches and batches[-1].next_offset == tail_start and left > 0:
                with self._fail_if_tail_moves(generation, segments):
                    more = self._tail_reader.read_batches(generation, tail_start, end, left)
                batches += more if more and _batch_bytes(more[0]) <= left else []
            return batches

        return self._read_consistently(generation, read)

    def offset_at(self, generation: Generation, wall_ms: int) -> Offset | None:
        def read(segments: Segments) -> Offset | None:
            offset = self.reader.offset_at(generation, segments, wall_ms)
            if offset is not None:
                return offset
            with self._fail_if_tail_moves(generation, segments):
                return self._tail_reader.offset_at(generation, wall_ms)

        return self._read_consistently(generation, read)

    def _read_consistently[T](self, generation: Generation, read: Callable[[Segments], T]) -> T:
        self._tail_reader.check()
        while True:
            segments = self.catalog.get(generation)
            try:
                return read(segments)
            except StorageError:
                if self.catalog.get(generation) is segments:
                    raise

    @contextmanager
    def _fail_if_tail_moves(self, generation: Generation, segments: Segments) -> Iterator[None]:
        yield
        if self.catalog.get(generation) is not segments:
            raise StorageError("the tail of the log has moved during the read")

    def state(
        self, generation: Generation, kind: RowKind, begin: bytes = b"", end: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._tail_reader.state(generation, kind, begin, end)

    def state_values(self, generation: Generation, kind: RowKind, keys: Sequence[bytes]) -> list[bytes | None]:
        return self._tail_reader.state_values(generation, kind, keys)

    def scan_compacted(self, generation: Generation, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return self._tail_reader.scan_compacted(generation, begin, end)

    def compacted_values(self, generation: Generation, keys: Sequence[bytes]) -> list[bytes | None]:
        return self._tail_reader.compacted_values(generation, keys)


def _tail_start(segments: Segments) -> LogIndex:
    return LogIndex(segments[-1].next_index if segments else 0)


def _batch_bytes(batch: BatchRow) -> int:
    return len(batch.header) + len(batch.payload)
