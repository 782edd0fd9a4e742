"""Verifies the compacted segment of a partition. It reads the records once, and checks the segment's indexes and
summary against them.

record      has a valid checksum and an offset within the segment, and its key's row points to it
digest      the sum of the records' hashes, their number and their size match the segment's row
key         there is one row for each key of a record, and no other
tombstone   there is one row for each record without a value, and no other
"""

from __future__ import annotations

from collections.abc import Callable

from google.protobuf.message import DecodeError

from raftmq.common.ids import Generation, Offset
from raftmq.core.records.compacted_segment import (
    DELETION,
    KEY,
    RECORD,
    ROW,
    CorruptSegment,
    SegmentSummary,
    WholeBatch,
    decode_kept_record,
    encode_indexed,
    hash_of_key,
    hash_of_record,
    offset_of_storage_key,
    tombstone_storage_key,
)
from raftmq.node.storage.log_reader import StoredLogs
from raftmq.v1 import types_pb2

_END = b"\4"
"""A key that sorts after all kinds of rows."""


def check_compacted_segment(
    logs: StoredLogs, generation: Generation, log_begins: Offset, problem: Callable[[str], None]
) -> str:
    """Call `problem` for each defect, and return a summary, which is empty if there is no segment.

    `log_begins` is the first offset in the replica's log. Raises StorageError if reading cannot continue.
    """
    (encoded_row,) = logs.compacted_values(generation, [ROW])
    if encoded_row is None:
        if next(logs.scan_compacted(generation, b"", b"\xff"), None) is not None:
            problem("the compacted segment has data, but its summary is missing")
        return ""
    try:
        row = SegmentSummary.decode(encoded_row)
    except CorruptSegment as error:
        problem(str(error))
        return ""
    if row.before < log_begins:
        problem(f"the compacted segment ends at offset {row.before}, but the log begins at {log_begins}")
    _CompactedSegmentVerifier(logs, generation, row, problem).check_records()
    return f"compacted: {row.records:,} records are left of those before offset {row.before:,}"


class _CompactedSegmentVerifier:
    def __init__(
        self, logs: StoredLogs, generation: Generation, row: SegmentSummary, problem: Callable[[str], None]
    ) -> None:
        self._logs = logs
        self._generation = generation
        self._stored_summary = row
        self._report_problem = problem
        self._indexed_key_count = self._deletions = 0

    def check_records(self) -> None:
        row = self._stored_summary
        actual_row = SegmentSummary(
            self._stored_summary.before, self._stored_summary.deletions_before, self._stored_summary.log_start
        )
        for key, value in self._logs.scan_compacted(self._generation, RECORD, KEY):
            try:
                offset, kept = offset_of_storage_key(key), decode_kept_record(value)
                digest = hash_of_record(offset, value)
                actual_row = actual_row.with_changes(kept.count, len(value), int.from_bytes(digest, "big"))
                if not row.log_start <= offset < row.before:
                    self._report_problem(
                        f"the compacted segment has a record at offset {offset}, outside its offset range"
                    )
                if not isinstance(kept.content, WholeBatch):
                    self._check_record_indexes(offset, types_pb2.Record.FromString(kept.content), len(value), digest)
            except (CorruptSegment, DecodeError) as error:
                self._report_problem(f"the compacted segment, row {key.hex()}: {error}")
        if actual_row != row:
            self._report_problem(
                f"the compacted segment holds {actual_row.records} records with {actual_row.size} bytes "
                f"and digest {actual_row.digest:032x}; its summary says {row.records}, {row.size} and {row.digest:032x}"
            )
        self._check_row_count(KEY, DELETION, self._indexed_key_count, "keys")
        self._check_row_count(DELETION, _END, self._deletions, "tombstones")

    def _check_record_indexes(self, offset: Offset, record: types_pb2.Record, size: int, digest: bytes) -> None:
        if not record.HasField("key"):
            return
        key = hash_of_key(record.key)
        is_deletion = not record.HasField("value")
        by_key, by_offset = self._logs.compacted_values(self._generation, [KEY + key, tombstone_storage_key(offset)])
        if by_key != encode_indexed(offset, size, is_deletion, digest):
            self._report_problem(
                f"the compacted segment does not index the record at offset {offset} as the latest of its key"
            )
        else:
            self._indexed_key_count += 1
        if by_offset != (key if is_deletion else None):
            self._report_problem(f"the compacted segment's tombstone index is wrong for the record at offset {offset}")
        else:
            self._deletions += is_deletion

    def _check_row_count(self, begin: bytes, end: bytes, count: int, what: str) -> None:
        actual_count = sum(1 for _ in self._logs.scan_compacted(self._generation, begin, end))
        if actual_count != count:
            self._report_problem(
                f"the compacted segment's index has {actual_count} {what}, but its records have {count}"
            )
