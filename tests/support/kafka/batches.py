"""Builds Kafka record batches with kafka-python."""

from __future__ import annotations

import warnings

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
