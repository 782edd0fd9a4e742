"""The requests that a mirror sends to the destination cluster, which holds the mirrored topics."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from raftmq.common import rpc_methods
from raftmq.core.records.batch import FLAG_CONTROL, decode_records_lazily
from raftmq.core.records.mirrored_batch import record_offsets
from raftmq.errors import OffsetOutOfRange
from raftmq.health.types import TopicDescription
from raftmq.mirror.batch_builder import BATCH_BYTES, Append
from raftmq.mirror.connection import MirrorConnection
from raftmq.mirror.positions import OffsetRange
from raftmq.mirror.source import SourceTopic
from raftmq.settings import TOPIC_SETTINGS
from raftmq.v1 import admin_pb2, mirrors_pb2, types_pb2


class LastRecord(NamedTuple):
    offset: int
    record: types_pb2.Record
    append_time_ms: int


class Destination(MirrorConnection):
    """Creates, fills and promotes mirrored topics. Writes name the topic's id, so none reaches a recreated topic."""

    async def create(self, source: SourceTopic, replication_factor: int) -> None:
        request = admin_pb2.CreateTopicRequest(
            name=source.name,
            partitions=source.partitions - source.added_partitions,
            replication_factor=replication_factor,
            mirror_source=source.identity,
        )
        TOPIC_SETTINGS.write(source.settings, request)
        await self.write(rpc_methods.CREATE_TOPIC, request)

    async def alter(self, topic: TopicDescription, source: SourceTopic) -> None:
        """Add partitions to the mirrored `topic` if `source` has more, and otherwise copy the settings of `source`.

        These are separate requests, so that a rejected setting does not keep records from being copied.

        Raises UnexpectedVersion if the topic has changed since it was described, for example by a promotion.
        """
        changes = {name: value for name, value in source.settings.items() if getattr(topic, name) != value}
        request = admin_pb2.AlterTopicRequest(name=topic.name, expected_version=topic.version)
        if source.partitions > len(topic.partitions):
            request.partitions = source.partitions
        else:
            TOPIC_SETTINGS.write(changes, request)
        if changes or request.partitions:
            await self.write(rpc_methods.ALTER_TOPIC, request)

    async def last_record(self, topic: TopicDescription, partition: int, bounds: OffsetRange) -> LastRecord | None:
        """Return a mirrored partition's last record within the offsets `bounds`, or None if there is none.

        The search goes back in growing steps to get past offsets without records.
        """
        end = bounds.end
        step = 1
        with suppress(OffsetOutOfRange):  # retention has just removed the rest
            while end > bounds.start:
                first = max(bounds.start, end - step)
                if record := await self._last_record_between(topic, partition, first, end):
                    return record
                end, step = first, step * 16
        return None

    async def _last_record_between(
        self, topic: TopicDescription, partition: int, first: int, end: int
    ) -> LastRecord | None:
        last = None
        while first < end:
            fetched = await self.fetch(topic.name, topic.topic_id, partition, first, BATCH_BYTES)
            for stored in reversed(fetched.batches):
                if not stored.header.flags & FLAG_CONTROL and stored.base_offset < end:
                    stored.header.keeps_nulls = True  # as the source reads it
                    records = decode_records_lazily(stored.header, stored.records)
                    offset = record_offsets(stored.header, records, stored.base_offset)[-1]
                    last = LastRecord(offset, records[-1], stored.append_time_ms)
                    break
            first = fetched.next_offset
        return last

    async def append(self, topic: TopicDescription, partition: int, append: Append, source_end: int) -> None:
        """Append records, or a range of offsets without records, to a mirrored partition. Raises UnexpectedOffset if
        the partition does not end at `append.base_offset`, for example if this retries an append that succeeded.
        """
        request = mirrors_pb2.AppendMirroredRequest(
            topic=topic.name,
            topic_id=topic.topic_id,
            partition=partition,
            base_offset=append.base_offset,
            end_offset=append.end_offset,
            batch=append.batch,
            source_end_offset=source_end,
            mirror_source=topic.mirror_source,
        )
        await self.call_leader(topic.name, partition, rpc_methods.APPEND_MIRRORED, request)

    async def report_progress(
        self,
        topic: TopicDescription,
        partition: int,
        source_end: int,
        queues: Mapping[str, int],
        failed_groups: int = 0,
        comparison: mirrors_pb2.Comparison | None = None,
    ) -> None:
        request = mirrors_pb2.ReportSourceRequest(
            topic=topic.name,
            topic_id=topic.topic_id,
            partition=partition,
            source_end_offset=source_end,
            queue_positions=[mirrors_pb2.QueuePosition(group=group, offset=at) for group, at in queues.items()],
            failed_groups=failed_groups,
            comparison=comparison,
        )
        await self.call_leader(topic.name, partition, rpc_methods.REPORT_SOURCE, request)

    async def describe(self, topic: str) -> mirrors_pb2.DescribeMirrorResponse:
        return await self.read(rpc_methods.DESCRIBE_MIRROR, mirrors_pb2.DescribeMirrorRequest(topic=topic))

    async def promote(self, topic: str, topic_id: int = 0) -> None:
        request = mirrors_pb2.PromoteTopicRequest(topic=topic, topic_id=topic_id)
        await self.read(rpc_methods.PROMOTE_TOPIC, request)
