"""Measures the record values in appended batches, for work queues (queue groups) whose backlog limit counts only the
size of values. This module does no I/O.

A group knows the sizes of the records that it has enqueued. A limit that rejects producers must also count the newest
batches, which are not enqueued yet, so the leader records their sizes when it admits them.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import NamedTuple

from raftmq.core.records.batch import CheckedBatch, decode_records_lazily
from raftmq.errors import CorruptBatch
from raftmq.v1 import types_pb2


def value_bytes_of(batch: CheckedBatch) -> int:
    """Return the total size of the values in `batch`, or the size of its payload if it cannot be decoded."""
    try:
        records = decode_records_lazily(types_pb2.BatchHeader.FromString(batch.header_bytes), batch.payload)
    except CorruptBatch:
        return len(batch.payload)
    return sum(len(record.value) for record in records)


class _Batch(NamedTuple):
    first: int
    end: int
    size: int
    total: int
    """The size of this batch and of all earlier tracked batches."""


class AppendedValueSizes:
    """Tracks the total size of the record values in each appended batch, until every work queue (queue group) has read
    the batch from the log.
    """

    def __init__(self) -> None:
        self._batches: list[_Batch] = []

    def add(self, first: int, count: int, size: int) -> None:
        total = self._batches[-1].total if self._batches else 0
        self._batches.append(_Batch(first, first + count, size, total + size))

    def forget(self, below: int) -> None:
        """Forget the batches that end at or before `below`."""
        del self._batches[: self._batch_index_of(below)]

    def since(self, offset: int, end: int) -> tuple[int, int]:
        """Return the first tracked offset at or after `offset`, and the total size of the record values from there on.

        Return `end` and 0 if there is no such offset. A partly included batch counts in proportion.
        """
        at = self._batch_index_of(offset)
        if at == len(self._batches):
            return end, 0
        batch = self._batches[at]
        first = max(offset, batch.first)
        part = batch.size * (batch.end - first) // (batch.end - batch.first)
        return first, part + self._batches[-1].total - batch.total

    def _batch_index_of(self, offset: int) -> int:
        return bisect_right(self._batches, offset, key=lambda batch: batch.end)
