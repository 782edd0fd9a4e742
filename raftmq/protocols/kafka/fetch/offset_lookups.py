"""ListOffsets and OffsetForLeaderEpoch."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from raftmq.common import rpc_methods
from raftmq.common.ids import GroupId, Offset
from raftmq.core.records import kafka_batch
from raftmq.errors import DeadlineExceeded, RaftmqError
from raftmq.node.client_context import CALL_MS, BatchRow, NodeAccess, Visibility
from raftmq.protocols.kafka.admin.topic_configs import max_timestamp_ahead_ms, uses_log_append_time
from raftmq.protocols.kafka.each_partition import map_partitions
from raftmq.protocols.kafka.fetch.leader_epochs import find_end_of_era, precedes_recovery
from raftmq.protocols.kafka.fetch.timestamp_search import (
    MaxTimestampFinder,
    TimeIndexes,
    find_first_record_since,
    find_last_batch,
)
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import ErrorCode, fetch_error_code
from raftmq.v1 import broker_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


LATEST, EARLIEST, NEWEST = -1, -2, -3
"""The timestamps with a special meaning in ListOffsets."""
READ_COMMITTED = 1
"""The isolation level that hides the records of open transactions."""


class OffsetLookups:
    """Handles ListOffsets and OffsetForLeaderEpoch."""

    def __init__(self, node: NodeAccess) -> None:
        self._node = node
        self._max_timestamp_finder = MaxTimestampFinder()
        self._time_indexes = TimeIndexes()

    async def list_offsets(self, request: request_types.ListOffsets, _version: int, session: KafkaSession) -> Response:
        is_committed = request.isolation_level == READ_COMMITTED

        async def lookup(topic: str, partition: request_types.ListOffsetsTopicPartition) -> Response:
            index = partition.partition_index
            at = partition.timestamp
            if at < NEWEST:
                return {"partition_index": index, "error_code": ErrorCode.UNSUPPORTED_VERSION}
            try:
                wanted = broker_pb2.ListOffsetsRequest(topic=topic, partitions=[index])
                (bounds,) = (await session.call(rpc_methods.LIST_OFFSETS, wanted)).partitions
                response = {"partition_index": index, "leader_epoch": min(bounds.leader_epoch, kafka_batch.EPOCH_MAX)}
                if is_committed:  # read_committed ends at the last stable offset
                    bounds.high_watermark = bounds.last_stable_offset
                if at in (LATEST, EARLIEST):
                    return response | {"offset": bounds.high_watermark if at == LATEST else bounds.log_start_offset}
                offset_and_time = await self._find_by_timestamp(topic, bounds, at)
            except RaftmqError as error:
                return {"partition_index": index, "error_code": fetch_error_code(error)}
            if offset_and_time is None or offset_and_time[0] >= bounds.high_watermark:
                return response
            return response | {"offset": offset_and_time[0], "timestamp": offset_and_time[1]}

        return {"topics": await map_partitions(request.topics, "partitions", lookup)}

    async def _find_by_timestamp(
        self, topic: str, bounds: broker_pb2.PartitionOffsets, at_ms: int
    ) -> tuple[Offset, int] | None:
        """Find a record by timestamp for ListOffsets, and return its offset and timestamp, or None if there is none.

        This is the first record at or after `at_ms` or, if `at_ms` is `NEWEST`, the one with the highest timestamp.
        Raise NotLeader if another node leads the partition.
        """
        topic_record = self._node.topic(topic)
        group = self._node.partition(topic_record, bounds.partition).group
        read = partial(self._read, group)
        by_log = uses_log_append_time(topic_record.settings.kafka_settings)

        start = Offset(bounds.log_start_offset)
        end = Offset(bounds.high_watermark)
        try:
            async with asyncio.timeout(CALL_MS / 1000):
                if at_ms == NEWEST and not by_log:
                    return await self._max_timestamp_finder.find(group, read, start, end)
                if at_ms == NEWEST:
                    last = await find_last_batch(read, start, end)
                    at_ms = 0 if last is None else last.wall_ms
                index = self._time_indexes.of(group)
                ahead_ms = max_timestamp_ahead_ms(topic_record.settings.kafka_settings)
                return await find_first_record_since(
                    read, start, end, at_ms, by_log=by_log, index=index, ahead_ms=ahead_ms
                )
        except TimeoutError:
            raise DeadlineExceeded("the search for an offset by timestamp timed out") from None

    async def _read(self, group: GroupId, offset: Offset, max_bytes: int) -> Sequence[BatchRow]:
        local_partitions = self._node.partitions
        return (await local_partitions.fetch(group, offset, max_bytes, 1, 0, Visibility.ALL, is_traffic=False)).batches

    async def _find_end_offset(self, topic: str, bounds: broker_pb2.PartitionOffsets, leader_epoch: int) -> Offset:
        end = Offset(bounds.high_watermark)
        if not precedes_recovery(leader_epoch, bounds.leader_epoch):
            return end
        read = partial(self._read, self._node.partition(self._node.topic(topic), bounds.partition).group)
        try:
            async with asyncio.timeout(CALL_MS / 1000):
                return await find_end_of_era(read, Offset(bounds.log_start_offset), end, leader_epoch)
        except TimeoutError:
            raise DeadlineExceeded("the search for the end of a leader epoch timed out") from None

    async def offset_for_leader_epoch(
        self, request: request_types.OffsetForLeaderEpoch, _version: int, session: KafkaSession
    ) -> Response:
        """Return where the first forced recovery after each epoch has cut the log, or else the high watermark."""

        async def lookup(topic: str, partition: request_types.OffsetForLeaderEpochTopicPartition) -> Response:
            index = partition.partition
            try:
                wanted = broker_pb2.ListOffsetsRequest(topic=topic, partitions=[index])
                (bounds,) = (await session.call(rpc_methods.LIST_OFFSETS, wanted)).partitions
                end = await self._find_end_offset(topic, bounds, partition.leader_epoch)
            except RaftmqError as error:
                return {"partition": index, "error_code": fetch_error_code(error)}
            return {"partition": index, "leader_epoch": partition.leader_epoch, "end_offset": end}

        return {"topics": await map_partitions(request.topics, "partitions", lookup, name="topic")}
