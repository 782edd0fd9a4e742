"""Reads logs and state from RocksDB. Every read returns complete, verified data or raises StorageError."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

from raftmq.common.ids import Generation, LogIndex, Offset
from raftmq.core.records.log_entry import LogEntry, crc32c
from raftmq.node.io_interfaces import BatchRow, RowKind, StateKind, StorageError
from raftmq.node.storage.bounded_scan import bounded_scan
from raftmq.node.storage.integrity_checks import decode_entry, has_payload_flag, verify_entries
from raftmq.node.storage.keys import (
    TIME_BUCKET_MS,
    Family,
    compacted_key_suffix,
    compacted_segment_key,
    decode_key_number,
    decode_number,
    generation_number_key,
    generation_range,
    state_key,
    state_range,
    state_suffix,
)
from raftmq.node.storage.rocksdb_wrapper import Cursor, Database
from raftmq.node.storage.row_codec import OffsetRow, decode_offset_row

_ENTRIES_PER_TURN = 64
"""A background read releases the GIL after this many entries. Otherwise the event loop would wait 5 ms for it."""


class StoredLogs:
    """The part of ``io_interfaces.Store`` that reads logs and state machine state from RocksDB, on any thread.

    An iterator yields the data as of its creation, not as of its first step. The exception is ``scan_compacted``, which
    scans a compacted segment: after a long run of deleted rows it may see newer data.
    """

    def __init__(self, database: Database) -> None:
        self._database = database

    def check(self) -> None:
        self._database.check()

    def scan_headers(self, generation: Generation, first: LogIndex) -> Iterator[LogEntry]:
        _, end = generation_range(generation)
        rows = self._database.cursor(Family.LOG, generation_number_key(generation, first), end)
        entries = (_decode_checked_entry(generation, key, row, None) for key, row in rows)
        return self._release_cursor_after(rows, verify_entries(generation, first, entries))

    def state(
        self, generation: Generation, kind: RowKind, begin: bytes = b"", end: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        # These rows are read once. In the block cache they would lie between the objects that are built from them,
        # where the allocator cannot return their memory. A small state shares the cached block of its first row.
        is_bulk = isinstance(kind, StateKind) and kind is not StateKind.APPLIED
        rows = self._database.cursor(Family.STATE, *state_range(generation, kind, begin, end), is_bulk=is_bulk)
        # The cursor goes with its last reference. The garbage collector may end an abandoned snapshot transfer on a
        # thread that holds the database's lock, where ``release`` would wait forever.
        return ((state_suffix(key, generation, kind), value) for key, value in rows)

    def state_values(self, generation: Generation, kind: RowKind, keys: Sequence[bytes]) -> list[bytes | None]:
        return self._database.get_all(Family.STATE, [state_key(generation, kind, key) for key in keys])

    def scan_compacted(self, generation: Generation, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        rows = bounded_scan(
            self._database,
            Family.HELD,
            compacted_segment_key(generation, begin),
            compacted_segment_key(generation, end),
        )
        return ((compacted_key_suffix(key), value) for key, value in rows)

    def compacted_values(self, generation: Generation, keys: Sequence[bytes]) -> list[bytes | None]:
        return self._database.get_all(Family.HELD, [compacted_segment_key(generation, key) for key in keys])

    def _release_cursor_after[T](self, cursor: Cursor, items: Iterator[T]) -> Iterator[T]:
        """Yield from `items`, and release `cursor` at the end."""
        try:
            yield from items
        finally:
            self._database.release(cursor)

    def read_entries(self, generation: Generation, first: LogIndex, last: LogIndex, max_bytes: int) -> list[LogEntry]:
        """Read the entries [first, last], or the longest prefix within `max_bytes`, but at least one."""
        if first > last:
            return []
        begin = generation_number_key(generation, first)
        end = generation_number_key(generation, last + 1)
        entries: list[LogEntry] = []
        size = 0
        with self._database.scan_ranges(((Family.LOG, begin, end), (Family.PAYLOAD, begin, end))) as (rows, payloads):
            for entry in verify_entries(generation, first, _entries_with_payloads(generation, rows, payloads)):
                size += entry.size
                if entries and size > max_bytes:
                    return entries
                entries.append(entry)
        if len(entries) != last - first + 1:
            raise StorageError(
                f"a replica's stored log has no entry {first + len(entries)} (storage generation {generation}; the "
                f"read requested entries up to {last})"
            )
        return entries

    def read_oldest(self, generation: Generation, first: LogIndex, max_bytes: int, max_entries: int) -> list[LogEntry]:
        """Return the oldest entries at or after index `first`, until they reach one of the limits or the log ends."""
        begin, (_, end) = generation_number_key(generation, first), generation_range(generation)
        entries: list[LogEntry] = []
        with self._database.scan_ranges(((Family.LOG, begin, end), (Family.PAYLOAD, begin, end))) as (rows, payloads):
            for entry in verify_entries(generation, None, _entries_with_payloads(generation, rows, payloads)):
                entries.append(entry)
                if (max_bytes := max_bytes - entry.size) <= 0 or len(entries) >= max_entries:
                    break
                if len(entries) % _ENTRIES_PER_TURN == 0:
                    time.sleep(0)
        return entries

    def read_batches(self, generation: Generation, offset: Offset, end: Offset, max_bytes: int) -> list[BatchRow]:
        """Read batches from the one that holds `offset` on, as long as they end by `end` and fit `max_bytes`."""
        if offset >= end:
            return []
        low, high = generation_range(generation)
        first = self._base_offset_of(generation, offset)
        limits = (
            (
                Family.OFFSETS,
                generation_number_key(generation, offset if first is None else first),
                generation_number_key(generation, end),
            ),
            (Family.PAYLOAD, low, high),
        )
        batches: list[BatchRow] = []
        size = 0
        expected = first
        # If `first` is None and the range has a row, there are batches after `offset` but none contains it.
        with self._database.scan_ranges(limits) as (rows, payloads):
            for key, value in rows:
                base, row = Offset(decode_key_number(key, generation)), decode_offset_row(value)
                if base != expected:
                    missing = offset if expected is None else expected
                    raise StorageError(
                        f"no batch holds offset {missing} in a replica's stored log (storage generation {generation})"
                    )
                expected = Offset(base + row.count)
                size += row.payload_length + len(row.header)
                if expected > end or (batches and size > max_bytes):
                    break
                if not batches:
                    payloads.seek(generation_number_key(generation, row.index))
                batches.append(
                    _verified_batch_row(
                        base, row, _next_payload(payloads, generation_number_key(generation, row.index))
                    )
                )
        return batches

    def _base_offset_of(self, generation: Generation, offset: Offset) -> Offset | None:
        """Return the base offset of the batch that holds `offset`, or None if no batch does."""
        low, _ = generation_range(generation)
        with self._database.scan(
            Family.OFFSETS, low, generation_number_key(generation, offset + 1), backwards=True
        ) as cursor:
            row = cursor.next()
        if row is None:
            return None
        base = decode_key_number(row[0], generation)
        return Offset(base) if offset < base + decode_offset_row(row[1]).count else None

    def offset_at(self, generation: Generation, wall_ms: int) -> Offset | None:
        """Return the base offset of the first batch appended at or after `wall_ms`.

        The time index points to the requested second, or to the log's first batch if that second was partly trimmed. At
        most one second's rows are scanned.
        """
        low, high = generation_range(generation)
        until = generation_number_key(generation, wall_ms // TIME_BUCKET_MS + 1)
        with self._database.scan(Family.TIMES, low, until, backwards=True) as seconds:
            row = seconds.next()
        begin = low if row is None else generation_number_key(generation, decode_number(row[1]))
        with self._database.scan(Family.OFFSETS, begin, high) as rows:
            for key, value in rows:
                if decode_offset_row(value).wall_ms >= wall_ms:
                    return Offset(decode_key_number(key, generation))
        return None


def _decode_checked_entry(generation: Generation, key: bytes, row: bytes, payload: bytes | None) -> LogEntry:
    entry = decode_entry(generation, row, payload)
    if (index := decode_key_number(key, generation)) != entry.index:
        raise StorageError(
            f"the database is corrupt: the key of log entry {index} holds entry {entry.index} instead (storage "
            f"generation {generation})"
        )
    return entry


def _entries_with_payloads(generation: Generation, rows: Cursor, payloads: Cursor) -> Iterator[LogEntry]:
    for key, row in rows:
        yield _decode_checked_entry(
            generation, key, row, _next_payload(payloads, key) if has_payload_flag(row) else b""
        )


def _next_payload(payloads: Cursor, key: bytes) -> bytes:
    """Return the batch payload stored under `key`, or raise StorageError. It must be the cursor's next value, because
    payloads are stored in the order of their log entries.
    """
    row = payloads.next()
    if row is None or row[0] != key:
        raise StorageError(f"the batch payload with key {key.hex()} is missing")
    return row[1]


def _verified_batch_row(base: Offset, row: OffsetRow, payload: bytes) -> BatchRow:
    if len(payload) != row.payload_length or crc32c(payload) != row.payload_crc:
        raise StorageError(f"the payload of the batch at offset {base} fails its checksum")
    return BatchRow(base, row.count, row.index, row.term, row.wall_ms, row.header, payload).with_gaps()
