"""Builds Kafka record batches with kafka-python."""

from __future__ import annotations

import warnings

import pytest

from raftmq.core.records import batch_pieces, kafka_batch, kafka_compression
from raftmq.core.records.log_entry import crc32c

with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)  # kafka-python reads its schemas by an old function
    from kafka.record.default_records import DefaultRecordBatchBuilder as DefaultRecordBatchBuilder
    from kafka.record.memory_records import MemoryRecords as MemoryRecords
    from kafka.record.memory_records import MemoryRecordsBuilder

CODECS = {"none": 0, "gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4}
RECORDS = [
    (b"key", b"value", [("h", b"1"), ("empty", b"")]),
    (None, b"", []),
    (b"", None, []),
    (b"\xff" * 300, b"text " * 100, [("Grüße", b"\0")]),
]


def batch_of(codec: str = "none", *, records=RECORDS, **producer: int) -> bytes:
    """Return a record batch as kafka-python encodes it."""
    builder = MemoryRecordsBuilder(magic=2, compression_type=CODECS[codec], batch_size=2**21)
    if producer:
        builder.set_producer_state(producer["id"], producer["epoch"], producer["sequence"], False)
    for number, (key, value, headers) in enumerate(records):
        assert builder.append(timestamp=1_700_000_000_000 + number, key=key, value=value, headers=headers)
    builder.close()
    return bytes(builder.buffer())


def with_payload(payload: bytes) -> bytes:
    """Return a batch with any payload, whose length and checksum are right."""
    return kafka_batch.encode_batch_prefix(0, -1, payload, crc32c(payload)) + payload


def lower_kafka_size_limit(monkeypatch: pytest.MonkeyPatch, size_max: int) -> None:
    """Make batches that decompress to more than `size_max` too large to decode at once."""
    monkeypatch.setattr(kafka_compression, "RAW_SIZE_MAX", size_max)
    monkeypatch.setattr(kafka_compression, "CHUNK_BYTES", size_max // 13)
    monkeypatch.setattr(batch_pieces, "RAW_SIZE_MAX", size_max)
    monkeypatch.setattr(batch_pieces, "PIECE_BYTES", size_max // 4)
