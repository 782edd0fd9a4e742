"""Helpers that fill a partition and read from a consumer."""

from __future__ import annotations

from raftmq.client import Consumer
from raftmq.core.records.batch import make_batch
from raftmq.v1 import types_pb2
from tests.support.client.cluster import Partition


def fill(partition: Partition, batches: int, size: int = 3) -> list[bytes]:
    """Append the given number of batches with the given number of records each. The values are their offsets."""
    end = partition.end + batches * size
    for first in range(partition.end, end, size):
        partition.append(make_batch([types_pb2.Record(value=b"%d" % (first + i)) for i in range(size)]))
    return [b"%d" % offset for offset in range(end)]


async def take(consumer: Consumer, count: int) -> list[bytes | None]:
    return [(await anext(consumer)).value for _ in range(count)]
