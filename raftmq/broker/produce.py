"""Produce and ProduceStream: from a request to a checked batch at its partition's leader, and from the
acknowledgement to a receipt.

Nothing here is done per record for a batch that its client has made. Plain records are for clients without a library:
the server looks at each key, builds the batch and checks it.

ProduceStream carries the requests of Produce, many under way at once, each with a result of its own::

    requests ──> reader ──> begun at once, or one task for each batch ──> results ──> client
                   │  waits for room: batches whose results the client has not taken yet are bounded

The reader finds each batch's partition before it reads the next request, and tasks start in the order in which they
were made, so that batches reach a partition led here in the order sent. For the same reason none waits for a leader,
and nothing is begun at once while a task has yet to end. Batches for other leaders are forwarded side by side: one that
arrives too early is sent again behind the one before it. Batches of an unknown topic wait for the metadata one behind
the other, and hold up no others. Results that are ready together make one message, for clients that support it."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NoReturn

from google.protobuf.message import Message

from raftmq import status
from raftmq.broker.deadlines import CALL_MAX_MS, CallContext
from raftmq.broker.dispatcher import CallDispatcher
from raftmq.broker.fan_out import Answers
from raftmq.broker.fan_out import partial as partial_answers
from raftmq.broker.fields import OFFSET_MAX, check_transaction, duration_ms, expect_at_most
from raftmq.broker.methods import FanOut, Respond, Responders, SubRequest, Target
from raftmq.broker.streams import Stream
from raftmq.broker.view import MetadataView, RoundRobin, positions_by_partition
from raftmq.consumer_groups.types import TopicPartition
from raftmq.errors import InvalidArgument, NotReady, OutOfOrderSequence, RaftmqError, UnknownProducer, UnknownTopic
from raftmq.ids import GroupId, Offset, PartitionId
from raftmq.metadata.features import RECORD_IDS
from raftmq.metadata.image import PartitionRecord, TopicRecord
from raftmq.records.batch import (
    HEADER_BYTES,
    CheckedBatch,
    PlainRecords,
    check_batch,
    check_message_id,
    check_records,
    in_transaction,
    make_batch,
    partition_for_key,
    plain_records,
)
from raftmq.records.columns import check_keys
from raftmq.records.named import check_record_ids, named_batch
from raftmq.replica.append import Ack, Acks, AppendRequest, TopicLimits
from raftmq.rpc.interceptor import told
from raftmq.v1 import broker_pb2, queue_pb2, types_pb2

TIMEOUT_MAX_MS = 300_000
PLAIN_RECORDS_MAX = 10_000
"""Most plain records in a request: the server spends microseconds on each, and serves no other call meanwhile."""

_ACKS = {
    types_pb2.ACKS_UNSPECIFIED: Acks.ALL,
    types_pb2.ACKS_ALL: Acks.ALL,
    types_pb2.ACKS_QUORUM: Acks.QUORUM,
    types_pb2.ACKS_LEADER: Acks.LEADER,
    types_pb2.ACKS_NONE: Acks.NONE,
}


class ProduceMethod:
    """The method Produce. ``default_timeout_ms``: of a request that names no time."""

    def __init__(self, view: MetadataView, default_timeout_ms: int) -> None:
        self._view = view
        self._timeout_ms = partial(duration_ms, field="timeout", default=default_timeout_ms, low=1, high=TIMEOUT_MAX_MS)
        self._turns = RoundRobin(view.host)
        """Of what has neither key nor partition."""

    def target(self, request: broker_pb2.ProduceRequest) -> Responders:
        """Who appends `request`. A partition that it leaves open is chosen, and written into it, unless its keys belong
        to several: then each gets a request of its own."""
        topic = self._view.topic(request.topic)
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
        """`request`, which has a message id, as a request for each partition to which its records belong among the
        first `count` of `topic`. All of it is checked."""
        _check_shape(request, topic)
        acks_of(request)
        return self._parts(request, topic, self._positions_of(request, count), self._timeout_ms(request))

    def _reroute(self, request: broker_pb2.ProduceRequest) -> Responders:
        request.ClearField("partition")
        return self.target(request)

    async def produce(self, request: broker_pb2.ProduceRequest, context: CallContext) -> broker_pb2.ProduceResponse:
        """Append as the leader; `target` has passed."""
        topic = self._view.topic(request.topic)
        partition = self._view.partition(topic, request.partition)
        ack = await self._append(request, topic, partition.group, context.within(self._timeout_ms(request)))
        return self._answer(topic, partition, ack)

    def begin(self, request: broker_pb2.ProduceRequest, context: CallContext, settle: Respond) -> bool:
        """As ``produce``, where the leader can begin at once."""
        topic = self._view.topic(request.topic)
        limits = self._view.append_limits(topic)
        records = _plain(request, limits)
        if records is None:
            return False
        partition = self._view.partition(topic, request.partition)

        def done(ack: Ack | RaftmqError) -> None:
            settle(partial(self._told, topic, partition, ack))

        append = AppendRequest(records, acks_of(request), limits)
        return self._view.host.begin_append(partition.group, append, context.within(self._timeout_ms(request)), done)

    def _told(
        self, topic: TopicRecord, partition: PartitionRecord, ack: Ack | RaftmqError
    ) -> broker_pb2.ProduceResponse:
        if isinstance(ack, RaftmqError):
            raise ack
        return self._answer(topic, partition, ack)

    async def _append(
        self, request: broker_pb2.ProduceRequest, topic: TopicRecord, group: GroupId, timeout_ms: int
    ) -> Ack:
        limits = self._view.append_limits(topic)
        records = _plain(request, limits) or _batch_of(request, topic)
        expected = Offset(request.expected_offset) if request.HasField("expected_offset") else None
        append = AppendRequest(records, acks_of(request), limits, expected)
        if request.HasField("transaction"):
            key = TopicPartition(topic.topic_id, request.partition)
            return await self._view.transactions.append(group, key, append, request.transaction, timeout_ms)
        return await self._view.host.append(group, append, timeout_ms)

    def _answer(self, topic: TopicRecord, partition: PartitionRecord, ack: Ack) -> broker_pb2.ProduceResponse:
        return broker_pb2.ProduceResponse(
            header=self._view.header(partition.group, ack.term),
            receipt=receipt_of(topic, partition.partition, ack),
            high_watermark=self._view.high_watermark(partition.group),
        )

    def merge(self, answers: Answers[SubRequest, broker_pb2.ProduceResponse]) -> Message:
        """A result for each partition."""
        merged = broker_pb2.ProduceResponse(header=self._view.header())
        for part, answer in partial_answers(answers):
            result = merged.results.add(partition=part.request.partition, record_positions=part.about)
            if isinstance(answer, RaftmqError):
                result.error.CopyFrom(status.to_message(answer))
            else:
                result.receipt.CopyFrom(answer.receipt)
                result.high_watermark = answer.high_watermark
        return merged

    def _positions_of(self, request: broker_pb2.ProduceRequest, count: int) -> Mapping[PartitionId, Sequence[int]]:
        """The request's records by the partitions, of so many, that they belong to; none: to any."""
        if count > 1 and request.HasField("batch"):
            # Its keys are not looked at, and a key must always go to the same partition.
            raise InvalidArgument("a batch names its partition: the broker does not take it apart", field="partition")
        positions_of = positions_by_partition(request.records, count)
        if positions_of:
            return positions_of
        if request.message_id:
            # Sent again, they must meet the partition that knows the id, whether it can be reached now or not.
            return {partition_for_key(request.message_id.encode(), count): range(len(request.records))}
        return {}

    @staticmethod
    def _parts(
        request: broker_pb2.ProduceRequest,
        topic: TopicRecord,
        positions_of: Mapping[PartitionId, Sequence[int]],
        timeout_ms: int,
    ) -> list[SubRequest]:
        """A request for each partition. All records are checked before, so that a bad one is named as it was sent, and
        nothing is appended beside it."""
        check_records(request.records)
        parts = []
        for partition, positions in positions_of.items():
            part = broker_pb2.ProduceRequest(
                topic=request.topic,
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
            raise InvalidArgument("either a batch or plain records, not both", field="records")
        if request.message_id:
            raise InvalidArgument("a batch has its id in its header", field="message_id")
    elif not request.records:
        raise InvalidArgument("neither a batch nor records", field="batch")
    if request.message_id:
        check_message_id(request.message_id, "message_id")
    if request.record_ids:
        _check_named(request)
    if request.HasField("transaction"):
        check_transaction(request.transaction)
    if request.HasField("expected_offset"):
        if not request.HasField("partition"):
            raise InvalidArgument("is required where an offset is expected", field="partition")
        expect_at_most(OFFSET_MAX, request.expected_offset, "expected_offset")
    if len(request.records) > PLAIN_RECORDS_MAX:
        raise InvalidArgument(
            f"{len(request.records)} plain records, at most {PLAIN_RECORDS_MAX}: make a batch of them", field="records"
        )
    if request.records and not topic.settings.deletes:
        check_keys(request.records, "records")


def _check_named(request: broker_pb2.ProduceRequest) -> None:
    if not request.HasField("partition"):
        raise InvalidArgument("is required where records have ids: each partition knows its own", field="partition")
    if request.message_id or request.HasField("expected_offset") or request.HasField("transaction"):
        raise InvalidArgument("not beside a message id, an expected offset or a transaction", field="record_ids")
    check_record_ids(request.record_ids, len(request.records))


def _plain(request: broker_pb2.ProduceRequest, limits: TopicLimits) -> PlainRecords | None:
    """Plain records that ask for nothing special may share an entry with those of other requests; None: others. Where
    their partition, or a queue group, may be too deep for them, each request is judged by itself."""
    if not request.records or request.message_id or request.HasField("expected_offset"):
        return None
    if request.HasField("transaction") or request.record_ids:
        return None
    if limits.depth or limits.queue_groups:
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
        return named_batch(request.records, request.record_ids, topic.settings.max_batch_bytes)
    made = make_batch(request.records, message_id=request.message_id, field="records")
    batch = check_batch(made, max_batch_bytes=topic.settings.max_batch_bytes, field="records")
    return batch if transaction is None else in_transaction(batch, transaction)


def acks_of(request: broker_pb2.ProduceRequest | queue_pb2.AckAndPublishRequest) -> Acks:
    acks = _ACKS.get(request.acks)
    if acks is None:
        raise InvalidArgument(f"acks {request.acks} is not known here", field="acks")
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


PRODUCE = "/raftmq.v1.Broker/Produce"
IN_FLIGHT_MAX = 128
"""Batches of one stream whose results the client has not taken yet; the next request is not read before."""
IN_FLIGHT_BYTES_MAX = 16 * 1024 * 1024

Place = tuple[str, int]
"""Topic and partition."""
Outcome = Callable[[], broker_pb2.ProduceResponse]
"""Makes the response, or raises what Produce would have ended with."""


async def produce_stream(calls: CallDispatcher, stream: Stream) -> None:
    """Serve one stream until the client has closed its side and has every result.

    Where it ends otherwise (a message that is none, the node's own end), reading stops; whatever was under way by then
    still gets its result before the status.
    """
    pipeline = _Pipeline(calls, stream)
    reader = asyncio.create_task(stream.unless_ended(pipeline.read()), name="produce-stream-reader")
    try:
        await pipeline.send_results(reader)
        reader.result()
    finally:
        reader.cancel()
        await asyncio.wait({reader})
        await pipeline.cancel()


class _Pipeline:
    """The batches of one stream that are under way, and the results that wait to be sent."""

    def __init__(self, calls: CallDispatcher, stream: Stream) -> None:
        self._calls = calls
        self._stream = stream
        self._tasks: set[asyncio.Task[None]] = set()
        self._newest: dict[Place, asyncio.Task[None]] = {}
        """Of the tasks for each partition."""
        self._looking: dict[Place, asyncio.Task[None]] = {}
        """Of the tasks for each partition the newest one that had to look for its topic: nothing may overtake it."""
        self._results: deque[tuple[int, Outcome, int, int]] = deque()
        """Correlation id, result, bytes of the request, and how many of them were taken from the stream's allowance."""
        self._joins = False
        self._count = 0
        self._bytes = 0
        # Invariant: both cover what is in _tasks and in _results.
        self._changed = asyncio.Event()
        """Set for the reader (room) and for the sender (results): each looks again at what it waits for."""

    async def read(self) -> None:
        """Take requests until there are no more. Raises InvalidArgument on bytes that are none."""
        async for request in self._stream.requests():
            size = request.ByteSize()
            while not self._fits(size):
                self._changed.clear()
                await self._changed.wait()
            self._count += 1
            self._bytes += size
            self._joins = self._joins or request.join_results
            self._start(request, size)

    def _fits(self, size: int) -> bool:
        """A request that is larger than the bound fits when it is alone."""
        return not self._count or (self._count < IN_FLIGHT_MAX and self._bytes + size <= IN_FLIGHT_BYTES_MAX)

    def _start(self, request: broker_pb2.ProduceStreamRequest, size: int) -> None:
        context = CallContext.starting(CALL_MAX_MS, self._stream.caller, patient=False)

        taken = 0

        def settle(outcome: Outcome) -> None:
            self._results.append((request.correlation_id, outcome, size, taken))
            self._changed.set()

        partition = (request.produce.topic, request.produce.partition)
        try:
            self._stream.allowance.take(size)
            taken = size
            responders = self._find(request.produce, context)
            if (
                responders
                and not self._tasks
                and self._calls.begin(PRODUCE, request.produce, responders, context, settle)
            ):
                return
        except Exception as error:  # noqa: BLE001  one bad request must not end the stream
            settle(partial(_raise, error))
            return
        before, looking = self._newest.get(partition), self._looking.get(partition)
        task = self._newest[partition] = asyncio.create_task(
            self._append(request.produce, before, looking, responders, context, settle), name="produce-stream-batch"
        )
        if responders is None:
            self._looking[partition] = task
        self._tasks.add(task)
        task.add_done_callback(partial(self._ended, partition))

    def _find(self, request: broker_pb2.ProduceRequest, context: CallContext) -> Responders:
        """None: it has to be looked for. Raises RaftmqError."""
        try:
            return self._calls.find(PRODUCE, request, context)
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
        """`before`: the request before this one to the same partition, if that was under way when this one began;
        `looking`: the last of those that had to look for their topic."""
        try:
            if responders is None:
                responders = await self._calls.target(PRODUCE, request, context)
            if looking is not None:
                await asyncio.wait({looking})
            if not isinstance(responders, FanOut):
                # The requests of a fan-out begin a turn of the loop later: so must what was sent after them.
                await asyncio.sleep(0)
            try:
                response = await self._calls.answer(PRODUCE, request, responders, context)
            except (OutOfOrderSequence, UnknownProducer):
                if before is None:
                    raise
                await asyncio.wait({before})  # it has not been overtaken any more, whatever became of it
                response = await self._calls.answer(PRODUCE, request, responders, context)
        except Exception as error:  # noqa: BLE001
            settle(partial(_raise, error))
        else:
            settle(lambda: response)

    async def send_results(self, reader: asyncio.Task[None]) -> None:
        """Send results as they come, until `reader` is done and nothing is under way."""
        reader.add_done_callback(lambda _: self._changed.set())
        while self._count or not reader.done():
            if not self._results:
                self._changed.clear()
                await self._changed.wait()
                continue
            count = len(self._results) if self._joins else 1
            taken = [self._results.popleft() for _ in range(count)]
            first, *others = (self._told(correlation_id, outcome) for correlation_id, outcome, *_ in taken)
            first.more.extend(others)
            await self._stream.send(first)
            self._count -= count
            self._bytes -= sum(size for *_, size, _ in taken)
            self._stream.allowance.give_back(sum(size for *_, size in taken))
            self._changed.set()

    def _told(self, correlation_id: int, outcome: Outcome) -> broker_pb2.ProduceStreamResponse:
        try:
            return broker_pb2.ProduceStreamResponse(correlation_id=correlation_id, response=outcome())
        except Exception as error:  # noqa: BLE001  a result like any other
            message = told(self._stream.name, error)
            return broker_pb2.ProduceStreamResponse(correlation_id=correlation_id, error=message)

    async def cancel(self) -> None:
        """The client has gone: stop waiting. What was appended stays appended."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(set(self._tasks))


def _raise(error: Exception) -> NoReturn:
    raise error
