"""Builds batches of a fixed record size for tests of depth limits."""

from __future__ import annotations

from raftmq.core.records.batch import CheckedBatch, check_batch, make_batch
from raftmq.v1 import types_pb2

SIZE = 100
"""Bytes of a payload in these logs."""


def batch(count: int = 1, priority: int = 0) -> CheckedBatch:
    records = [types_pb2.Record(value=b"x" * SIZE, priority=priority) for _ in range(count)]
    return check_batch(make_batch(records), max_batch_bytes=1 << 20)
