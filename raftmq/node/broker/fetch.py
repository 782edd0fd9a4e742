"""Fetch and Subscribe: reading stored batches, or the plain records in them, from an offset.

Subscribe runs Fetch in a loop and pushes responses while the client has credit. Each fetch is routed like a client's
own, so a subscription works on any node and follows leadership changes. With ``no_forward``, the stream ends instead
and names the new leader. It also ends when its topic is deleted, because its offsets mean nothing in a new topic of the
same name.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from functools import partial

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import Caller
from raftmq.common.ids import Offset
from raftmq.common.rpc import READ_BYTES_DEFAULT
from raftmq.core.partition.transactions import is_marker
from raftmq.core.records.batch import (
    FLAG_CONTROL,
    GAP_MAX,
    build_batch,
    gap_batch,
    parse_stored_header_into,
)
from raftmq.core.records.batch_pieces import Piece
from raftmq.core.records.protobuf_wire import varint
from raftmq.errors import InvalidArgument, NoLeader, NotLeader, RaftmqError
from raftmq.node.broker.dispatch.deadlines import CALL_MAX_MS, LEADER_WAIT_MS, CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import LeaderTarget, Responders
from raftmq.node.broker.dispatch.request_validation import OFFSET_MAX, read_duration_ms
from raftmq.node.broker.dispatch.streaming_rpc import Credit, Stream
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.partition.partition_reader import Visibility
from raftmq.node.partition.stored_batches import decode_piece_at, offset_after, report_skipped
from raftmq.node.scheduling.memory_budget import Purpose, Reservation
from raftmq.node.scheduling.scheduler import is_budget_exhausted, pause
from raftmq.v1 import broker_pb2, types_pb2

MAX_BYTES_MAX = 8 * 1024 * 1024
MAX_WAIT_MAX_MS = 60_000
MIN_OFFSET_WAIT_MS = 5_000
PAUSE_EVERY = 100
"""Number of records that are added to a response between two checks of the scheduler's budget."""
max_wait_ms = partial(read_duration_ms, field="max_wait", default=0, low=0, high=MAX_WAIT_MAX_MS)
"""Returns a request's maximum wait for records. Raises InvalidArgument."""
_SIGHTS = {
    types_pb2.ISOLATION_LEVEL_UNSPECIFIED: Visibility.COMMITTED,
    types_pb2.ISOLATION_LEVEL_READ_COMMITTED: Visibility.COMMITTED,
    types_pb2.ISOLATION_LEVEL_READ_UNCOMMITTED: Visibility.ALL,
}


class FetchMethod:
    def __init__(self, view: MetadataView) -> None:
        self._view = view

    def target(self, request: broker_pb2.FetchRequest) -> LeaderTarget:
        """Validate `request` and return where it must be routed."""
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        if not request.HasField("partition"):
            raise InvalidArgument("is required", field="partition")
        partition = self._view.partition(topic, request.partition)
        if not request.HasField("offset"):
            raise InvalidArgument(
                "an offset is required, because any default could skip or repeat records", field="offset"
            )
        if request.offset > OFFSET_MAX:
            raise InvalidArgument(f"the offset must be at most {OFFSET_MAX}, but is {request.offset}", field="offset")
        if request.min_offset > OFFSET_MAX:
            raise InvalidArgument(
                f"min_offset must be at most {OFFSET_MAX}, but is {request.min_offset}", field="min_offset"
            )
        validate_limits(request)
        if request.isolation not in _SIGHTS:
            raise InvalidArgument(f"isolation level {request.isolation} is not supported", field="isolation")
        # The waits for records and for the minimum high watermark are added to the wait for a leader.
        limit_ms = max_wait_ms(request) + LEADER_WAIT_MS
        if request.min_offset:
            limit_ms += max(max_wait_ms(request), MIN_OFFSET_WAIT_MS)
        return LeaderTarget(
            partition.group, limit_ms, request.no_forward, any_replica=request.any_replica, topic_id=topic.topic_id
        )

    async def fetch(self, request: broker_pb2.FetchRequest, context: CallContext) -> broker_pb2.FetchResponse:
        """Read records from a partition, as its leader or as a follower. The request has already been validated and
        routed.
        """
        with Reservation(self._view.local_partitions.budget, Purpose.RESPONSES) as memory:
            offset = request.offset
            while True:
                response, has_skipped = await self._fetch(request, Offset(offset), context, memory)
                if not has_skipped or response.records or response.batches or response.next_offset <= offset:
                    return response
                # A caller that continues after its last record would otherwise never get past malformed ones.
                offset = response.next_offset
                memory.resize(0)

    async def _fetch(
        self, request: broker_pb2.FetchRequest, offset: Offset, context: CallContext, memory: Reservation
    ) -> tuple[broker_pb2.FetchResponse, bool]:
        """Return the response for a read from `offset`, and whether an empty one has passed malformed records."""
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        partition = self._view.partition(topic, request.partition)
        name = f"{topic.name}/{partition.partition}"
        (max_bytes, min_bytes), wait_ms = validate_limits(request), max_wait_ms(request)
        local_partitions, group, least = self._view.local_partitions, partition.group, Offset(request.min_offset)
        observation = _SIGHTS[request.isolation]
        if request.with_aborted and observation is Visibility.COMMITTED:
            observation = Visibility.DECIDED
        if request.any_replica and not self._view.replicas.leads(group):
            fetched = await local_partitions.fetch_replica(
                group, offset, max_bytes, min_bytes, context.wait_ms(wait_ms), least, observation, memory
            )
        else:
            if least:
                await local_partitions.wait_for_offset(
                    group, least, context.cap_to_remaining(max(wait_ms, MIN_OFFSET_WAIT_MS))
                )
            fetched = await local_partitions.fetch(
                group, offset, max_bytes, min_bytes, context.wait_ms(wait_ms), observation, memory=memory
            )
        batches = fetched.batches
        bounds = fetched.bounds
        if observation is Visibility.ALL and not request.with_aborted:
            batches = [batch for batch in batches if not is_marker(batch)]
        response = broker_pb2.FetchResponse(
            header=self._view.header(partition.group, bounds.term),
            high_watermark=bounds.high_watermark,
            last_stable_offset=bounds.last_stable_offset,
            log_start_offset=bounds.log_start_offset,
            next_offset=fetched.next_offset,
        )
        for transaction in fetched.aborted if request.with_aborted else ():
            response.aborted.add(producer_id=transaction.producer_id, first_offset=transaction.first_offset)
        if request.plain_records:
            await unpack(response, batches, offset, max_bytes, memory, name)
            return response, bool(batches)
        tells_gaps = request.kafka_batches and not request.with_aborted
        position = int(offset)
        expanded = 0
        for row in batches:
            if tells_gaps:
                _add_gap_batches(response, position, row.base_offset, bounds.term)
            stored = _add_batch(response, row)
            if stored.header.codec == types_pb2.CODEC_KAFKA and not request.kafka_batches:
                piece = None
                if expanded <= max_bytes:
                    piece = await decode_piece_at(
                        row, stored.header, offset, memory, may_wait=len(response.batches) == 1
                    )
                if piece is None:
                    del response.batches[-1]
                    response.next_offset = row.base_offset
                    return response, False
                if piece.error:
                    report_skipped(name, row, piece)
                    del response.batches[-1]
                else:
                    _convert_kafka_batch(stored, piece)
                    expanded += len(piece.raw) - len(row.payload)
                if piece.end < row.count:
                    response.next_offset = offset_after(row, piece)
                    return response, bool(piece.error)
            position = row.next_offset
            if is_budget_exhausted():
                await pause()
        if tells_gaps:
            _add_gap_batches(response, position, fetched.next_offset, bounds.term)
        return response, bool(batches)


def _add_batch(response: broker_pb2.FetchResponse, row: BatchRow) -> types_pb2.StoredBatch:
    """Add a stored batch to a fetch response. Its payload is copied as it is, and only once."""
    stored = response.batches.add(
        base_offset=row.base_offset, leader_epoch=row.term, append_time_ms=row.wall_ms, records=row.payload
    )
    parse_stored_header_into(row.header, into=stored.header)
    return stored


def _convert_kafka_batch(stored: types_pb2.StoredBatch, piece: Piece) -> None:
    """Replace a batch in Kafka's format with `piece` of it in raftmq's."""
    stored.base_offset += piece.first
    stored.header.count = piece.end - piece.first
    stored.records = build_batch(stored.header, piece.raw).records


def _add_gap_batches(response: broker_pb2.FetchResponse, position: int, until: int, term: int) -> None:
    """Add placeholder batches to a fetch response that tell the consumer to skip the offsets in [position, until)."""
    while position < until:
        size = min(until - position, GAP_MAX)
        batch = gap_batch(size)
        response.batches.add(base_offset=position, leader_epoch=term, header=batch.header, records=batch.records)
        position += size


async def unpack(
    response: broker_pb2.FetchResponse,
    batches: Sequence[BatchRow],
    offset: int,
    max_bytes: int,
    memory: Reservation,
    partition_name: str,
) -> None:
    """Decode `batches` and add their records from `offset` on to the fetch response, until `max_bytes` is reached.

    At least one record is added, unless only malformed ones were found, which are skipped and logged.
    """
    size = 0
    for row in batches:
        header = types_pb2.BatchHeader.FromString(row.header)
        if (piece := await decode_piece_at(row, header, offset, memory, may_wait=not response.records)) is None:
            response.next_offset = row.base_offset
            return
        if piece.error:
            report_skipped(partition_name, row, piece)
        if is_budget_exhausted():
            await pause()
        for position, record, record_bytes in _records_with_offsets(row, piece, offset):
            # Count the offset and timestamp too. They dominate a small record, and a million empty records can compress
            # to 100 bytes.
            fetched = response.records.add(offset=position, append_time_ms=row.wall_ms)
            size += fetched.ByteSize() + len(varint(record_bytes)) + 1 + record_bytes
            number = len(response.records)
            if number > 1 and size > max_bytes:
                del response.records[-1]
                response.next_offset = position
                return
            fetched.record.CopyFrom(record)  # passing it to `add` would copy it twice
            if not number % PAUSE_EVERY and is_budget_exhausted():
                await pause()
        if piece.end < header.count:
            response.next_offset = offset_after(row, piece)
            return


def _records_with_offsets(row: BatchRow, piece: Piece, offset: int) -> Iterator[tuple[int, types_pb2.Record, int]]:
    """Yield the records of a piece of a batch from `offset` on, each with its offset and at least its size."""
    records = piece.record_set.records
    sizes = piece.large_record_sizes()

    def size_at(index: int) -> int:
        return sizes[index] if sizes else records[index].ByteSize()

    if not row.span:
        first = row.base_offset + piece.first
        for index in range(max(0, offset - first), len(records)):
            yield first + index, records[index], size_at(index)
        return
    for index, record in enumerate(records):
        position = row.base_offset + record.offset_delta
        record.ClearField("offset_delta")  # it is meaningless without the batch
        if position >= offset:
            yield position, record, size_at(index)


def validate_limits(request: broker_pb2.FetchRequest) -> tuple[int, int]:
    """Validate the size limits of a fetch request, and return (max_bytes, min_bytes) with defaults applied."""
    max_bytes = request.max_bytes or READ_BYTES_DEFAULT
    min_bytes = request.min_bytes or 1
    if max_bytes > MAX_BYTES_MAX:
        raise InvalidArgument(f"max_bytes must be at most {MAX_BYTES_MAX}, but is {max_bytes}", field="max_bytes")
    if min_bytes > max_bytes:
        raise InvalidArgument(f"min_bytes ({min_bytes}) must not exceed max_bytes ({max_bytes})", field="min_bytes")
    return max_bytes, min_bytes


POLL_MS = 30_000
"""How long one internal fetch waits for records. The next fetch follows transparently to the client."""
ANSWER_BYTES_MAX = 1024 * 1024
"""Soft limit on the bytes read and buffered for a subscriber at once."""
RECORD_BYTES = 1024
"""Assumed record size until the first record has been sent."""
HINT_WAIT_MS = 1_000
"""How long a stream that must not be forwarded waits to learn the new leader."""


async def subscribe(dispatcher: CallDispatcher, stream: Stream) -> None:
    """Serve one stream until it has an error, or the client has closed its side and used up its credit."""
    requests = stream.requests()
    first = await stream.await_unless_ended(anext(requests, None))
    if first is None:
        return
    fetch = _initial_fetch_request(first)
    credit = Credit()
    credit.grant(first.records, first.bytes)

    async def follow() -> None:
        async for request in requests:
            if request.HasField("subscription"):
                raise InvalidArgument(
                    "only the first message of a stream may have a subscription", field="subscription"
                )
            credit.grant(request.records, request.bytes)
        credit.close()

    granting = asyncio.create_task(follow(), name="subscribe-credit")
    granting.add_done_callback(stream.end_if_failed)
    record_bytes = RECORD_BYTES
    dispatcher.readers.note_reader_joined(fetch.topic)  # also while it has no credit
    try:
        while await stream.await_unless_ended(credit.wait_for_credit()):
            if dispatcher.quotas.active:
                await stream.await_unless_ended(stream.allowance.wait_to_read())
            # A client that grants a few records at a time must not cause a mebibyte to be read each time. Wasted reads
            # stay close to the size of the previous response.
            fetch.max_bytes = min(credit.bytes, credit.items * record_bytes, ANSWER_BYTES_MAX)
            stream.allowance.limit_read(fetch)
            answer = await stream.await_unless_ended(_fetch(dispatcher, fetch, stream.caller))
            _trim_to_credit(credit, answer)
            if answer.batches:
                record_bytes = _mean_record_bytes(answer)
                # A SubscribeResponse has the same field numbers, so the serialized bytes are identical.
                await stream.send(answer)
            fetch.offset = answer.next_offset
    finally:
        dispatcher.readers.note_reader_left(fetch.topic)
        granting.cancel()
        await asyncio.wait({granting})


def _trim_to_credit(credit: Credit, answer: broker_pb2.FetchResponse) -> None:
    """Deduct a fetch response from the stream's credit, and drop the batches that exceed it.

    The first batch is always kept.
    """
    for position, batch in enumerate(answer.batches):
        if batch.header.flags & FLAG_CONTROL:
            continue  # it has no records for which the client would grant new credit
        if position and not credit.is_positive:
            answer.next_offset = batch.base_offset
            del answer.batches[position:]
            return
        credit.spend(batch.header.count, len(batch.records))


def _mean_record_bytes(answer: broker_pb2.FetchResponse) -> int:
    """Return the mean record size in `answer`, including batch headers."""
    size = sum(batch.ByteSize() for batch in answer.batches)
    return -(-size // sum(batch.header.count for batch in answer.batches))


def _initial_fetch_request(request: broker_pb2.SubscribeRequest) -> broker_pb2.FetchRequest:
    """Build the first fetch request of a Subscribe stream. Raises InvalidArgument if the stream's first message has no
    subscription. The other fields are validated when the fetch runs.
    """
    if not request.HasField("subscription"):
        raise InvalidArgument("the first message of a stream must have a subscription", field="subscription")
    wanted = request.subscription
    fetch = broker_pb2.FetchRequest(
        topic=wanted.topic,
        partition=wanted.partition if wanted.HasField("partition") else None,
        offset=wanted.offset if wanted.HasField("offset") else None,
        isolation=wanted.isolation,
        no_forward=wanted.no_forward,
        kafka_batches=wanted.kafka_batches,
        any_replica=wanted.any_replica,
    )
    fetch.max_wait.FromMilliseconds(POLL_MS)
    return fetch


async def _fetch(
    dispatcher: CallDispatcher, request: broker_pb2.FetchRequest, caller: Caller
) -> broker_pb2.FetchResponse:
    context = CallContext.for_new_call(CALL_MAX_MS, caller)
    try:
        target = await dispatcher.target(rpc_methods.FETCH, request, context)
        assert isinstance(target, LeaderTarget), "one partition is read"
        request.topic_id = target.topic_id
        return await _fetch_routed(dispatcher, request, target, context)
    except RaftmqError as error:
        if error.field:
            error.field = f"subscription.{error.field.removesuffix('_id')}"  # it names no id
        raise


async def _fetch_routed(
    dispatcher: CallDispatcher, request: broker_pb2.FetchRequest, target: Responders, context: CallContext
) -> broker_pb2.FetchResponse:
    """Fetch once from the node that serves the partition.

    If forwarding is disabled and this node has lost the leadership, the error names the next leader.
    """
    leader_retry = dispatcher.new_leader_retry(context)
    while True:
        try:
            answer = await dispatcher.answer(rpc_methods.FETCH, request, target, context)
        except (NotLeader, NoLeader) as error:
            if not request.no_forward or "leader_node" in error.metadata:
                raise
            await leader_retry.back_off_or_raise(error, HINT_WAIT_MS)
        else:
            return answer
