"""Produce and ListOffsets, for Kafka's clients."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

from raftmq.broker.view import MetadataView
from raftmq.errors import DeadlineExceeded, KeyRequired, RaftmqError
from raftmq.ids import Offset
from raftmq.kafka.appends import Appends
from raftmq.kafka.errors import ErrorCode, code_of, reading_code
from raftmq.kafka.session import CALL_MS, Answer, Beginnings, Session
from raftmq.kafka.times import NewestRecords, first_since, last_batch
from raftmq.kafka.topic_configs import has_time_of_append
from raftmq.kafka.transactions import PRODUCE_ENLISTS_FROM, transaction_of
from raftmq.metadata.features import KAFKA
from raftmq.ports import BatchRow
from raftmq.records import kafka
from raftmq.records.batch import FLAG_TRANSACTIONAL, open_record_set, open_records, seal_batch
from raftmq.replica.reading import Sight
from raftmq.rpc.turns import in_turn
from raftmq.v1 import broker_pb2, types_pb2

ACKS = {-1: types_pb2.ACKS_ALL, 0: types_pb2.ACKS_NONE, 1: types_pb2.ACKS_LEADER}
ACKS_WAIT_MAX_MS = 120_000
LATEST, EARLIEST, NEWEST = -1, -2, -3
"""Times in ListOffsets that stand for something else."""
READ_COMMITTED = 1
"""The isolation level of who reads no record of a transaction before its end."""
FEW, FEW_BYTES = 16, 16 * 1024
AT_ONCE = 1_000
"""Partitions of a request. No producer sends records for more in one, so that its batches begin in their order."""


class RecordHandlers:
    """`view`: what this node knows of topics."""

    def __init__(self, view: MetadataView) -> None:
        self._view = view
        self._appends = Appends(view)
        self._newest = NewestRecords()

    # -- Produce -----------------------------------------------------------------------------------------------------

    async def produce(self, request: SimpleNamespace, version: int, session: Session) -> Answer | None:
        append = partial(self._append, request, version, session)
        answers = await each_partition(
            request.topic_data, "partition_data", append, answers="partition_responses", before=session.beginnings
        )
        return None if request.acks == 0 else {"responses": answers}

    async def _append(
        self, request: SimpleNamespace, version: int, session: Session, topic: str, partition: SimpleNamespace
    ) -> Answer:
        index = partition.index
        if request.acks not in ACKS:
            return _failed(index, ErrorCode.INVALID_REQUEST, f"acks {request.acks} mean nothing")
        try:
            batches = kafka.split_batches(partition.records or b"")
            if len(batches) != 1:
                return _failed(index, ErrorCode.INVALID_RECORD, f"a partition gets one batch, not {len(batches)}")
            produce = broker_pb2.ProduceRequest(topic=topic, partition=index, acks=ACKS[request.acks], no_forward=True)
            batch = kafka.read_batch(batches[0])
            if batch.header.flags & FLAG_TRANSACTIONAL:
                enlisted = version < PRODUCE_ENLISTS_FROM
                produce.transaction.CopyFrom(transaction_of(request.transactional_id, batch.header, enlisted=enlisted))
            self._fill(produce, batch)
            within_ms = min(max(request.timeout_ms, 1), ACKS_WAIT_MAX_MS)
            produce.timeout.FromMilliseconds(within_ms)
            base_offset = await self._appends.append(produce, session, within_ms + 1_000)
        except KeyRequired as error:
            about = {"batch_index": int(error.metadata["position"]), "batch_index_error_message": error.message}
            return {**_failed(index, code_of(error), error.message), "record_errors": [about]}
        except RaftmqError as error:
            return _failed(index, code_of(error), error.message)
        if base_offset is None:
            return _failed(
                index, ErrorCode.DUPLICATE_SEQUENCE_NUMBER, "appended before, at an offset that is forgotten"
            )
        return {"index": index, "base_offset": base_offset}

    def _fill(self, produce: broker_pb2.ProduceRequest, batch: types_pb2.RecordBatch) -> None:
        """Have `produce` append the batch as it came, once all nodes can read it; until then as other clients would
        have made it. Of a few records without a producer id only the records count: they may share an entry, and so a
        sync, with those of other requests."""
        header = batch.header
        is_small = header.count <= FEW and len(batch.records) <= FEW_BYTES
        if is_small and not header.producer_id and not header.flags:
            records = open_records(header, batch.records)
            if not any(record.headers for record in records):  # Kafka allows names that raftmq does not
                produce.records.extend(records)
                return
        if self._view.cluster.image.cluster_version >= KAFKA:
            produce.batch.CopyFrom(batch)
            return
        _, raw = open_record_set(header, batch.records)
        produce.batch.CopyFrom(seal_batch(header, raw, types_pb2.CODEC_LZ4))

    # -- offsets -----------------------------------------------------------------------------------------------------

    async def list_offsets(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        is_committed = request.isolation_level == READ_COMMITTED

        async def look(topic: str, partition: SimpleNamespace) -> Answer:
            index, at = partition.partition_index, partition.timestamp
            if at < NEWEST:
                return {"partition_index": index, "error_code": ErrorCode.UNSUPPORTED_VERSION}
            try:
                wanted = broker_pb2.ListOffsetsRequest(topic=topic, partitions=[index])
                (bounds,) = (await session.call("Broker.ListOffsets", wanted)).partitions
                answer = {"partition_index": index, "leader_epoch": min(bounds.leader_epoch, kafka.EPOCH_MAX)}
                if is_committed:  # whoever reads no further looks for nothing beyond
                    bounds.high_watermark = bounds.last_stable_offset
                if at in (LATEST, EARLIEST):
                    return answer | {"offset": bounds.high_watermark if at == LATEST else bounds.log_start_offset}
                found = await self._find(topic, bounds, at)
            except RaftmqError as error:
                return {"partition_index": index, "error_code": reading_code(error)}
            if found is None or found[0] >= bounds.high_watermark:
                return answer
            return answer | {"offset": found[0], "timestamp": found[1]}

        return {"topics": await each_partition(request.topics, "partitions", look)}

    async def _find(self, topic: str, bounds: broker_pb2.PartitionOffsets, at_ms: int) -> tuple[Offset, int] | None:
        """Offset and time of the first record since `at_ms`, or of the newest one; None: there is none. Raises
        NotLeader where another node leads the partition."""
        found = self._view.topic(topic)
        group = self._view.partition(found, bounds.partition).group
        by_log = has_time_of_append(found.settings.kafka_settings)

        async def read(offset: Offset, max_bytes: int) -> Sequence[BatchRow]:
            return (await self._view.host.fetch(group, offset, max_bytes, 1, 0, Sight.ALL, is_traffic=False)).batches

        start, end = Offset(bounds.log_start_offset), Offset(bounds.high_watermark)
        try:
            async with asyncio.timeout(CALL_MS / 1000):
                if at_ms == NEWEST and not by_log:
                    return await self._newest.find(group, read, start, end)
                if at_ms == NEWEST:
                    last = await last_batch(read, start, end)
                    at_ms = 0 if last is None else last.wall_ms
                return await first_since(read, start, end, at_ms, by_log=by_log)
        except TimeoutError:
            raise DeadlineExceeded("the record was not found in time") from None

    async def offset_for_leader_epoch(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        """Only committed records are ever read here, so what a consumer has read is never taken back: it is told that
        the epoch which it asks about goes on to the end."""

        async def look(topic: str, partition: SimpleNamespace) -> Answer:
            index = partition.partition
            try:
                wanted = broker_pb2.ListOffsetsRequest(topic=topic, partitions=[index])
                (found,) = (await session.call("Broker.ListOffsets", wanted)).partitions
            except RaftmqError as error:
                return {"partition": index, "error_code": reading_code(error)}
            return {"partition": index, "leader_epoch": partition.leader_epoch, "end_offset": found.high_watermark}

        return {"topics": await each_partition(request.topics, "partitions", look, name="topic")}


async def each_partition(
    topics: Sequence[SimpleNamespace] | None,
    partitions: str,
    work: Callable[[str, Any], Awaitable[Answer]],
    *,
    name: str = "name",
    answers: str = "partitions",
    before: Beginnings | None = None,
) -> list[Answer]:
    """What `work` answers for each partition of a request, by topic. `AT_ONCE` begin at once, in order, and behind
    those of `before`. `partitions`, `name` and `answers` are the fields of a topic in the request and the response."""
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
    return [{name: topic, answers: [next(done) for _ in parts]} for topic, parts in named]


def _failed(index: int, code: ErrorCode, message: str) -> Answer:
    return {"index": index, "error_code": code, "error_message": message}
