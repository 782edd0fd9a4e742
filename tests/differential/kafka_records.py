"""Writes and reads record batches with kafka-python, so that the tests do not rely on raftmq's own record format."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.differential.kafka_sequences import EPOCH_MS, YEAR_MS, Record
from tests.support.kafka.batches import CODECS, DefaultRecordBatchBuilder, MemoryRecords

NOW = "now"


@dataclass
class Producer:
    """The identity of a producer, and its next sequence in each partition."""

    id: int = -1
    epoch: int = -1
    sequences: dict[int, int] = field(default_factory=dict)
    last_batches: dict[int, bytes] = field(default_factory=dict)
    """The last batch that each partition has accepted."""


def write_batch(
    records: Sequence[Record], codec: str, producer: Producer, sequence: int, *, transactional: bool
) -> bytes:
    builder = DefaultRecordBatchBuilder(2, CODECS[codec], transactional, producer.id, producer.epoch, sequence, 2**24)
    for offset, record in enumerate(records):
        assert builder.append(offset, *record)
    return bytes(builder.build())


def visible_time(timestamp: int) -> int | str:
    """Return a timestamp, or `NOW` if it comes from a broker's clock."""
    return NOW if timestamp > EPOCH_MS + YEAR_MS else timestamp


def read_records(partition: Any) -> Iterator[tuple[int, tuple[Any, ...] | None]]:
    """Yield the offset and the content of each record in a fetched partition.

    The content is None for what a consumer skips: transaction markers, and the records of aborted transactions.
    """
    upcoming = sorted((one.first_offset, one.producer_id) for one in partition.aborted_transactions or ())
    aborted: set[int] = set()
    batches = MemoryRecords(partition.records or b"")
    while (batch := batches.next_batch()) is not None:
        assert batch.validate_crc()
        while upcoming and upcoming[0][0] <= batch.last_offset:
            aborted.add(upcoming.pop(0)[1])
        is_skipped = batch.is_control_batch or (batch.is_transactional and batch.producer_id in aborted)
        if batch.is_control_batch:
            aborted.discard(batch.producer_id)
        for record in batch:
            content = visible_time(record.timestamp), record.timestamp_type, record.key, record.value, record.headers
            yield record.offset, None if is_skipped else content
