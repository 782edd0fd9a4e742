"""Reads a raftmq cluster as the source of a mirror."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import product

from raftmq.client.client import Client
from raftmq.common import rpc_methods
from raftmq.core.records.batch import FLAG_CONTROL, PRIORITY_MAX
from raftmq.core.records.batch_pieces import decode_pieces
from raftmq.core.records.log_entry import crc32c
from raftmq.core.records.mirrored_batch import record_offsets
from raftmq.core.records.protobuf_wire import varint
from raftmq.errors import NotReady, OffsetOutOfRange, PermissionDenied, UnknownGroup, UnknownQueueGroup
from raftmq.health.types import TopicDescription
from raftmq.mirror.batch_builder import BATCH_BYTES
from raftmq.mirror.connection import MirrorConnection
from raftmq.mirror.positions import CommittedOffset, OffsetRange, QueuePosition
from raftmq.mirror.queue_calls import QueueCalls
from raftmq.mirror.rpc_helpers import map_concurrently
from raftmq.mirror.source import MirrorError, RecordSlice, SourceGroup, SourceTopic
from raftmq.settings import TOPIC_SETTINGS, QueueSettings
from raftmq.v1 import broker_pb2, groups_pb2, queue_pb2, types_pb2

_log = logging.getLogger("raftmq.mirror")

FETCH_BYTES_TOTAL = 64 * 1024 * 1024
"""The fetches of all partitions share this many bytes, within the limits of `FETCH_BYTES`."""
FETCH_BYTES = (16 * 1024, 2 * 1024 * 1024)
POLL_MS = 5_000
PEEK_MESSAGES = 1_000
NOT_COPIED = ("min_in_sync_replicas", "unused_ms", "tiered", "local_retention_ms", "local_retention_bytes")
"""`unused_ms` would delete a standby topic, because it has no consumers. The others depend on the cluster."""
APPEND_TIME = "message.timestamp.type=LogAppendTime"
_UNACKNOWLEDGED = (
    queue_pb2.MESSAGE_STATE_DELAYED,
    queue_pb2.MESSAGE_STATE_READY,
    queue_pb2.MESSAGE_STATE_LEASED,
    queue_pb2.MESSAGE_STATE_PARKED,
)


class RaftmqSource:
    """Reads the topics, records and consumer group offsets of a source raftmq cluster through a connected client."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._connection = MirrorConnection(client)
        self._partition_count = 1

    @property
    def cluster(self) -> MirrorConnection:
        return self._connection

    async def topics(self, is_selected: Callable[[str], bool]) -> list[SourceTopic]:
        topics = [topic for topic in await self._client.admin.list_topics() if is_selected(topic.name)]
        self._partition_count = max(1, sum(len(topic.partitions) for topic in topics))
        queue_groups: dict[str, dict[str, QueueSettings]] = {}
        policies: dict[str, list[tuple[str, bool]]] = {}
        for group in await self._client.queues.list_groups():
            policies[group.topic] = [(group.policy, False), (group.operator_policy, True)]
            queue_groups.setdefault(group.topic, {})[group.group] = group.settings
        return [
            replace(
                self._to_source_topic(topic, queue_groups.get(topic.name, {})), policies=policies.get(topic.name, ())
            )
            for topic in topics
        ]

    def _to_source_topic(self, topic: TopicDescription, queue_groups: Mapping[str, QueueSettings]) -> SourceTopic:
        settings = {
            setting.name: getattr(topic, setting.name) for setting in TOPIC_SETTINGS if setting.name not in NOT_COPIED
        }
        configs = topic.kafka_settings.split()
        settings["kafka_settings"] = " ".join(config for config in configs if config != APPEND_TIME)
        identity = f"raftmq cluster {self._client.cluster_id}, topic id {topic.topic_id}"
        return SourceTopic(
            topic.name,
            identity,
            len(topic.partitions),
            settings,
            queue_groups,
            topic.topic_id,
            APPEND_TIME in configs,
            added_partitions=sum(partition.is_added for partition in topic.partitions),
        )

    async def bounds(self, topic: SourceTopic, partitions: Collection[int]) -> Mapping[int, OffsetRange]:
        return await self._connection.bounds(topic.name, topic.topic_id, partitions)

    async def read(self, topic: SourceTopic, partition: int, offset: int) -> AsyncGenerator[RecordSlice]:
        """Yield a source partition's records from `offset` on, until its leader changes or the offset is out of range.

        A new leader ends the read because a forced recovery may have truncated the log.
        """
        epoch = None
        while True:
            least, most = FETCH_BYTES
            max_bytes = min(max(FETCH_BYTES_TOTAL // self._partition_count, least), most)
            try:
                fetched = await self._connection.fetch(
                    topic.name, topic.topic_id, partition, offset, max_bytes, POLL_MS
                )
            except OffsetOutOfRange:
                return
            if epoch not in (None, fetched.header.leader_epoch):
                return
            epoch = fetched.header.leader_epoch
            for source_slice in _decode_into_slices(topic, partition, fetched, offset):
                yield source_slice
            offset = fetched.next_offset

    async def retained_queue_messages(self, topic: SourceTopic, partition: int, first: int, end: int) -> RecordSlice:
        """Return the scheduled, in-flight and dead-lettered messages that the source's work queues (queue groups) still
        keep after their offsets were deleted from the log.

        Each state is listed separately, so a message that changes its state meanwhile can be missed. A second pass
        makes that unlikely.
        """
        records_by_offset: dict[int, bytes] = {}
        for _, group, state in product(range(2), topic.queue_groups, _UNACKNOWLEDGED):
            request = queue_pb2.PeekRequest(
                topic=topic.name, group=group, partition=partition, state=state, offset=first, max_messages=1
            )
            while request.offset < end:
                peeked = await self._connection.read(rpc_methods.PEEK, request)
                for message in peeked.messages:
                    if message.offset < end and message.HasField("record"):
                        records_by_offset[message.offset] = _encode_source_record(
                            topic, message.record, message.append_time_ms
                        )
                request.offset = peeked.messages[-1].offset + 1 if peeked.messages else end
                request.max_messages = PEEK_MESSAGES
        offsets = sorted(records_by_offset)
        records = [records_by_offset[offset] for offset in offsets]
        priorities = (record.priority for record in types_pb2.RecordSet.FromString(b"".join(records)).records)
        return RecordSlice(end, offsets, records, min(max(priorities, default=0), PRIORITY_MAX))

    async def consumer_groups(self, topics: Collection[str]) -> list[SourceGroup]:
        async def describe(group: groups_pb2.GroupListing) -> SourceGroup:
            commits: dict[tuple[str, int], CommittedOffset] = {}
            try:
                commits = await self._connection.committed_offsets(group.group)
            except UnknownGroup:
                pass
            except PermissionDenied as error:
                return SourceGroup(group.group, False, {}, error.message, is_forbidden=True)
            mirrored = {key: commit for key, commit in commits.items() if key[0] in topics}
            return SourceGroup(group.group, group.members > 0, mirrored)

        request = groups_pb2.ListConsumerGroupsRequest()
        listed = await self._connection.read(rpc_methods.LIST_CONSUMER_GROUPS, request)
        return await map_concurrently(listed.groups, describe)

    def queue(self, topic: SourceTopic, partition: int, group: str) -> QueueCalls:
        return QueueCalls(self._connection, topic.name, topic.topic_id, partition, group)

    async def queue_positions(self, topic: SourceTopic) -> Mapping[int, Mapping[str, QueuePosition]]:
        counts: dict[int, dict[str, queue_pb2.QueueCounts]] = {}
        for group in topic.queue_groups:
            with suppress(UnknownQueueGroup):
                request = queue_pb2.DescribeGroupRequest(topic=topic.name, group=group)
                for counted in (await self._connection.read(rpc_methods.DESCRIBE_GROUP, request)).partitions:
                    counts.setdefault(counted.partition, {})[group] = counted
        # Queue groups are found by the topic's name. This fails if the name belongs to a new topic by now.
        if counts:
            await self.bounds(topic, counts.keys())
        if any(len(counts.get(number, ())) < len(topic.queue_groups) for number in range(topic.partitions)):
            raise NotReady(f"the source has not reported the offsets of all queue groups of topic {topic.name}")
        return {
            number: {
                group: QueuePosition(counted.lowest_unfinished, counted.done_after_unfinished, counted.parked)
                for group, counted in groups.items()
            }
            for number, groups in counts.items()
        }


def _decode_into_slices(
    topic: SourceTopic, partition: int, fetched: broker_pb2.FetchResponse, offset: int
) -> Iterator[RecordSlice]:
    """Decode the records of a fetch response from `offset` on, in chunks, because decompressed batches may be large.

    Malformed records are reported, and become a gap.
    """
    source_slice = RecordSlice(offset)
    size = 0
    for stored in fetched.batches:
        if stored.header.flags & FLAG_CONTROL:
            continue
        if crc32c(stored.records) != stored.header.crc32c:
            raise MirrorError(
                f"the batch at offset {stored.base_offset} of {topic.name}/{partition} cannot be read in the source: "
                "the batch's checksum does not match",
                "delete it in the source with 'raftmq topic delete-records', and continue with --skip-deleted",
            )
        stored.header.keeps_nulls = True
        for piece in decode_pieces(stored.header, stored.records, offset - stored.base_offset):
            base = stored.base_offset + piece.first
            if piece.error:
                last = stored.base_offset + piece.end - 1
                text = "%s/%d: not copying the malformed records at offsets %d to %d: %s"
                _log.warning(text, topic.name, partition, base, last, piece.error)
                continue
            if size >= BATCH_BYTES:
                yield source_slice
                source_slice = RecordSlice(source_slice.end)
                size = 0
            records = piece.record_set.records[:]
            for at, record in zip(record_offsets(stored.header, records, base), records, strict=True):
                if at >= offset:
                    source_slice.offsets.append(at)
                    source_slice.records.append(_encode_source_record(topic, record, stored.append_time_ms))
                    source_slice.end = at + 1
            source_slice.priority, size = max(source_slice.priority, stored.header.priority), size + len(piece.raw)
    source_slice.end = max(source_slice.end, fetched.next_offset)
    yield source_slice


def _encode_source_record(topic: SourceTopic, record: types_pb2.Record, append_time_ms: int) -> bytes:
    """Serialize a source record for copying, and preserve its original append time."""
    record.ClearField("offset_delta")
    if topic.uses_append_time:
        record.timestamp_ms = append_time_ms
    if not record.source_append_time_ms:
        record.source_append_time_ms = append_time_ms
    encoded = record.SerializeToString()
    return b"\x0a" + varint(len(encoded)) + encoded
