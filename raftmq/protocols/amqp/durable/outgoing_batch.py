"""The messages that a durable queue stores together. They share their bodies with other queues until an attempt."""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate, chain
from operator import itemgetter

from raftmq.core.records.batch import BrokerBuiltBatch, build_broker_batch
from raftmq.v1 import types_pb2

Item = tuple[tuple[bytes, ...], int, int, bytes | None]
"""The parts of a serialized record, their total size, and the record's priority and key."""
_parts_of, size_of, _priority_of = map(itemgetter, range(3))


class OutgoingBatch:
    __slots__ = ("items", "may_be_stored", "size")

    def __init__(self, items: list[Item], size: int) -> None:
        self.items = items
        self.size = size
        self.may_be_stored = False
        """Whether an attempt has had an unknown outcome."""

    def build(self) -> BrokerBuiltBatch:
        """Copy the records into a batch, which has the same content each time."""
        header = types_pb2.BatchHeader(count=len(self.items), priority=max(map(_priority_of, self.items)))
        return build_broker_batch(header, b"".join(chain.from_iterable(map(_parts_of, self.items))))


def split_into_batches(items: list[Item], batch_bytes: int) -> list[OutgoingBatch]:
    """Split `items` into batches of up to `batch_bytes`, or of one larger record."""
    ends = list(accumulate(map(size_of, items), initial=0))
    batches: list[OutgoingBatch] = []
    first = 0
    while first < len(items):
        end = max(first + 1, bisect_right(ends, ends[first] + batch_bytes) - 1)
        batches.append(OutgoingBatch(items[first:end], ends[end] - ends[first]))
        first = end
    return batches
