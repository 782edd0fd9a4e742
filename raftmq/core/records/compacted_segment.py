"""The format of a compacted segment, which holds the surviving records of entries that compaction removed from the log.

A segment consists of rows in the store's ``held`` column family. Their keys begin with the kind of row::

    0                          BaseRow: the segment's bounds and totals
    1  offset u64              the record: format u8, time of its append u64, content, CRC-32C of all that u32
    2  hash of its key, 16 B   offset u64, bytes u32, is a tombstone u8, hash of the record's row 16 B
    3  offset u64              for tombstones only: hash of the key

Numbers are big-endian. The content of a record (format 1) is a serialised ``Record``. A batch whose records cannot be
parsed, because its producer sent malformed data, is kept whole (format 2) at the offset of its last record: count u32,
header length u16, header, payload. Its keys are unknown, so nothing ever replaces it.

The *digest* of a segment is the sum of its records' hashes, modulo 2**128. It is updated as records are added and
removed, so it needs no scan. Two segments with different records have the same digest with a probability of 2**-128. A
record's hash covers its offset, time and content.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from dataclasses import replace
from hashlib import blake2b

from google.protobuf.message import DecodeError

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Offset
from raftmq.core.records.batch import FLAG_SPARSE
from raftmq.core.records.log_entry import crc32c
from raftmq.core.records.protobuf_wire import varint
from raftmq.internal.v1 import columns_pb2, storage_pb2
from raftmq.v1 import types_pb2

ROW, RECORD, KEY, DELETION = b"\0", b"\1", b"\2", b"\3"
"""Kinds of rows."""
HASH_BYTES = 16
_MODULUS = 1 << 8 * HASH_BYTES
_OFFSET = struct.Struct(">Q")
_HEAD = struct.Struct(">BQ")
_CRC = struct.Struct(">I")
_INDEXED = struct.Struct(f">QIB{HASH_BYTES}s")
_WHOLE = struct.Struct(">IH")
_SINGLE_FORMAT = 1
_WHOLE_FORMAT = 2


class CorruptSegment(ValueError):
    """The stored contents of a compacted segment are damaged. The message says how."""


@frozen
class SegmentSummary:
    """The stored summary of a compacted segment: its offset bounds, record count, size and content checksum.

    Its content is a function of the log and of the first three fields, which only grow.
    """

    before: Offset = Offset(0)
    """Before this offset, the segment has the latest value per key and all records without a key. The replica's log has
    every record from here on.
    """
    deletions_before: Offset = Offset(0)
    """The segment has no tombstones before this offset."""
    log_start: Offset = Offset(0)
    """The segment has no records before this offset."""
    records: int = 0
    size: int = 0
    """The total size of the values of the records' rows, in bytes."""
    digest: int = 0

    def encode(self) -> bytes:
        return storage_pb2.BaseRow(
            before=self.before,
            deletions_before=self.deletions_before,
            log_start=self.log_start,
            records=self.records,
            bytes=self.size,
            digest=self.digest.to_bytes(HASH_BYTES, "big"),
        ).SerializeToString()

    @classmethod
    def decode(cls, value: bytes) -> SegmentSummary:
        """Decode the stored summary of a compacted segment. Raises CorruptSegment if it is invalid."""
        try:
            row = storage_pb2.BaseRow.FromString(value)
        except DecodeError:
            raise CorruptSegment("the stored summary of a compacted segment cannot be decoded") from None
        if len(row.digest) != HASH_BYTES or row.deletions_before > row.before:
            raise CorruptSegment(f"the stored summary of a compacted segment is inconsistent: {row}")
        before = Offset(row.before)
        deletions = Offset(row.deletions_before)
        start = Offset(row.log_start)
        return cls(before, deletions, start, row.records, row.bytes, int.from_bytes(row.digest, "big"))

    def with_changes(self, records: int, size: int, digest: int) -> SegmentSummary:
        """Return a copy of the segment summary with these changes added to its record count, size and checksum. Raises
        CorruptSegment if more is removed than the segment has.
        """
        records = self.records + records
        size = self.size + size
        if records < 0 or size < 0 or (not records and (size or self.digest != -digest % _MODULUS)):
            raise CorruptSegment(
                f"a compacted segment is corrupt: the records being removed do not match its stored totals: {self}"
            )
        return replace(self, records=records, size=size, digest=(self.digest + digest) % _MODULUS)


# -- rows ------------------------------------------------------------------------------------------------------------


def record_storage_key(offset: int) -> bytes:
    return RECORD + _OFFSET.pack(offset)


def tombstone_storage_key(offset: int) -> bytes:
    return DELETION + _OFFSET.pack(offset)


def offset_of_storage_key(key: bytes) -> Offset:
    """Return the offset in the storage key of a record or tombstone. Raises CorruptSegment."""
    if len(key) != 1 + _OFFSET.size:
        raise CorruptSegment(f"the storage key {key.hex()} in a compacted segment does not contain a valid offset")
    return Offset(_OFFSET.unpack_from(key, 1)[0])


def hash_of_key(key: bytes) -> bytes:
    """Hash a key to 16 bytes. Colliding keys would replace each other, which takes about 2**64 keys to happen."""
    return blake2b(key, digest_size=HASH_BYTES).digest()


def hash_of_record(offset: int, value: bytes) -> bytes:
    return blake2b(_OFFSET.pack(offset) + value, digest_size=HASH_BYTES).digest()


@frozen
class KeyIndexEntry:
    """The index entry for a key's latest record. It suffices to remove that record without reading it."""

    offset: Offset
    size: int
    is_deletion: bool
    hash: bytes

    @classmethod
    def decode(cls, value: bytes) -> KeyIndexEntry:
        """Decode a stored key index entry. Raises CorruptSegment if it is invalid."""
        if len(value) != _INDEXED.size:
            raise CorruptSegment(
                f"a key index entry of a compacted segment must be {_INDEXED.size} bytes long, but this one has "
                f"{len(value)}"
            )
        offset, size, is_deletion, digest = _INDEXED.unpack(value)
        return cls(Offset(offset), size, bool(is_deletion), digest)


encode_indexed = _INDEXED.pack
"""Encodes (offset, size, whether it is a tombstone, hash) as the value of a key's row."""


def encode_record(record: types_pb2.Record, offset: int, wall_ms: int) -> tuple[bytes, bytes]:
    """Encode a record for a compacted segment, and return its bytes and hash. `wall_ms` is its append time."""
    if record.HasField("offset_delta"):
        record.ClearField("offset_delta")  # the row's offset replaces whatever a producer has written there
    body = _HEAD.pack(_SINGLE_FORMAT, wall_ms) + record.SerializeToString()
    value = body + _CRC.pack(crc32c(body))
    return value, blake2b(_OFFSET.pack(offset) + value, digest_size=HASH_BYTES).digest()


def encode_whole_batch(count: int, header: bytes, payload: bytes, wall_ms: int) -> bytes:
    """Encode a batch whose records cannot be parsed, so that log compaction keeps it whole in the compacted segment."""
    body = _HEAD.pack(_WHOLE_FORMAT, wall_ms) + _WHOLE.pack(count, len(header)) + header + payload
    return body + _CRC.pack(crc32c(body))


@frozen
class WholeBatch:
    count: int
    header: bytes
    payload: bytes


@frozen
class KeptRecord:
    """A record that survived log compaction, as it is stored in a compacted segment."""

    wall_ms: int
    content: bytes | WholeBatch
    """A serialised ``Record``, or a batch."""

    @property
    def count(self) -> int:
        return self.content.count if isinstance(self.content, WholeBatch) else 1


def decode_kept_record(value: bytes) -> KeptRecord:
    """Decode a record of a compacted segment. Raises CorruptSegment if it is damaged or has an unknown format."""
    end = len(value) - _CRC.size
    if end < _HEAD.size or _CRC.unpack_from(value, end)[0] != crc32c(value[:end]):
        raise CorruptSegment("a record of a compacted segment fails its checksum")
    form, wall_ms = _HEAD.unpack_from(value)
    if form == _SINGLE_FORMAT:
        return KeptRecord(wall_ms, value[_HEAD.size : end])
    if form != _WHOLE_FORMAT or end < _HEAD.size + _WHOLE.size:
        raise CorruptSegment(f"a record of a compacted segment is truncated or has an unknown format ({form})")
    count, length = _WHOLE.unpack_from(value, _HEAD.size)
    begin = _HEAD.size + _WHOLE.size
    return KeptRecord(wall_ms, WholeBatch(count, value[begin : begin + length], value[begin + length : end]))


# -- batches for readers ---------------------------------------------------------------------------------------------

BATCH_BYTES = 64 * 1024
"""A batch that is built from a segment ends with the record that brings it to this size."""
DELTA_MAX = 2**31 - 1
"""The largest offset delta within a batch that Kafka clients support."""
_SECOND_MS = 1000
_RECORDS_TAG = b"\x0a"
_DELTA_TAG = b"\x28"
"""The tags of ``RecordSet.records`` and ``Record.offset_delta``."""


@frozen
class SparseBatch:
    """A batch read from a compacted segment: records with gaps between their offsets, or one unchanged batch.

    Its offset range ends at its last record.
    """

    first: Offset
    """The offset at which the batch begins and its reader continues. The first record may come later."""
    end: Offset
    count: int
    wall_ms: int
    """The append time of the first record. The others were appended in the same second."""
    header: bytes
    payload: bytes
    is_sparse: bool = True
    """False for an unparsable batch that was kept as it arrived."""


def assemble_sparse_batches(
    rows: Iterable[tuple[bytes, bytes]], position: Offset, *, exact_times: bool = False
) -> Iterator[SparseBatch]:
    """Assemble the records of a compacted segment into batches for a consumer that reads from the offset `position`.
    `rows` are the stored records, in offset order.

    Each batch begins where the previous one ends, because readers treat a gap between batches as lost records. Raises
    CorruptSegment.

    A batch has the append time of its first record. The others were appended in the same second or, with `exact_times`,
    in the same millisecond.
    """
    parts: list[tuple[Offset, bytes]] = []
    size = period = begun_ms = 0
    period_ms = 1 if exact_times else _SECOND_MS
    for key, value in rows:
        offset = offset_of_storage_key(key)
        kept = decode_kept_record(value)
        is_whole = isinstance(kept.content, WholeBatch)
        if parts and (
            is_whole or size >= BATCH_BYTES or kept.wall_ms // period_ms != period or offset - position > DELTA_MAX
        ):
            yield _join_into_batch(position, parts, begun_ms)
            position = Offset(parts[-1][0] + 1)
            parts = []
            size = 0
        if isinstance(kept.content, WholeBatch):
            whole = kept.content
            first = Offset(offset - whole.count + 1)
            yield SparseBatch(
                first, Offset(offset + 1), whole.count, kept.wall_ms, whole.header, whole.payload, is_sparse=False
            )
            position = Offset(offset + 1)
            continue
        if not parts:
            begun_ms = kept.wall_ms
            period = kept.wall_ms // period_ms
            position = max(position, Offset(offset - DELTA_MAX))
        parts.append((offset, kept.content))
        size += len(kept.content)
    if parts:
        yield _join_into_batch(position, parts, begun_ms)


def _join_into_batch(first: Offset, parts: list[tuple[Offset, bytes]], wall_ms: int) -> SparseBatch:
    """Join records into a batch without parsing them. This works because protobuf fields may come in any order."""
    out: list[bytes] = []
    for offset, record in parts:
        delta = _DELTA_TAG + varint(offset - first)
        out += (_RECORDS_TAG, varint(len(record) + len(delta)), record, delta)
    payload = b"".join(out)
    times = columns_pb2.RecordColumns.FromString(payload).records.timestamp_ms
    header = types_pb2.BatchHeader(
        count=len(parts),
        raw_size=len(payload),
        crc32c=crc32c(payload),
        first_timestamp_ms=times[0] if len(times) == len(parts) else 0,
        last_timestamp_ms=max(times) if len(times) == len(parts) else max([wall_ms, *times]),
        flags=FLAG_SPARSE,
    )
    return SparseBatch(
        first, Offset(parts[-1][0] + 1), len(parts), wall_ms, header.SerializeToString(), payload
    )  # fmt: skip
