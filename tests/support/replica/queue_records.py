"""Builds corrupt and highly compressed batches for tests of queue reads."""

from __future__ import annotations

import lz4.frame

from raftmq.core.records.batch import make_batch
from raftmq.v1 import types_pb2


def garbage(count: int) -> types_pb2.RecordBatch:
    """Return a batch that passes the broker's checks, but whose decompressed records are invalid."""
    batch = make_batch([types_pb2.Record(value=b"x")] * count)
    batch.header.codec = types_pb2.CODEC_LZ4
    batch.records = lz4.frame.compress(b"\xff" * batch.header.raw_size, store_size=True)
    batch.header.ClearField("crc32c")
    return batch


def compressed(mebibytes: int) -> types_pb2.RecordBatch:
    """Return a batch that decompresses to this many MiB, but takes few bytes in the log."""
    return make_batch([types_pb2.Record(value=bytes(1 << 20))] * mebibytes, codec=types_pb2.CODEC_ZSTD)
