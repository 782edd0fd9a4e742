"""Builds random logs for tests of compacted segments."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import NamedTuple

from raftmq.common.ids import Offset, ProducerId, StoreId
from raftmq.core.partition.transactions import AbortedTransaction
from raftmq.core.records.batch import (
    FLAG_TRANSACTIONAL,
    TRANSACTION_VERSION,
    make_batch,
    transaction_marker,
)
from raftmq.testing.sim.world.memory_store import MemoryStore
from raftmq.v1 import types_pb2
from tests.node.storage.build import GENERATION, NODE, LogBuilder, put, sealed

GENERATIONS = (GENERATION, 8, 9)


class Written(NamedTuple):
    """A record that is visible to consumers."""

    offset: int
    key: bytes | None
    value: bytes | None


class Log(LogBuilder):
    """Log entries in a store, and the records that compaction takes as its input."""

    def __init__(self) -> None:
        super().__init__()
        self.written: list[Written] = []
        self.aborted: list[AbortedTransaction] = []
        self.store = MemoryStore(node=NODE, store_id=StoreId(1))

    def batch(self, found: Sequence[types_pb2.Record], producer: int = 0, codec: int = 0) -> None:
        """Append a batch, which is transactional if it has a producer."""
        made = make_batch(found, codec=codec)  # type: ignore[arg-type]
        if producer:
            made.header.producer_id, made.header.flags = producer, FLAG_TRANSACTIONAL
        self.put(made.header, made.records, TRANSACTION_VERSION if producer else 1)

    def put(self, header: types_pb2.BatchHeader, payload: bytes, version: int = 1) -> None:
        wall_ms = (self.entries[-1].wall_ms if self.entries else 0) + 300
        self.entries.append(
            sealed(
                self.entries[-1] if self.entries else None, version=version, count=header.count, wall_ms=wall_ms,
                inline=header.SerializeToString(), payload=payload,
            )
        )  # fmt: skip

    def end(self, producer: int, first: int | None) -> None:
        """End a transaction. It is aborted if `first`, its first offset, is given."""
        marker = transaction_marker(ProducerId(producer), 1, 1, 0, commit=first is None)
        if first is not None:
            self.aborted.append(AbortedTransaction(ProducerId(producer), Offset(first), Offset(self.next_offset)))
        self.put(types_pb2.BatchHeader.FromString(marker.header_bytes), marker.payload, TRANSACTION_VERSION)

    def write(self) -> None:
        """Write the entries to the store, once for each of several replicas."""
        self.store.write([put(self.entries, generation) for generation in GENERATIONS])


def random_log(rng: Random, entries: int) -> Log:
    """Return a log of plain records, tombstones, keyless records and interleaved transactions."""
    log = Log()
    open_since = dict[int, int]()
    pending: dict[int, list[Written]] = {}
    for number in range(entries):
        if rng.random() < 0.1:
            log.noop()
            continue
        producer = rng.choice((0, 0, 0, 1, 2))
        if producer in open_since and rng.random() < 0.4:
            first = open_since.pop(producer)
            ended = pending.pop(producer)
            is_aborted = rng.random() < 0.5
            log.end(producer, first if is_aborted else None)
            log.written += [] if is_aborted else ended
            continue
        found = []
        for at in range(rng.choice((1, 1, 2, 7))):
            key = None if rng.random() < 0.1 else b"key %d" % rng.randint(0, 9)
            value = None if key is not None and rng.random() < 0.2 else b"%d/%d" % (number, at)
            found.append((types_pb2.Record(key=key, value=value), Written(log.next_offset + at, key, value)))
        if producer:
            open_since.setdefault(producer, log.next_offset)
        (pending.setdefault(producer, []) if producer else log.written).extend(written for _, written in found)
        log.batch([record for record, _ in found], producer, rng.choice((0, types_pb2.CODEC_LZ4)))
    for producer, first in open_since.items():
        log.end(producer, first)
    log.written.sort()
    log.write()
    return log
