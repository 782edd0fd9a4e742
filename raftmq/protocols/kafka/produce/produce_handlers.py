"""The Produce request.

    batch ──> can the leader take it now, and is no earlier batch waiting? ──yes──> ClientContext.begin_append
                               │ no
                               └──> a task waits for the batch's turn, and makes a Produce call

The call waits for quotas, metadata, a new leader, free space, the check of a large batch or the transaction
coordinator. It also reports invalid batches, because only a client that may write to a topic may learn its limits. A
request waits on one future for all of its batches.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from raftmq.common import rpc_methods
from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import (
    FLAG_TRANSACTIONAL,
    HEADER_BYTES,
    TIMESTAMP_MAX_MS,
    BrokerBuiltBatch,
    CheckedBatch,
    PlainRecords,
    check_batch,
    decode_records_lazily,
    plain_records,
)
from raftmq.core.records.kafka_compression import is_too_large
from raftmq.core.records.record_check import check_decodable_if_small
from raftmq.errors import CorruptBatch, KeyRequired, NotReady, QuotaExceeded, RaftmqError, UnknownProducer, UnknownTopic
from raftmq.node.client_context import (
    ANY_SIZE,
    QUOTA_WAIT_S,
    Ack,
    Acks,
    CheckedAppend,
    NodeAccess,
    with_kafka_sequences,
)
from raftmq.node.scheduling.scheduler import WorkClass, is_budget_exhausted, pause, switch_work_class
from raftmq.protocols.kafka.admin.topic_configs import uses_log_append_time
from raftmq.protocols.kafka.produce.append_order import AppendTurn
from raftmq.protocols.kafka.produce.transactions import PRODUCE_ENLISTS_FROM, build_transaction_identity
from raftmq.protocols.kafka.produce.unknown_producers import ProducerKey, UnknownProducers
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import CloseConnection, ErrorCode, code_of
from raftmq.v1 import broker_pb2, types_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


ACKS = {-1: Acks.ALL, 0: Acks.NONE, 1: Acks.LEADER}
ACKS_WAIT_MAX_MS = 120_000
QUOTA_WAIT_SHARE = 2 / 3
"""A request waits for its quota for this share of its timeout, so that its client gets a response and retries."""
FEW = 16
FEW_BYTES = 16 * 1024
AT_ONCE = 1_000
"""The number of a request's batches that are in flight together."""
_BACKPRESSURE = (ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.POLICY_VIOLATION)
"""The errors of a full partition. New metadata would not help, and closing the connection would lose more records."""

_Records = BrokerBuiltBatch | list[types_pb2.Record]


class _AppendResult(NamedTuple):
    """The result of a Produce call. `base_offset` is None for a duplicate whose offset is no longer known."""

    base_offset: int | None
    wall_ms: int


class _Batch:
    """One partition's part of a request."""

    __slots__ = ("index", "producer", "response", "resumes", "sequence", "topic")

    def __init__(self, topic: str, index: int) -> None:
        self.topic = topic
        self.index = index
        self.producer: ProducerKey | None = None
        self.sequence = 0
        self.resumes = False
        """Whether the producer may continue at `sequence` if the partition has no state for it."""
        self.response: Response = {}


class _Request:
    """A Produce request in flight."""

    __slots__ = ("acks", "enlisted", "finished", "session", "tasks", "timeout_ms", "transactional_id", "unfinished")

    def __init__(self, request: request_types.Produce, version: int, session: KafkaSession) -> None:
        self.session = session
        self.acks = request.acks
        self.timeout_ms = min(max(request.timeout_ms, 1), ACKS_WAIT_MAX_MS)
        self.transactional_id = request.transactional_id
        self.enlisted = version < PRODUCE_ENLISTS_FROM
        self.tasks: list[asyncio.Task[None]] = []
        self.unfinished = 0
        self.finished: asyncio.Future[None] | None = None

    def respond(self, batch: _Batch, response: Response) -> None:
        batch.response = response
        self.unfinished -= 1
        if not self.unfinished and self.finished is not None and not self.finished.done():
            self.finished.set_result(None)

    async def wait(self) -> None:
        """Wait until every batch that was started has its response."""
        if self.tasks:
            await asyncio.gather(*self.tasks)  # which also reports a bug
            self.tasks.clear()
        if self.unfinished:
            self.finished = asyncio.get_running_loop().create_future()
            await self.finished


class ProduceHandler:
    """Handles Produce."""

    def __init__(self, node: NodeAccess) -> None:
        self._node = node
        self._unknown_producers = UnknownProducers()

    async def produce(self, request: request_types.Produce, version: int, session: KafkaSession) -> Response | None:
        running = _Request(request, version, session)
        try:
            async with session.append_order.starting:
                topics = await self._start_all_batches(running, request)
            await switch_work_class(
                WorkClass.RELEASING
            )  # The response must not wait behind the connection's later requests.
            await running.wait()
        finally:
            for task in running.tasks:
                task.cancel()
        if request.acks != 0:
            return {
                "responses": [
                    {"name": name, "partition_responses": [batch.response for batch in batches]}
                    for name, batches in topics
                ]
            }
        for _, batches in topics:
            for batch in batches:
                if (code := batch.response.get("error_code")) and code not in _BACKPRESSURE:
                    # There is no response. A closed connection is what makes the client refresh its metadata.
                    raise CloseConnection(f"a produce request with acks=0 failed with {code.name}")
        return None

    async def _start_all_batches(
        self, running: _Request, request: request_types.Produce
    ) -> list[tuple[str, list[_Batch]]]:
        topics: list[tuple[str, list[_Batch]]] = []
        started = 0
        for topic in request.topic_data or ():
            topics.append((topic.name, batches := []))
            for partition in topic.partition_data or ():
                if started and is_budget_exhausted():
                    await pause()
                batches.append(batch := _Batch(topic.name or "", partition.index))
                self._start_batch(running, batch, partition.records or b"")
                if not (started := started + 1) % AT_ONCE:
                    await running.wait()
        return topics

    def _start_batch(self, request: _Request, batch: _Batch, data: bytes) -> None:
        request.unfinished += 1
        if request.acks not in ACKS:
            text = f"acks must be -1, 0 or 1, not {request.acks}"
            request.respond(batch, _error_response(batch.index, ErrorCode.INVALID_REQUIRED_ACKS, text))
            return
        try:
            batches = kafka_batch.split_batches(data)
            if len(batches) != 1:
                text = f"expected one batch per partition, not {len(batches)}"
                request.respond(batch, _error_response(batch.index, ErrorCode.INVALID_RECORD, text))
                return
            records = self._to_storage_format(batch.topic, BrokerBuiltBatch(*kafka_batch.read_batch_parts(batches[0])))
        except RaftmqError as error:
            self._finish(request, batch, error)
            return
        if not isinstance(records, list) and (header := records.header).producer_id:
            batch.producer = ProducerKey(batch.topic, batch.index, header.producer_id, header.producer_epoch)
            batch.sequence = header.first_sequence
            batch.resumes = self._unknown_producers.may_resume(
                batch.producer, batch.sequence, asyncio.get_running_loop().time()
            )
        order = request.session.append_order
        if not (order.is_free(batch.topic, batch.index) and self._try_begin_direct_append(request, batch, records)):
            produce = _produce_request(request, batch, records)
            call = self._call_produce(request, batch, produce, order.take_place_in_line(batch.topic, batch.index))
            request.tasks.append(asyncio.create_task(call, name="kafka-append"))

    def _to_storage_format(self, name: str, batch: BrokerBuiltBatch) -> _Records:
        """Return a Kafka batch in the form to store.

        A few records without a producer id are passed as records, so that they can share a log entry and an fsync with
        others. The topic's size limit applies to the batch as it was sent, so they must be small in both forms.
        """
        header = batch.header
        if header.count <= FEW and not header.producer_id and not header.flags:
            topic = self._node.cluster.image.topics.get(name)
            payload = batch.records
            small_bytes = FEW_BYTES if topic is None else min(FEW_BYTES, topic.settings.max_batch_bytes - HEADER_BYTES)
            if kafka_batch.length(payload) <= small_bytes and check_decodable_if_small(header, payload):
                records = list(decode_records_lazily(header, payload))
                if (
                    all(map(_fits_native_limits, records))
                    and types_pb2.RecordSet(records=records).ByteSize() <= small_bytes
                ):
                    return records
        header.keeps_nulls = True
        return batch

    def _try_begin_direct_append(self, request: _Request, batch: _Batch, records: _Records) -> bool:
        """Hand the records to the partition's leader, and return True, unless that takes a Produce call."""
        checked: CheckedBatch | PlainRecords
        try:
            if isinstance(records, list):
                checked = plain_records(records)
            elif records.header.flags or records.header.codec != types_pb2.CODEC_KAFKA:
                return False
            else:
                checked = check_batch(records, max_batch_bytes=ANY_SIZE)
                checked = with_kafka_sequences(checked, resumes=batch.resumes)
        except RaftmqError:
            return False
        append = CheckedAppend(batch.topic, batch.index, checked, ACKS[request.acks], request.timeout_ms)
        return request.session.begin_append(append, partial(self._finish, request, batch))

    async def _call_produce(
        self, request: _Request, batch: _Batch, produce: broker_pb2.ProduceRequest, turn: AppendTurn
    ) -> None:
        """Append a batch with a Produce call, and end `turn` as soon as no later batch can overtake it."""
        within_ms = request.timeout_ms + 1_000
        loop = asyncio.get_running_loop()
        quota_deadline_s = loop.time() + min(QUOTA_WAIT_S, QUOTA_WAIT_SHARE * request.timeout_ms / 1000)
        try:
            async with turn:
                try:
                    response = await request.session.call(
                        rpc_methods.PRODUCE,
                        produce,
                        within_ms,
                        on_routed=turn.end,
                        quota_wait_s=quota_deadline_s - loop.time(),
                    )
                except (UnknownTopic, NotReady, QuotaExceeded) as error:
                    turn.end(error)  # otherwise the batches behind it would wait one after another, or overtake it
                    raise
        except RaftmqError as error:
            self._finish(request, batch, error)
        else:
            receipt = response.receipt
            offset = receipt.base_offset if receipt.HasField("base_offset") else None
            self._finish(request, batch, _AppendResult(offset, receipt.append_time_ms))

    def _finish(self, request: _Request, batch: _Batch, result: Ack | _AppendResult | RaftmqError) -> None:
        if isinstance(result, RaftmqError):
            if batch.producer is not None and isinstance(result, UnknownProducer):
                self._unknown_producers.note_rejected(batch.producer, batch.sequence, asyncio.get_running_loop().time())
            request.respond(batch, _rejection_response(batch, result))
            return
        if batch.producer is not None:
            self._unknown_producers.note_accepted(batch.producer)
        if result.base_offset is None:
            text = "the batch is a duplicate, and its offset is no longer known"
            request.respond(batch, _error_response(batch.index, ErrorCode.DUPLICATE_SEQUENCE_NUMBER, text))
            return
        response = {"index": batch.index, "base_offset": result.base_offset}
        topic_record = self._node.cluster.image.topics.get(batch.topic)
        if topic_record is not None and uses_log_append_time(topic_record.settings.kafka_settings):
            response["log_append_time_ms"] = result.wall_ms
        request.respond(batch, response)


def _produce_request(request: _Request, batch: _Batch, records: _Records) -> broker_pb2.ProduceRequest:
    produce = broker_pb2.ProduceRequest(
        topic=batch.topic,
        partition=batch.index,
        acks=types_pb2.Acks.ValueType(ACKS[request.acks]),
        no_forward=True,
        resume_sequence=batch.resumes,
    )
    produce.timeout.FromMilliseconds(request.timeout_ms)
    if isinstance(records, list):
        produce.records.extend(records)
        return produce
    records.copy_to(produce.batch)
    if records.header.flags & FLAG_TRANSACTIONAL:
        transaction = build_transaction_identity(request.transactional_id, records.header, enlisted=request.enlisted)
        produce.transaction.CopyFrom(transaction)
    return produce


def _fits_native_limits(record: types_pb2.Record) -> bool:
    """Return whether a Kafka record certainly fits raftmq's stricter limits on native records: it has no headers, and
    its timestamp is in the supported range.
    """
    return not record.headers and 0 < record.timestamp_ms <= TIMESTAMP_MAX_MS


def _rejection_response(batch: _Batch, error: RaftmqError) -> Response:
    if isinstance(error, UnknownProducer):
        if not batch.resumes:  # all clients retry this code; see ``unknown_producers``
            return _error_response(
                batch.index, ErrorCode.NOT_ENOUGH_REPLICAS, f"{error.message}; a retry will be accepted"
            )
        # The cluster version is too old. Given a log start offset, Java's client continues with a new epoch.
        return {**_error_response(batch.index, code_of(error), error.message), "log_start_offset": 0}
    if isinstance(error, KeyRequired):
        about = {"batch_index": int(error.metadata["position"]), "batch_index_error_message": error.message}
        return {**_error_response(batch.index, code_of(error), error.message), "record_errors": [about]}
    if isinstance(error, CorruptBatch) and error.field == "batch.records":
        # The checksum was right, so a retry cannot help. Clients would retry CORRUPT_MESSAGE until their timeout.
        code = ErrorCode.MESSAGE_TOO_LARGE if is_too_large(error) else ErrorCode.INVALID_RECORD
        return _error_response(batch.index, code, error.message)
    return _error_response(batch.index, code_of(error), error.message)


def _error_response(index: int, code: ErrorCode, message: str) -> Response:
    return {"index": index, "error_code": code, "error_message": message}
