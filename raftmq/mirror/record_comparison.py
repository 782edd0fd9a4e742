"""Compares the records of two clusters."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import NamedTuple

from raftmq.core.records.header_signatures import SEAL_HEADERS
from raftmq.core.records.kafka_batch import timestamp_of
from raftmq.mirror.batch_builder import parse_record
from raftmq.mirror.source import MirrorError, MirrorSource, SourceTopic
from raftmq.v1 import types_pb2


def is_same_record(source: types_pb2.Record, copy: types_pb2.Record, own_append_time_ms: int = 0) -> bool:
    """Return whether two records have the same key, value, headers and timestamp. Seals differ between clusters.

    After a failback, either record may be the original. It has no `source_append_time_ms`, and with LogAppendTime its
    copy has its append time as the timestamp. Times are compared in seconds, because log compaction rounds them.
    """
    if _comparable_content(source) != _comparable_content(copy):
        return False
    source_ms = source.source_append_time_ms
    own_ms = copy.source_append_time_ms or (own_append_time_ms if source_ms else 0)
    if timestamp_of(source, 0) // 1000 == timestamp_of(copy, own_ms) // 1000:
        return True
    has_append_time = source.timestamp_ms == source_ms or copy.timestamp_ms == own_ms
    return bool(source_ms) and has_append_time and source_ms // 1000 == own_ms // 1000


def _comparable_content(record: types_pb2.Record) -> tuple[object, ...]:
    headers = [(header.name, header.value) for header in record.headers if header.name not in SEAL_HEADERS]
    return record.key, record.value, headers


class TopicReader(NamedTuple):
    """One cluster's side of a topic."""

    source: MirrorSource
    topic: SourceTopic

    async def records(self, partition: int, first: int, end: int) -> AsyncGenerator[tuple[int, types_pb2.Record]]:
        """Yield the committed records in the offsets [`first`, `end`), in order, with their offsets. They include the
        messages that queue groups hold outside the log.
        """
        while first < end:
            bounds = (await self.source.bounds(self.topic, [partition]))[partition]
            if bounds.end < end:
                raise MirrorError(f"{self.topic.name}/{partition} was truncated while it was being read")
            if first < bounds.start:
                held = await self.source.retained_queue_messages(self.topic, partition, first, min(bounds.start, end))
                for offset, encoded in zip(held.offsets, held.records, strict=True):
                    yield offset, parse_record(encoded)
                first = bounds.start
                continue
            async with aclosing(self.source.read(self.topic, partition, first)) as slices:
                async for source_slice in slices:
                    for offset, encoded in zip(source_slice.offsets, source_slice.records, strict=True):
                        if offset < end:
                            yield offset, parse_record(encoded)
                    if (first := source_slice.end) >= end:
                        return


class UnmatchedRecord(NamedTuple):
    """A record of the old cluster that the new one does not have."""

    partition: int
    offset: int
    record: types_pb2.Record
    has_diverged: bool
    """Whether the new cluster never had it. Otherwise it has removed it, for example by retention."""


async def unmatched_records(
    old: TopicReader, new: TopicReader, partition: int, offsets: range, shared_end: int
) -> AsyncGenerator[UnmatchedRecord]:
    """Yield each record of `old` within `offsets`, unless `new` has the same record at the same offset.

    From `shared_end` on, both sides were written independently, so even equal records are different messages.
    """
    old_records = old.records(partition, offsets.start, offsets.stop)
    new_records = new.records(partition, offsets.start, min(offsets.stop, shared_end))
    at = -1
    other = types_pb2.Record()
    async with aclosing(old_records), aclosing(new_records):
        async for offset, record in old_records:
            while at < offset:
                try:
                    at, other = await anext(new_records)
                except StopAsyncIteration:
                    at = offsets.stop
            if at != offset:
                yield UnmatchedRecord(partition, offset, record, has_diverged=offset >= shared_end)
            elif not is_same_record(other, record):
                yield UnmatchedRecord(partition, offset, record, has_diverged=True)
