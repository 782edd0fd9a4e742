"""Produce and ProduceStream: validate records, append them at the partition leader and return a receipt.

A batch built by the client needs no per-record work. Plain records are for clients without a library: the server
partitions them by key, builds the batch and validates it.

ProduceStream carries the requests of Produce, many in flight at once, each with a result of its own::

    requests ──> reader ──> begun at once, or one task for each batch ──> results ──> client
                   │  waits for capacity: the number of undelivered results is bounded

The reader determines each batch's partition before it reads the next request, and tasks start in creation order, so
batches reach a partition that this node leads in the order in which they were sent. For the same reason, no batch waits
for a leader, and no batch takes the fast path while a task is running. Batches for other leaders are forwarded
concurrently, and one that arrives out of order is resent after its predecessor. Batches for an unknown topic wait for
the metadata in order, without blocking other topics. Results that are ready at the same time are sent in one message,
if the client supports that.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NoReturn

from google.protobuf.message import Message

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.ids import Offset, PartitionId
from raftmq.common.wakeup_event import Wakeup
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.feature_gates import KAFKA_SEQUENCES, RECORD_IDS
from raftmq.core.metadata.image import PartitionRecord, TopicRecord
from raftmq.core.records.batch import (
    HEADER_BYTES,
    CheckedBatch,
    PlainRecords,
    Sequencing,
    check_batch,
    check_message_id,
    check_records,
    in_transaction,
    make_batch,
    partition_for_key,
    plain_records,
)
from raftmq.core.records.column_decoder import check_keys
from raftmq.core.records.deduplication_ids import check_record_ids, named_batch
from raftmq.errors import InvalidArgument, NotReady, OutOfOrderSequence, RaftmqError, UnknownProducer, UnknownTopic
from raftmq.node.broker.dispatch.deadlines import CALL_MAX_MS, CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.fan_out import Answers
from raftmq.node.broker.dispatch.fan_out import partial as partial_answers
from raftmq.node.broker.dispatch.method_table import FanOut, Respond, Responders, SubRequest, Target
from raftmq.node.broker.dispatch.request_validation import OFFSET_MAX, check_transaction, duration_ms, expect_at_most
from raftmq.node.broker.dispatch.streaming_rpc import Stream
from raftmq.node.broker.metadata_view import MetadataView, RoundRobin, positions_by_partition
from raftmq.node.net.interceptor import told
from raftmq.node.replica.leader.append import Ack, Acks, AppendRequest, TopicLimits
from raftmq.v1 import broker_pb2, queue_pb2, types_pb2

TIMEOUT_MAX_MS = 300_000
PLAIN_RECORDS_MAX = 10_000
"""Maximum number of plain records in a request. Each blocks the event loop for microseconds."""

_ACKS = {
    types_pb2.ACKS_UNSPECIFIED: Acks.ALL,
    types_pb2.ACKS_ALL: Acks.ALL,
    types_pb2.ACKS_QUORUM: Acks.QUORUM,
    types_pb2.ACKS_LEADER: Acks.LEADER,
    types_pb2.ACKS_NONE: Acks.NONE,
}


class ProduceMethod:
    """Implements Produce. ``default_timeout_ms`` applies to requests that set no timeout."""

    def __init__(self, view: MetadataView, default_timeout_ms: int) -> None:
        self._view = view
        self._timeout_ms = partial(duration_ms, field="timeout", default=default_timeout_ms, low=1, high=TIMEOUT_MAX_MS)
        self._turns = RoundRobin(view.local_partitions)
        """Chooses partitions for requests that have neither a key nor a partition."""

    def target(self, request: broker_pb2.ProduceRequest) -> Responders:
        """Validate a produce request, and return the partition leader or leaders to which it must be routed.

        If it names no partition, one is chosen and written into it. If its keys map to several partitions, it is split
        into one request for each.
        """
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        _check_shape(request, topic)
        acks_of(request)
        timeout_ms = self._timeout_ms(request)
        if request.record_ids:
            self._view.expect_version(RECORD_IDS)
        if request.HasField("partition"):
            partition = self._view.partition(topic, request.partition)
            return Target(partition.group, timeout_ms, request.no_forward)
        positions_of = self._positions_of(request, len(topic.partitions))
        if len(positions_of) > 1:
            return FanOut(self._parts(request, topic, positions_of, timeout_ms), self.merge, timeout_ms)
        reroute = None if positions_of else partial(self._reroute, request)
        request.partition = next(iter(positions_of)) if positions_of else self._turns.next(topic)
        group = topic.partitions[request.partition].group
        return Target(group, timeout_ms, request.no_forward, amended=True, reroute=reroute)

    def parts(self, request: broker_pb2.ProduceRequest, topic: TopicRecord, count: int) -> list[SubRequest]:
        """Validate a produce request that has a message id, and split it by partition as if `topic` had `count`
        partitions. Deduplication uses this to find where the records of a retry went before the topic grew.
        """
        _check_shape(request, topic)
        acks_of(request)
        return self._parts(request, topic, self._positions_of(request, count), self._timeout_ms(request))

    def _reroute(self, request: broker_pb2.ProduceRequest) -> Responders:
        request.ClearField("partition")
        return self.target(request)

    async def produce(self, request: broker_pb2.ProduceRequest, context: CallContext) -> broker_pb2.ProduceResponse:
        """Append the request's records as the partition leader. The request has already been validated and routed."""
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        partition = self._view.partition(topic, request.partition)
        append, timeout_ms = self._append_request(request, topic), context.within(self._timeout_ms(request))
        if request.HasField("transaction"):
            key = TopicPartition(topic.topic_id, request.partition)
            ack = await self._view.transactions.append(partition.group, key, append, request.transaction, timeout_ms)
        else:
            ack = await self._view.local_partitions.append(partition.group, append, timeout_ms)
        return self._answer(topic, partition, ack)

    def begin(self, request: broker_pb2.ProduceRequest, context: CallContext, settle: Respond) -> bool:
        """Start appending a produce request without an asyncio task, if the leader can do so immediately. Return
        whether the append was started.
        """
        if request.HasField("transaction"):
            return False  # the partition may first have to be registered with the coordinator
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        partition = self._view.partition(topic, request.partition)

        def done(ack: Ack | RaftmqError) -> None:
            settle(partial(self._told, topic, partition, ack))

        append = self._append_request(request, topic)
        return self._view.local_partitions.begin_append(
            partition.group, append, context.within(self._timeout_ms(request)), done
        )

    def _told(
        self, topic: TopicRecord, partition: PartitionRecord, ack: Ack | RaftmqError
    ) -> broker_pb2.ProduceResponse:
        if isinstance(ack, RaftmqError):
            raise ack
        return self._answer(topic, partition, ack)

    def _append_request(self, request: broker_pb2.ProduceRequest, topic: TopicRecord) -> AppendRequest:
        limits = self._view.append_limits(topic)
        records = _plain(request, limits) or self._sequenced(_batch_of(request, topic), request)
        expected = Offset(request.expected_offset) if request.HasField("expected_offset") else None
        return AppendRequest(records, acks_of(request), limits, expected)

    def _sequenced(self, batch: CheckedBatch, request: broker_pb2.ProduceRequest) -> CheckedBatch:
        """Mark a Kafka batch to use Kafka's rules for producer sequence numbers, if the cluster version
        supports them.
        """
        if not batch.producer_id or request.batch.header.codec != types_pb2.CODEC_KAFKA:
            return batch
        if self._view.controller.image.cluster_version < KAFKA_SEQUENCES:
            return batch
        return replace(batch, sequencing=Sequencing.RESUMING if request.resume_sequence else Sequencing.WRAPPING)

    def _answer(self, topic: TopicRecord, partition: PartitionRecord, ack: Ack) -> broker_pb2.ProduceResponse:
        return broker_pb2.ProduceResponse(
            header=self._view.header(partition.group, ack.term),
            receipt=receipt_of(topic, partition.partition, ack),
            high_watermark=self._view.high_watermark(partition.group),
        )

    def merge(self, answers: Answers[SubRequest, broker_pb2.ProduceResponse]) -> Message:
        """Merge the responses into one that has a result for each partition."""
        merged = broker_pb2.ProduceResponse(header=self._view.header())
        for part, answer in partial_answers(answers):
            result = merged.results.add(partition=part.request.partition, record_positions=part.about)
            if isinstance(answer, RaftmqError):
                result.error.CopyFrom(grpc_status.to_message(answer))
            else:
                result.receipt.CopyFrom(answer.receipt)
                result.high_watermark = answer.high_watermark
        return merged

    def _positions_of(self, request: broker_pb2.ProduceRequest, count: int) -> Mapping[PartitionId, Sequence[int]]:
        """Group the record indexes by target partition, for a topic with `count` partitions.

        An empty result means that the records may go to any partition.
        """
        if count > 1 and request.HasField("batch"):
            # The broker does not read a batch's keys, and a key must always go to the same partition.
            raise InvalidArgument(
                "a batch requires a partition, because the broker does not split batches", field="partition"
            )
        positions_of = positions_by_partition(request.records, count)
        if positions_of:
            return positions_of
        if request.message_id:
            # A retry must reach the partition that knows the id, even if that partition is currently unavailable.
            return {partition_for_key(request.message_id.encode(), count): range(len(request.records))}
        return {}

    @staticmethod
    def _parts(
        request: broker_pb2.ProduceRequest,
        topic: TopicRecord,
        positions_of: Mapping[PartitionId, Sequence[int]],
        timeout_ms: int,
    ) -> list[SubRequest]:
        """Split a request by partition.

        All records are validated first, so that an error names the original index and nothing is appended.
        """
        check_records(request.records)
        parts = []
        for partition, positions in positions_of.items():
            part = broker_pb2.ProduceRequest(
                topic=request.topic,
                topic_id=request.topic_id,
                partition=partition,
                records=[request.records[position] for position in positions],
                acks=request.acks,
                no_forward=request.no_forward,
                message_id=request.message_id,
                transaction=request.transaction if request.HasField("transaction") else None,
            )
            if request.HasField("timeout"):
                part.timeout.CopyFrom(request.timeout)
            target = Target(topic.partitions[partition].group, timeout_ms, request.no_forward)
            parts.append(SubRequest(part, positions, target))
        return parts


def _check_shape(request: broker_pb2.ProduceRequest, topic: TopicRecord) -> None:
    if request.HasField("batch"):
        if request.records:
            raise InvalidArgument("a request must have either a batch or plain records, not both", field="records")
        if request.message_id:
            raise InvalidArgument("the message id of a batch must be set in the batch header", field="message_id")
    elif not request.records:
        raise InvalidArgument("a request must have an encoded batch or a list of plain records", field="batch")
    if request.message_id:
        check_message_id(request.message_id, "message_id")
    if request.record_ids:
        _check_named(request)
    if request.former_record_ids:
        check_record_ids(request.former_record_ids, len(request.record_ids), "former_record_ids")
    if request.HasField("transaction"):
        check_transaction(request.transaction)
    if request.HasField("expected_offset"):
        if not request.HasField("partition"):
            raise InvalidArgument("a partition is required when expected_offset is set", field="partition")
        expect_at_most(OFFSET_MAX, request.expected_offset, "expected_offset")
    if len(request.records) > PLAIN_RECORDS_MAX:
        raise InvalidArgument(
            f"{len(request.records)} plain records exceed the limit of {PLAIN_RECORDS_MAX}: send them as a batch",
            field="records",
        )
    if request.records and not topic.settings.deletes:
        check_keys(request.records, "records")


def _check_named(request: broker_pb2.ProduceRequest) -> None:
    if not request.HasField("partition"):
        raise InvalidArgument(
            "a partition is required when records have ids, because deduplication is per partition", field="partition"
        )
    if request.message_id or request.HasField("expected_offset") or request.HasField("transaction"):
        raise InvalidArgument(
            "record ids cannot be combined with a message id, an expected offset or a transaction", field="record_ids"
        )
    check_record_ids(request.record_ids, len(request.records))


def _plain(request: broker_pb2.ProduceRequest, limits: TopicLimits) -> PlainRecords | None:
    """Return the records of a produce request if they can be batched with other requests into one log entry, and None
    otherwise.

    Only plain records without special options qualify. If a backlog limit of the partition or a queue group applies,
    each request must be admitted separately.
    """
    if not request.records or request.message_id or request.HasField("expected_offset"):
        return None
    if request.HasField("transaction") or request.record_ids:
        return None
    if limits.is_bounded:
        return None
    records = plain_records(request.records)
    return records if records.size + HEADER_BYTES <= limits.max_batch_bytes else None


def _batch_of(request: broker_pb2.ProduceRequest, topic: TopicRecord) -> CheckedBatch:
    transaction = request.transaction if request.HasField("transaction") else None
    if request.HasField("batch"):
        checked = check_batch(
            request.batch, max_batch_bytes=topic.settings.max_batch_bytes, transaction=transaction
        )  # fmt: skip
        if not topic.settings.deletes:
            check_keys(request.batch, "batch.records")
        return checked
    if request.record_ids:
        return named_batch(
            request.records, request.record_ids, topic.settings.max_batch_bytes, request.former_record_ids
        )
    made = make_batch(request.records, message_id=request.message_id, field="records")
    batch = check_batch(made, max_batch_bytes=topic.settings.max_batch_bytes, field="records")
    return batch if transaction is None else in_transaction(batch, transaction)


def acks_of(request: broker_pb2.ProduceRequest | queue_pb2.AckAndPublishRequest) -> Acks:
    acks = _ACKS.get(request.acks)
    if acks is None:
        raise InvalidArgument(f"{request.acks} is not a supported value for acks", field="acks")
    return acks


def receipt_of(topic: TopicRecord, partition: PartitionId, ack: Ack) -> types_pb2.Receipt:
    receipt = types_pb2.Receipt(
        topic=topic.name,
        topic_id=topic.topic_id,
        partition=partition,
        base_offset=ack.base_offset,
        count=ack.count,
        leader_epoch=ack.term,
        log_index=ack.index,
        append_time_ms=ack.wall_ms,
        replicas=ack.replicas,
        duplicate=ack.duplicate,
        queue_us=ack.queue_ms * 1000,
        sync_us=ack.sync_ms * 1000,
        replication_us=ack.replication_ms * 1000,
    )
    for offset, is_duplicate, wall_ms in ack.places:
        receipt.places.add(offset=offset, duplicate=is_duplicate, append_time_ms=wall_ms)
    return receipt


IN_FLIGHT_MAX = 128
"""Maximum number of batches per stream with undelivered results. At the limit, the next request is not read."""
IN_FLIGHT_BYTES_MAX = 16 * 1024 * 1024

Place = tuple[str, int]
"""Topic and partition."""
Outcome = Callable[[], broker_pb2.ProduceResponse]
"""Builds the response, or raises the error that Produce would have returned."""


async def produce_stream(dispatcher: CallDispatcher, stream: Stream) -> None:
    """Serve a stream until the client has half-closed it and received every result.

    After a malformed message or at shutdown, reading stops, and in-flight batches still get their results before the
    final status.
    """
    pipeline = _Pipeline(dispatcher, stream)
    reader = asyncio.create_task(stream.unless_ended(pipeline.read()), name="produce-stream-reader")
    try:
        await pipeline.send_results(reader)
        reader.result()
    finally:
        reader.cancel()
        await asyncio.wait({reader})
        await pipeline.cancel()


class _Pipeline:
    """The in-flight batches of one stream, and the results waiting to be sent."""

    def __init__(self, dispatcher: CallDispatcher, stream: Stream) -> None:
        self._dispatcher = dispatcher
        self._stream = stream
        self._tasks: set[asyncio.Task[None]] = set()
        self._newest: dict[Place, asyncio.Task[None]] = {}
        """The latest task for each partition."""
        self._looking: dict[Place, asyncio.Task[None]] = {}
        """The latest task for each partition that had to wait for topic metadata. Nothing may overtake it."""
        self._results: deque[tuple[int, Outcome, int, int]] = deque()
        """Correlation id, result, bytes of the request, and how many of them were taken from the stream's allowance."""
        self._joins = False
        self._count = 0
        self._bytes = 0
        # Invariant: both cover what is in _tasks and in _results.
        self._has_room = Wakeup()
        self._has_results = Wakeup()

    async def read(self) -> None:
        """Read requests until the stream ends. Raises InvalidArgument for a malformed one."""
        async for request in self._stream.requests():
            size = request.ByteSize()
            while not self._fits(size):
                await self._has_room.wait()
            self._count += 1
            self._bytes += size
            self._joins = self._joins or request.join_results
            self._start(request, size)

    def _fits(self, size: int) -> bool:
        """Return whether a request fits the in-flight limits. An oversized request fits if it is alone."""
        return not self._count or (self._count < IN_FLIGHT_MAX and self._bytes + size <= IN_FLIGHT_BYTES_MAX)

    def _start(self, request: broker_pb2.ProduceStreamRequest, size: int) -> None:
        context = CallContext.starting(CALL_MAX_MS, self._stream.caller, wait_for_leader=False)

        taken = 0

        def settle(outcome: Outcome) -> None:
            self._results.append((request.correlation_id, outcome, size, taken))
            self._has_results.wake()

        produce = request.produce
        partition = (produce.topic, produce.partition)
        try:
            self._stream.allowance.take(size)
            taken = size
            responders = self._find(produce, context)
            if (
                responders
                and not self._tasks
                and self._dispatcher.begin(rpc_methods.PRODUCE, produce, responders, context, settle)
            ):
                return
        except Exception as error:  # noqa: BLE001  one bad request must not end the stream
            settle(partial(_raise, error))
            return
        before, looking = self._newest.get(partition), self._looking.get(partition)
        task = self._newest[partition] = asyncio.create_task(
            self._append(produce, before, looking, responders, context, settle), name="produce-stream-batch"
        )
        if responders is None:
            self._looking[partition] = task
        self._tasks.add(task)
        task.add_done_callback(partial(self._ended, partition))

    def _find(self, request: broker_pb2.ProduceRequest, context: CallContext) -> Responders:
        """Return where to route `request`, or None if it must wait for topic metadata. Raises RaftmqError."""
        try:
            return self._dispatcher.find(rpc_methods.PRODUCE, request, context)
        except (UnknownTopic, NotReady):
            return None

    def _ended(self, partition: Place, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        for tasks in (self._newest, self._looking):
            if tasks.get(partition) is task:
                del tasks[partition]

    async def _append(
        self,
        request: broker_pb2.ProduceRequest,
        before: asyncio.Task[None] | None,
        looking: asyncio.Task[None] | None,
        responders: Responders,
        context: CallContext,
        settle: Respond,
    ) -> None:
        """Route and append one request of a produce stream, keeping its order relative to earlier requests, and pass
        the response or error to `settle`.

        `before` is the previous request to the same partition if it was still in flight, and `looking` is the latest
        one that had to wait for topic metadata.
        """
        try:
            if responders is None:
                responders = await self._dispatcher.target(rpc_methods.PRODUCE, request, context)
            if looking is not None:
                await asyncio.wait({looking})
            if not isinstance(responders, FanOut):
                # Fan-out requests start one loop iteration later, so later requests must too, to keep their order.
                await asyncio.sleep(0)
            try:
                response = await self._dispatcher.answer(rpc_methods.PRODUCE, request, responders, context)
            except (OutOfOrderSequence, UnknownProducer):
                if before is None:
                    raise
                await asyncio.wait({before})  # whatever its result, this batch can no longer overtake it
                response = await self._dispatcher.answer(rpc_methods.PRODUCE, request, responders, context)
        except Exception as error:  # noqa: BLE001
            settle(partial(_raise, error))
        else:
            settle(lambda: response)

    async def send_results(self, reader: asyncio.Task[None]) -> None:
        """Send produce results to the client as they become ready, until the task that reads its requests (`reader`)
        has finished and no request is in flight.
        """
        reader.add_done_callback(lambda _: self._has_results.wake())
        results = self._results
        while self._count or not reader.done():
            if not results:
                await self._has_results.wait()
                continue
            correlation_id, outcome, size, taken = results.popleft()
            message, count = self._told(correlation_id, outcome), 1
            while results and self._joins:
                correlation_id, outcome, its_size, its_taken = results.popleft()
                message.more.append(self._told(correlation_id, outcome))
                count, size, taken = count + 1, size + its_size, taken + its_taken
            await self._stream.send(message)
            self._count -= count
            self._bytes -= size
            self._stream.allowance.give_back(taken)
            self._has_room.wake()

    def _told(self, correlation_id: int, outcome: Outcome) -> broker_pb2.ProduceStreamResponse:
        try:
            return broker_pb2.ProduceStreamResponse(correlation_id=correlation_id, response=outcome())
        except Exception as error:  # noqa: BLE001  a result like any other
            message = told(self._stream.name, error)
            return broker_pb2.ProduceStreamResponse(correlation_id=correlation_id, error=message)

    async def cancel(self) -> None:
        """Cancel all waits, because the client has gone. Records that were appended stay appended."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(set(self._tasks))


def _raise(error: Exception) -> NoReturn:
    raise error
