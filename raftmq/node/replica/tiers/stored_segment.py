"""Reads a replica's compacted segment in its stored form, and verifies one that arrives in a snapshot or a backup."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Protocol

from google.protobuf.message import DecodeError

from raftmq.common.ids import Generation, Offset
from raftmq.core.records.compacted_segment import (
    KEY,
    ROW,
    CorruptSegment,
    SegmentSummary,
    WholeBatch,
    decode_kept_record,
    encode_indexed,
    hash_of_key,
    hash_of_record,
    offset_of_storage_key,
    record_storage_key,
    tombstone_storage_key,
)
from raftmq.core.records.log_entry import CorruptEntry
from raftmq.node.io_interfaces import StorageError, Store
from raftmq.v1 import types_pb2


def read_segment_summary(store: Store, generation: Generation) -> SegmentSummary | None:
    """Return the stored summary of a replica's compacted segment, or None if it has no such segment. Raises
    StorageError."""
    (row,) = store.compacted_values(generation, [ROW])
    try:
        return None if row is None else SegmentSummary.decode(row)
    except CorruptSegment as error:
        raise StorageError(
            f"a replica's compacted log is corrupt (storage generation {generation}): {error}"
        ) from error


class SegmentStore(Protocol):
    """The storage interface for reading compacted segments."""

    def scan_compacted(self, generation: Generation, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]: ...


def read_compacted_records(
    store: SegmentStore, generation: Generation, offset: Offset, max_bytes: int, max_records: int | None = None
) -> tuple[tuple[Offset, bytes], ...]:
    """Return the compacted segment's records from `offset` on, in stored form: at least one if there is any, and
    further ones up to `max_bytes` and `max_records`. Raises StorageError.
    """
    records: list[tuple[Offset, bytes]] = []
    size = 0
    for key, value in store.scan_compacted(generation, record_storage_key(offset), KEY):
        size += len(value)
        if records and (size > max_bytes or len(records) == max_records):
            break
        records.append((offset_of_storage_key(key), value))
    return tuple(records)


class IncomingSegment:
    """Receives and verifies a compacted segment from another replica or from a backup."""

    def __init__(self, row: bytes) -> None:
        """Prepare to receive a compacted segment. `row` is the sender's summary of it.

        Raises CorruptEntry if the row is invalid.
        """
        with _as_corrupt_entry():
            self.row = SegmentSummary.decode(row)
        self._received_summary = replace(self.row, records=0, size=0, digest=0)
        self._min_next_offset = self.row.log_start

    @property
    def is_empty(self) -> bool:
        """Whether no records have arrived yet."""
        return not self._received_summary.records

    def take(self, records: Sequence[tuple[Offset, bytes]]) -> tuple[tuple[bytes, bytes | None], ...]:
        """Verify the next records of the incoming segment, and return the keys and values to store. Raises CorruptEntry
        if they cannot belong to this segment."""
        rows: list[tuple[bytes, bytes | None]] = []
        with _as_corrupt_entry():
            for offset, value in records:
                if not self._min_next_offset <= offset < self.row.before:
                    raise CorruptSegment(
                        f"a compacted record has offset {offset}, outside the range [{self._min_next_offset}, "
                        f"{self.row.before})"
                    )
                self._min_next_offset = Offset(offset + 1)
                kept, digest = decode_kept_record(value), hash_of_record(offset, value)
                self._received_summary = self._received_summary.with_changes(
                    kept.count, len(value), int.from_bytes(digest, "big")
                )
                rows.append((record_storage_key(offset), value))
                if not isinstance(kept.content, WholeBatch):
                    record = parse_record(kept.content)
                    if record.HasField("key"):
                        key, is_deletion = hash_of_key(record.key), not record.HasField("value")
                        rows.append((KEY + key, encode_indexed(offset, len(value), is_deletion, digest)))
                        if is_deletion:
                            rows.append((tombstone_storage_key(offset), key))
        return tuple(rows)

    def finish(self) -> tuple[bytes, bytes]:
        """Return the summary of the received compacted segment after its last record. Raises CorruptEntry if records
        are missing or different.
        """
        if self._received_summary != self.row:
            raise CorruptEntry(
                f"the received compacted segment does not match its summary: got {self._received_summary}, expected "
                f"{self.row}"
            )
        return ROW, self.row.encode()


def parse_record(content: bytes) -> types_pb2.Record:
    """Parse a stored record, or raise CorruptSegment."""
    try:
        return types_pb2.Record.FromString(content)
    except DecodeError:
        raise CorruptSegment("a record of the compacted segment cannot be read") from None


@contextmanager
def _as_corrupt_entry() -> Iterator[None]:
    """Convert CorruptSegment to CorruptEntry, so that a damaged transfer is reported like damaged entries."""
    try:
        yield
    except CorruptSegment as error:
        raise CorruptEntry(str(error)) from error
