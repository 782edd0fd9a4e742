"""Builds corrupt and highly compressed batches for tests of queue reads."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import lz4.frame

from raftmq.core.records.batch import make_batch
from raftmq.node.broker import batch_checker
from raftmq.v1 import types_pb2


def garbage(count: int) -> types_pb2.RecordBatch:
    """Return a batch that has a valid header and frame, but whose decompressed records are invalid."""
    batch = make_batch([types_pb2.Record(value=b"x")] * count)
    batch.header.codec = types_pb2.CODEC_LZ4
    batch.records = lz4.frame.compress(b"\xff" * batch.header.raw_size, store_size=True)
    batch.header.ClearField("crc32c")
    return batch


@contextmanager
def unchecked_appends() -> Iterator[None]:
    """Let this process's nodes store batches without checking their records, as releases up to 0.8 did."""
    with patch.object(batch_checker, "_check_if_small", return_value=True):
        yield


def compressed(mebibytes: int) -> types_pb2.RecordBatch:
    """Return a batch that decompresses to this many MiB, but takes few bytes in the log."""
    return make_batch([types_pb2.Record(value=bytes(1 << 20))] * mebibytes, codec=types_pb2.CODEC_ZSTD)
