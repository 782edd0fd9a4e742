"""Delays that count from the append, which make a delayed batch with a message id safe to send again.

A client computes a new delivery time in each call, so the CRC of a repeated call's records would differ from that of
the original. The leader therefore sets the delivery times itself, from the wall stamp of the entry. For a repeat, it
uses the stamp of the original entry, which gives the same bytes if the records and their delays are the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from raftmq.core.records.batch import CheckedBatch
from raftmq.core.records.log_entry import crc32c
from raftmq.errors import InvalidArgument
from raftmq.v1 import types_pb2

DELAY_MAX_MS = 100 * 366 * 24 * 3_600_000


def check_delays(delays_ms: Sequence[int], records: Sequence[types_pb2.Record]) -> None:
    """Raise InvalidArgument unless `delays_ms` is empty or has a valid delay for each of `records`."""
    if not delays_ms:
        return
    if len(delays_ms) != len(records):
        raise InvalidArgument(f"there are {len(delays_ms)} delays for {len(records)} records", field="delays_ms")
    for position, (delay_ms, record) in enumerate(zip(delays_ms, records, strict=True)):
        if delay_ms > DELAY_MAX_MS:
            raise InvalidArgument(f"must be at most {DELAY_MAX_MS}, not {delay_ms}", field=f"delays_ms[{position}]")
        if delay_ms and not record.deliver_at_ms:
            raise InvalidArgument("is required for a record with a delay", field=f"records[{position}].deliver_at_ms")


def with_delivery_times(batch: CheckedBatch, wall_ms: int) -> CheckedBatch:
    """Return `batch`, which the broker has built, with each of its delays counted from `wall_ms`."""
    record_set = types_pb2.RecordSet.FromString(batch.payload)
    for record, delay_ms in zip(record_set.records, batch.delays_ms, strict=True):
        if delay_ms:
            record.deliver_at_ms = wall_ms + delay_ms
            if record.expires_at_ms:  # a copy of the record, such as a dead letter, must still be valid
                record.deliver_at_ms = min(record.deliver_at_ms, record.expires_at_ms - 1)
    payload = record_set.SerializeToString()
    header = types_pb2.BatchHeader.FromString(batch.header_bytes)
    header.raw_size, header.crc32c = len(payload), crc32c(payload)
    return replace(batch, header_bytes=header.SerializeToString(), payload=payload, crc=header.crc32c, delays_ms=())
