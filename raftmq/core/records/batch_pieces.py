"""Decodes any stored batch with bounded memory, including those that nodes no longer accept.

A log may hold Kafka batches that decompress to more than RAW_SIZE_MAX, and malformed batches of either format. A large
batch is read as a stream and cut into pieces, at places that depend only on the batch. What cannot be decoded becomes a
piece without records, which the reader reports and skips.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import decode_record_set
from raftmq.core.records.compression import RAW_SIZE_MAX
from raftmq.core.records.kafka_compression import inflate_in_chunks, is_too_large
from raftmq.core.records.protobuf_wire import LARGE_RECORD_BYTES, record_sizes
from raftmq.errors import CorruptBatch
from raftmq.v1 import types_pb2

PIECE_BYTES = 4 * 1024 * 1024
"""The most that a piece of several records takes in Kafka's format, uncompressed."""
PIECE_RECORDS = 16_384
_VARINT_BYTES_MAX = 10


class Piece(NamedTuple):
    """The records at the positions [first, end) of a batch. Only a Kafka batch, never sparse, has several pieces."""

    first: int
    end: int
    record_set: types_pb2.RecordSet
    raw: bytes
    """The serialised `record_set`."""
    error: str = ""
    """Why the records cannot be decoded. `record_set` is then empty."""

    def large_record_sizes(self) -> Sequence[int]:
        """Return the size of every record if they are large on average, and otherwise none.

        Asking a record for its size serialises it, which is quick for a small one, but copies a large one twice.
        """
        count = len(self.record_set.records)
        sizes = record_sizes(self.raw) if len(self.raw) >= LARGE_RECORD_BYTES * count else ()
        return sizes if len(sizes) == count else ()


def decode_in_one_piece(header: types_pb2.BatchHeader, payload: bytes, size_max: int = 0) -> Piece | None:
    """Decode a whole batch, or return None if it is in Kafka's format and decompresses to more than `size_max` bytes,
    by default RAW_SIZE_MAX. Raises Unimplemented for an unknown codec.
    """
    try:
        return Piece(0, header.count, *decode_record_set(header, payload, size_max))
    except CorruptBatch as error:
        return None if is_too_large(error) else _unreadable(0, header.count, error.message)


def decode_pieces(header: types_pb2.BatchHeader, payload: bytes, position: int = 0) -> Iterator[Piece]:
    """Yield the pieces of a batch, beginning with the one that has the record at `position`."""
    if (whole := decode_in_one_piece(header, payload)) is not None:
        yield whole
    else:
        yield from decode_large_batch(header, payload, position)


def decode_large_batch(header: types_pb2.BatchHeader, payload: bytes, position: int) -> Iterator[Piece]:
    """Like ``decode_pieces``, for a batch that is too large for one piece. Earlier pieces are only decompressed."""
    first = 0
    try:
        for end, body in _cut_into_pieces(payload, header.count):
            if end > position:
                yield _decode_piece(header, payload, first, end, body)
            first = end
    except CorruptBatch as error:
        yield _unreadable(first, header.count, error.message)


def measure_kafka_batch(payload: bytes) -> int:
    """Return the uncompressed size of a Kafka batch, or of its readable part, up to RAW_SIZE_MAX. Nothing is kept."""
    size = 0
    with suppress(CorruptBatch):
        for chunk in inflate_in_chunks(*kafka_batch.compressed_records(payload)):
            size += len(chunk)
            if size >= RAW_SIZE_MAX:
                return RAW_SIZE_MAX
    return size


def _decode_piece(header: types_pb2.BatchHeader, payload: bytes, first: int, end: int, body: bytes | None) -> Piece:
    if body is None:
        return _unreadable(first, end, f"the record has more than {RAW_SIZE_MAX} bytes")
    try:
        record_set = kafka_batch.parse_records(payload, body, end - first, keeps_nulls=header.keeps_nulls)
    except CorruptBatch as error:
        return _unreadable(first, end, error.message)
    return Piece(first, end, record_set, record_set.SerializeToString())


def _unreadable(first: int, end: int, reason: str) -> Piece:
    return Piece(first, end, types_pb2.RecordSet(), b"", reason)


def _cut_into_pieces(payload: bytes, count: int) -> Iterator[tuple[int, bytes | None]]:
    """Yield the position at which each piece ends, and its bytes, or None for a single record that is too large.

    Raises CorruptBatch where the next record cannot be found, after yielding all records before it.
    """
    stream = _ByteStream(inflate_in_chunks(*kafka_batch.compressed_records(payload)))
    records: list[bytes] = []
    size = 0
    for position in range(count):
        try:
            record = stream.next_record()
        except CorruptBatch:
            if records:
                yield position, b"".join(records)
            raise
        if records and (record is None or size + len(record) > PIECE_BYTES or len(records) == PIECE_RECORDS):
            yield position, b"".join(records)
            records, size = [], 0
        if record is None:
            yield position + 1, None
        else:
            records.append(record)
            size += len(record)
    if records:
        yield count, b"".join(records)


class _ByteStream:
    """Splits a stream of chunks into Kafka's length-prefixed records."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._buffer = b""
        self._at = 0

    def next_record(self) -> bytes | None:
        """Return the next record with its prefix, or None if it is too large to keep. Raises CorruptBatch."""
        while len(self._buffer) - self._at < _VARINT_BYTES_MAX and (chunk := next(self._chunks, None)) is not None:
            self._buffer, self._at = self._buffer[self._at :] + chunk, 0
        try:
            size, begin = kafka_batch.read_zigzag_varint(self._buffer, self._at)
        except IndexError, ValueError:
            size = begin = -1
        if size < 0:
            raise CorruptBatch("a record of a Kafka batch has no valid length")
        is_kept = size <= RAW_SIZE_MAX
        end = begin + size
        parts = []
        while end > len(self._buffer):
            if is_kept:
                parts.append(self._buffer[self._at :])
            end -= len(self._buffer)
            if (chunk := next(self._chunks, None)) is None:
                raise CorruptBatch("a record of a Kafka batch is truncated")
            self._buffer, self._at = chunk, 0
        parts.append(self._buffer[self._at : end])
        self._at = end
        return b"".join(parts) if is_kept else None
