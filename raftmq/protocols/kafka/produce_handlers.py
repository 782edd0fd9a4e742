"""Produce, ListOffsets and OffsetForLeaderEpoch."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from raftmq.common import rpc_methods
from raftmq.common.ids import Offset
from raftmq.core.metadata.feature_gates import KAFKA, KAFKA_NULLS
from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import (
    FLAG_TRANSACTIONAL,
    HEADER_BYTES,
    TIMESTAMP_MAX_MS,
    open_record_set,
    open_records,
    seal_batch,
)
from raftmq.errors import DeadlineExceeded, KeyRequired, RaftmqError, UnknownProducer
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.net.event_loop_fairness import in_turn
from raftmq.node.replica.partition_reader import Visibility
from raftmq.protocols.client_context import CALL_MS
from raftmq.protocols.kafka.batch_merging import Appended, Appends
from raftmq.protocols.kafka.errors import CloseConnection, ErrorCode, code_of, reading_code
from raftmq.protocols.kafka.session import PendingStarts, Response, Session
from raftmq.protocols.kafka.timestamp_search import NewestRecords, TimeIndexes, first_since, last_batch
from raftmq.protocols.kafka.topic_configs import has_time_of_append, timestamp_ahead_ms
from raftmq.protocols.kafka.transactions import PRODUCE_ENLISTS_FROM, transaction_of
from raftmq.protocols.kafka.unknown_producers import ProducerKey, UnknownProducers
from raftmq.v1 import broker_pb2, types_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka import request_types


ACKS = {-1: types_pb2.ACKS_ALL, 0: types_pb2.ACKS_NONE, 1: types_pb2.ACKS_LEADER}
ACKS_WAIT_MAX_MS = 120_000
LATEST, EARLIEST, NEWEST = -1, -2, -3
"""The timestamps with a special meaning in ListOffsets."""
READ_COMMITTED = 1
"""The isolation level that hides the records of open transactions."""
FEW, FEW_BYTES = 16, 16 * 1024
AT_ONCE = 1_000
"""The number of a request's partitions that start together. No producer sends more, so its batches start in order."""
_BACKPRESSURE = (ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.POLICY_VIOLATION)
"""The errors of a full partition. New metadata would not help, and closing the connection would lose more records."""


class RecordHandlers:
    """Handles Produce, ListOffsets and OffsetForLeaderEpoch."""

    def __init__(self, view: MetadataView) -> None:
        self._view = view
        self._appends = Appends(view)
        self._unknown = UnknownProducers()
        self._newest = NewestRecords()
        self._indexes = TimeIndexes()

    # -- Produce -----------------------------------------------------------------------------------------------------

    async def produce(self, request: request_types.Produce, version: int, session: Session) -> Response | None:
        append = partial(self._append, request, version, session)
        responses = await each_partition(
            request.topic_data, "partition_data", append, responses="partition_responses", before=session.pending_starts
        )
        if request.acks != 0:
            return {"responses": responses}
        for topic in responses:
            for partition in topic["partition_responses"]:
                if (code := partition.get("error_code")) and code not in _BACKPRESSURE:
                    # There is no response. A closed connection is what makes the client refresh its metadata.
                    raise CloseConnection(f"a produce request with acks=0 failed with {code.name}")
        return None

    async def _append(
        self,
        request: request_types.Produce,
        version: int,
        session: Session,
        topic: str,
        partition: request_types.ProduceTopicDataPartitionData,
    ) -> Response:
        index = partition.index
        if request.acks not in ACKS:
            return _failed(index, ErrorCode.INVALID_REQUIRED_ACKS, f"acks must be -1, 0 or 1, not {request.acks}")
        produce = broker_pb2.ProduceRequest(topic=topic, partition=index, acks=ACKS[request.acks], no_forward=True)
        try:
            batches = kafka_batch.split_batches(partition.records or b"")
            if len(batches) != 1:
                return _failed(index, ErrorCode.INVALID_RECORD, f"expected one batch per partition, not {len(batches)}")
            batch = kafka_batch.read_batch(batches[0])
            if batch.header.flags & FLAG_TRANSACTIONAL:
                enlisted = version < PRODUCE_ENLISTS_FROM
                produce.transaction.CopyFrom(transaction_of(request.transactional_id, batch.header, enlisted=enlisted))
            self._fill(produce, batch)
            within_ms = min(max(request.timeout_ms, 1), ACKS_WAIT_MAX_MS)
            produce.timeout.FromMilliseconds(within_ms)
            append = self._append_idempotent if batch.header.producer_id else self._appends.append
            appended = await append(produce, session, within_ms + 1_000)
        except UnknownProducer as error:
            if not produce.resume_sequence:  # all clients retry this code; see ``unknown_producers``
                return _failed(index, ErrorCode.NOT_ENOUGH_REPLICAS, f"{error.message}; a retry will be accepted")
            # The cluster version is too old. Given a log start offset, Java's client continues with a new epoch.
            return {**_failed(index, code_of(error), error.message), "log_start_offset": 0}
        except KeyRequired as error:
            about = {"batch_index": int(error.metadata["position"]), "batch_index_error_message": error.message}
            return {**_failed(index, code_of(error), error.message), "record_errors": [about]}
        except RaftmqError as error:
            return _failed(index, code_of(error), error.message)
        if appended.base_offset is None:
            return _failed(
                index,
                ErrorCode.DUPLICATE_SEQUENCE_NUMBER,
                "the batch is a duplicate, and its offset is no longer known",
            )
        response = {"index": index, "base_offset": appended.base_offset}
        known = self._view.controller.image.topics.get(topic)
        if known is not None and has_time_of_append(known.settings.kafka_settings):
            response["log_append_time_ms"] = appended.time_ms
        return response

    async def _append_idempotent(
        self, produce: broker_pb2.ProduceRequest, session: Session, within_ms: int
    ) -> Appended:
        """Append the batch of an idempotent producer, and let it resume if the partition has no state for it."""
        header, now = produce.batch.header, asyncio.get_running_loop().time
        key = ProducerKey(produce.topic, produce.partition, header.producer_id, header.producer_epoch)
        produce.resume_sequence = self._unknown.may_resume(key, header.first_sequence, now())
        try:
            appended = await self._appends.append(produce, session, within_ms)
        except UnknownProducer:
            self._unknown.rejected(key, header.first_sequence, now())
            raise
        self._unknown.accepted(key)
        return appended

    def _fill(self, produce: broker_pb2.ProduceRequest, batch: types_pb2.RecordBatch) -> None:
        """Put a Kafka record batch into the broker request `produce`. It is converted to raftmq's record format unless
        all nodes support Kafka's.

        A few records without a producer id are passed as records, so that they can share a log entry and an fsync with
        others. The topic's size limit applies to the batch as it was sent, so they must be small in both forms.
        """
        header, topic = batch.header, self._view.controller.image.topics.get(produce.topic)
        small_bytes = FEW_BYTES if topic is None else min(FEW_BYTES, topic.settings.max_batch_bytes - HEADER_BYTES)
        is_small = header.count <= FEW and kafka_batch.length(batch.records) <= small_bytes
        if is_small and not header.producer_id and not header.flags:
            records = open_records(header, batch.records)
            if all(map(_is_plain, records)) and types_pb2.RecordSet(records=records).ByteSize() <= small_bytes:
                produce.records.extend(records)
                return
        cluster_version = self._view.controller.image.cluster_version
        if cluster_version >= KAFKA:
            header.keeps_nulls = cluster_version >= KAFKA_NULLS
            produce.batch.CopyFrom(batch)
            return
        _, raw = open_record_set(header, batch.records)
        produce.batch.CopyFrom(seal_batch(header, raw, types_pb2.CODEC_LZ4))

    # -- offsets -----------------------------------------------------------------------------------------------------

    async def list_offsets(self, request: request_types.ListOffsets, _version: int, session: Session) -> Response:
        is_committed = request.isolation_level == READ_COMMITTED

        async def lookup(topic: str, partition: request_types.ListOffsetsTopicPartition) -> Response:
            index, at = partition.partition_index, partition.timestamp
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
                found = await self._find(topic, bounds, at)
            except RaftmqError as error:
                return {"partition_index": index, "error_code": reading_code(error)}
            if found is None or found[0] >= bounds.high_watermark:
                return response
            return response | {"offset": found[0], "timestamp": found[1]}

        return {"topics": await each_partition(request.topics, "partitions", lookup)}

    async def _find(self, topic: str, bounds: broker_pb2.PartitionOffsets, at_ms: int) -> tuple[Offset, int] | None:
        """Find a record by timestamp for ListOffsets, and return its offset and timestamp, or None if there is none.

        This is the first record at or after `at_ms` or, if `at_ms` is `NEWEST`, the one with the highest timestamp.
        Raise NotLeader if another node leads the partition.
        """
        found = self._view.topic(topic)
        group = self._view.partition(found, bounds.partition).group
        by_log = has_time_of_append(found.settings.kafka_settings)

        async def read(offset: Offset, max_bytes: int) -> Sequence[BatchRow]:
            return (
                await self._view.local_partitions.fetch(
                    group, offset, max_bytes, 1, 0, Visibility.ALL, is_traffic=False
                )
            ).batches

        start, end = Offset(bounds.log_start_offset), Offset(bounds.high_watermark)
        try:
            async with asyncio.timeout(CALL_MS / 1000):
                if at_ms == NEWEST and not by_log:
                    return await self._newest.find(group, read, start, end)
                if at_ms == NEWEST:
                    last = await last_batch(read, start, end)
                    at_ms = 0 if last is None else last.wall_ms
                index, ahead_ms = self._indexes.of(group), timestamp_ahead_ms(found.settings.kafka_settings)
                return await first_since(read, start, end, at_ms, by_log=by_log, index=index, ahead_ms=ahead_ms)
        except TimeoutError:
            raise DeadlineExceeded("the search for an offset by timestamp timed out") from None

    async def offset_for_leader_epoch(
        self, request: request_types.OffsetForLeaderEpoch, _version: int, session: Session
    ) -> Response:
        """Handle OffsetForLeaderEpoch by returning the high watermark as the end offset of any requested epoch.

        Consumers read only committed records, so nothing that they have read is ever truncated.
        """

        async def lookup(topic: str, partition: request_types.OffsetForLeaderEpochTopicPartition) -> Response:
            index = partition.partition
            try:
                wanted = broker_pb2.ListOffsetsRequest(topic=topic, partitions=[index])
                (found,) = (await session.call(rpc_methods.LIST_OFFSETS, wanted)).partitions
            except RaftmqError as error:
                return {"partition": index, "error_code": reading_code(error)}
            return {"partition": index, "leader_epoch": partition.leader_epoch, "end_offset": found.high_watermark}

        return {"topics": await each_partition(request.topics, "partitions", lookup, name="topic")}


async def each_partition(
    topics: Sequence[Any] | None,
    partitions: str,
    work: Callable[[str, Any], Awaitable[Response]],
    *,
    name: str = "name",
    responses: str = "partitions",
    before: PendingStarts | None = None,
) -> list[Response]:
    """Run `work` for each partition of a request, and return the results by topic.

    Up to `AT_ONCE` start together, in order, and after those of `before`. `partitions`, `name` and `responses` are the
    field names of a topic in the request and the response.
    """
    named = [(getattr(topic, name), getattr(topic, partitions) or ()) for topic in topics or ()]
    wanted = [(topic, part) for topic, parts in named for part in parts]
    if len(wanted) == 1 and not before:  # as in most requests of producers: it needs no task of its own
        found = [await work(*wanted[0])]
    else:
        found = []
        async for begin in in_turn(range(0, len(wanted), AT_ONCE)):
            working = asyncio.gather(*(work(topic, part) for topic, part in wanted[begin : begin + AT_ONCE]))
            if before is not None:
                before.add()
            found += await working
    done = iter(found)
    return [{name: topic, responses: [next(done) for _ in parts]} for topic, parts in named]


def _is_plain(record: types_pb2.Record) -> bool:
    """Return whether a Kafka record certainly fits raftmq's stricter limits on native records: it has no headers, and
    its timestamp is in the supported range.
    """
    return not record.headers and 0 < record.timestamp_ms <= TIMESTAMP_MAX_MS


def _failed(index: int, code: ErrorCode, message: str) -> Response:
    return {"index": index, "error_code": code, "error_message": message}
