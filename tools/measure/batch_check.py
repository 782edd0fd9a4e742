"""Measures the CPU time that the check of a batch's records takes: ``python -m tools.measure.batch_check``."""

from __future__ import annotations

import json
import time
from random import Random

from kafka.record.memory_records import MemoryRecordsBuilder

from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import make_batch
from raftmq.core.records.record_check import check_decodable
from raftmq.v1 import types_pb2

KAFKA_CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
SHAPES = ((100, 150), (100, 9_000), (1_000, 900))
"""The size of a value in bytes, and the number of records in a batch."""


def values_of(size: int, count: int) -> list[bytes]:
    rng = Random(0)
    rows = ([{"id": rng.randrange(10**6), "state": "paid"} for _ in range(size // 20)] for _ in range(count))
    return [json.dumps(row).encode()[:size] for row in rows]


def batches_of(values: list[bytes]) -> dict[str, types_pb2.RecordBatch]:
    batches = {}
    for number, name in enumerate(KAFKA_CODECS):
        builder = MemoryRecordsBuilder(magic=2, compression_type=number, batch_size=2**21)
        for value in values:
            builder.append(timestamp=1_700_000_000_000, key=None, value=value)
        builder.close()
        batches[f"Kafka {name}"] = kafka_batch.read_batch(bytes(builder.buffer()))
    records = [types_pb2.Record(value=value) for value in values]
    batches["gRPC lz4"] = make_batch(records, codec=types_pb2.CODEC_LZ4)
    batches["gRPC zstd"] = make_batch(records, codec=types_pb2.CODEC_ZSTD)
    return batches


def cpu_us(batch: types_pb2.RecordBatch) -> float:
    """Return the least of 30 measurements."""
    header, payload = batch.header, batch.records
    times = []
    for _ in range(30):
        began = time.process_time()
        check_decodable(header, payload, lambda: None)
        times.append(time.process_time() - began)
    return 1e6 * min(times)


def main() -> None:
    for size, count in SHAPES:
        for name, batch in batches_of(values_of(size, count)).items():
            print(f"{count:>5} records of {size:>4} bytes  {name:<13} {cpu_us(batch):>7,.0f} µs")


if __name__ == "__main__":
    main()
