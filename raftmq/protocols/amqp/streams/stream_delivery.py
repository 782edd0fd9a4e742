"""Delivers the records of a topic to the AMQP consumers of a stream.

Each consumer has a reader, which goes through the committed records from its own offset. Readers at the same offset,
such as all at the end of the stream, share one fetch and its conversion. Nothing is leased or stored: any
acknowledgement or rejection only returns prefetch credit, and a client that reconnects says where it continues.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice

import structlog
from google.protobuf.message import Message as ProtobufMessage

from raftmq.common import rpc_methods
from raftmq.common.rpc import Method
from raftmq.errors import NotFound, OffsetOutOfRange, RaftmqError
from raftmq.node.client_context import CALL_MS, StreamPosition
from raftmq.node.scheduling.memory_budget import SMALL_BYTES, Purpose, Reservation
from raftmq.node.scheduling.scheduler import is_budget_exhausted, iterate_with_pauses, pause
from raftmq.protocols import privileged_calls
from raftmq.protocols.amqp.durable.durable_queues import Topic
from raftmq.protocols.amqp.queues.consumer_selection import ConsumerRotation, QueueConsumer
from raftmq.protocols.amqp.queues.queue_interface import Queue, Settlement
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.records.record_mapping import envelope_of
from raftmq.protocols.amqp.shared_state import PAUSE_MAX_S, PAUSE_S, AmqpContext
from raftmq.protocols.amqp.streams.stream_arguments import FIRST, LAST, NEXT, OFFSET, CombinedFilter, Subscription
from raftmq.protocols.amqp.wire.errors import AmqpError, Code
from raftmq.v1 import broker_pb2

_log = structlog.get_logger(__name__)

FETCH_BYTES = 256 * 1024
AHEAD_BYTES = 16 * 1024 * 1024
"""The readers of one stream on a node fetch about this much at once in total, but at least a record each."""
WAIT_MS = 10_000
KEEP_S = 2.0
"""A reader drops the records that it has fetched ahead once its consumer has had no credit for this long."""
DELIVER_MAX = 200
"""The number of messages that a reader delivers at once."""


class _Readers(ConsumerRotation):
    """The consumers of a stream. They do not take turns, so one that gains credit wakes its own reader."""

    def __init__(self) -> None:
        super().__init__()
        self.by_consumer: dict[QueueConsumer, _Reader | None] = {}

    def add(self, consumer: QueueConsumer) -> None:
        self.by_consumer[consumer] = None
        super().add(consumer)

    def resume(self, consumer: QueueConsumer, *, is_next: bool = False) -> None:
        if (reader := self.by_consumer.get(consumer)) is not None:
            reader.resumed.set()


class Stream(Queue):
    """A stream as this node's channels use it. Publishers append to `source` directly."""

    keeps_content = False

    def __init__(self, context: AmqpContext, key: str, changed: Callable[[Queue], None], source: Topic) -> None:
        super().__init__(key, source.declared, changed)
        self.source = source
        self.context = context
        self.consumers = self._readers = _Readers()
        self._chunks_by_offset: dict[int, _FetchedChunk] = {}
        """The records that readers are waiting for or delivering, by the offset from which they are fetched."""
        self._broker = context.with_node_permissions(privileged_calls.AMQP_STREAM)
        self._raft_group = context.cluster.image.topics[key].partitions[0].group

    # -- consumers ---------------------------------------------------------------------------------------------------

    async def resolve_start_offset(self, subscription: Subscription) -> int:
        """Return the offset from which a new consumer reads. It may be outside the log."""
        await self.flush()
        offsets = await self._list_offsets(subscription.since_ms)
        if subscription.since_ms is not None:
            start = offsets.offset_appended_at
        elif subscription.start == LAST:
            start = await self._last_offset(offsets.log_start_offset, offsets.last_stable_offset)
        elif isinstance(subscription.start, str):
            start = {FIRST: offsets.log_start_offset, NEXT: offsets.last_stable_offset}[subscription.start]
        else:
            start = subscription.start
        return max(start, self.declared.first_offset)

    async def _last_offset(self, start: int, end: int) -> int:
        """Return the offset of the last record before `end`, or `end` if there is none. Transaction markers, aborted
        records and log compaction can leave a gap of any length behind it.
        """
        until = end
        step = 1
        while until > start:
            offset = begin = max(start, until - step)
            offsets: list[int] = []
            while offset < until:
                response = await self.fetch(offset, 0)
                offsets = [record.offset for record in response.records if record.offset < until] or offsets
                offset = max(offset + 1, response.next_offset)
            if offsets:
                return offsets[-1]
            until = begin
            step = 2 * step
        return end

    def start_reader(self, consumer: QueueConsumer, subscription: Subscription, offset: int) -> None:
        """Start delivering from `offset` to a consumer that was added, unless it has been removed since."""
        if consumer in self._readers.by_consumer:
            self._readers.by_consumer[consumer] = _Reader(self, consumer, subscription, offset)

    def remove(self, consumer: QueueConsumer) -> None:
        super().remove(consumer)
        if (reader := self._readers.by_consumer.pop(consumer)) is not None:
            reader.task.cancel()

    def deliver_ready(self) -> None:
        """Do nothing, because each reader delivers when its consumer is resumed."""

    def settle(self, settlement: Settlement, messages: Sequence[Message]) -> None:
        """Do nothing: a stream neither removes a message nor delivers it again."""

    # -- broker calls ------------------------------------------------------------------------------------------------

    async def _call_leader[RequestT: ProtobufMessage, ResponseT: ProtobufMessage](
        self, method: Method[RequestT, ResponseT], request: RequestT, wait_ms: int = 0
    ) -> ResponseT:
        """Call the partition's leader, and retry without a time limit after retriable errors."""
        pause_s = PAUSE_S
        while True:
            try:
                return await self._broker.call(method, request, CALL_MS + wait_ms, group=self._raft_group)
            except RaftmqError as error:
                if not error.retriable:
                    raise
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_MAX_S)

    async def _list_offsets(self, since_ms: int | None = None) -> broker_pb2.PartitionOffsets:
        request = broker_pb2.ListOffsetsRequest(topic=self.key, topic_id=self.source.identity, partitions=[0])
        if since_ms is not None:
            request.appended_at.FromMilliseconds(since_ms)
        return (await self._call_leader(rpc_methods.LIST_OFFSETS, request)).partitions[0]

    async def fetch(self, offset: int, wait_ms: int) -> broker_pb2.FetchResponse:
        """Fetch committed records. For an offset outside the log, the response is empty and continues at the nearer
        end, so a consumer that retention has overtaken skips ahead, as in RabbitMQ.
        """
        request = broker_pb2.FetchRequest(topic=self.key, topic_id=self.source.identity, partition=0, offset=offset)
        request.plain_records, request.max_bytes = True, min(FETCH_BYTES, AHEAD_BYTES // (1 + len(self.consumers)))
        request.max_wait.FromMilliseconds(wait_ms)
        try:
            return await self._call_leader(rpc_methods.FETCH, request, wait_ms)
        except OffsetOutOfRange:
            offsets = await self._list_offsets()
            nearest = min(max(offset, offsets.log_start_offset), offsets.high_watermark)
            return broker_pb2.FetchResponse(next_offset=nearest)

    @contextmanager
    def share_chunk_at(self, offset: int, subscription: Subscription) -> Iterator[_FetchedChunk]:
        """Share the fetch from `offset` with other readers. It is cancelled or forgotten when the last one leaves."""
        if (chunk := self._chunks_by_offset.get(offset)) is None or not chunk.can_serve(subscription):
            chunk = self._chunks_by_offset[offset] = _FetchedChunk(self, offset)
        chunk.filter.add(subscription)
        chunk.readers += 1
        try:
            yield chunk
        finally:
            chunk.readers -= 1
            if not chunk.readers:
                chunk.close()
                if self._chunks_by_offset.get(offset) is chunk:
                    del self._chunks_by_offset[offset]

    # -- operations of channels --------------------------------------------------------------------------------------

    async def flush(self) -> None:
        await self.source.flush()

    async def count(self, *, is_use: bool = False) -> int:
        """Return the number of retained offsets, which includes those of transaction markers and removed records."""
        await self.flush()
        offsets = await self._list_offsets()
        return max(0, offsets.last_stable_offset - max(offsets.log_start_offset, self.declared.first_offset))

    async def get(self) -> tuple[Message | None, int]:
        raise AmqpError(Code.NOT_IMPLEMENTED, f"basic.get is not supported by stream '{self.declared.name}'")

    async def purge(self) -> int:
        raise AmqpError(Code.NOT_IMPLEMENTED, f"queue.purge is not supported by stream '{self.declared.name}'")


class _FetchedChunk:
    """The messages of one fetch. `is_ready` is set when it has ended, with them or with an `error`."""

    def __init__(self, stream: Stream, offset: int) -> None:
        self.readers = 0
        self.is_ready = asyncio.Event()
        self.messages: list[tuple[int, Message]] = []
        """The messages that pass `filter`, with their offsets."""
        self.filter = CombinedFilter()
        self._has_filtered_out_records = False
        self.append_times_ms: dict[int, int] = {}
        self.next_offset = self.end_offset = offset
        self.error: RaftmqError | None = None
        self._memory = Reservation(stream.context.node.budget, Purpose.READS)
        self._task = stream.context.spawn(self._fetch(stream, offset))

    async def _fetch(self, stream: Stream, offset: int) -> None:
        try:
            response = await stream.fetch(offset, WAIT_MS)
            self._memory.resize(response.ByteSize())
            seals = stream.context.cluster.image.users.seals
            async for stored in iterate_with_pauses(response.records):
                if not self.filter.may_match(stored.record):
                    self._has_filtered_out_records = True
                    continue
                envelope = envelope_of(stored.record, stream.declared.name, seals, stored.append_time_ms)
                message = Message(envelope.with_changes(headers={OFFSET: stored.offset}), stored.record.value)
                self.messages.append((stored.offset, message))
                self.append_times_ms[stored.offset] = stored.append_time_ms
            self.next_offset, self.end_offset = response.next_offset, response.high_watermark
        except RaftmqError as error:
            self.error = error
        finally:
            self.is_ready.set()

    def can_serve(self, subscription: Subscription) -> bool:
        """A fetch that has ended without messages serves nobody else. Otherwise a reader could come back to it again
        and again without waiting, and those that still hold it would never run.
        """
        if self.error is not None or (self.is_ready.is_set() and not self.messages):
            return False
        return not self._has_filtered_out_records or self.filter.covers(subscription)

    def close(self) -> None:
        self._task.cancel()
        self._memory.release()


class _Reader:
    """Reads a stream for one consumer, until the consumer is removed. It fetches only while the consumer has credit."""

    def __init__(self, stream: Stream, consumer: QueueConsumer, subscription: Subscription, offset: int) -> None:
        self.resumed = asyncio.Event()
        self._stream = stream
        self._consumer = consumer
        self._subscription = subscription
        self._next_fetch_offset = offset
        """The offset of the next fetch."""
        self._start_offset = offset
        """Earlier records are skipped. There are some if the consumer starts beyond the end of the log."""
        self._position = StreamPosition(stream.key, offset, stream.context.node.wall_ms())
        self.task = stream.context.spawn(self._run())

    async def _run(self) -> None:
        stream = self._stream
        stream.context.node.readers.note_reader_joined(stream.key)
        stream.context.node.readers.streams[self._position] = None
        try:
            while True:
                await self._wait_for_credit()
                with stream.share_chunk_at(self._next_fetch_offset, self._subscription) as chunk:
                    await chunk.is_ready.wait()
                    if chunk.error is not None:
                        raise chunk.error.copy()
                    self._next_fetch_offset = await self._deliver(chunk)
                del chunk  # the next one may be a long time in coming
        except RaftmqError as error:
            if not isinstance(error, NotFound):
                _log.warning("amqp consumers cancelled", queue=stream.key, reason=error.reason, detail=error.message)
            stream.remove(self._consumer)
            self._consumer.on_queue_deleted()
        finally:
            del stream.context.node.readers.streams[self._position]
            stream.context.node.readers.note_reader_left(stream.key)

    async def _wait_for_credit(self) -> None:
        while self._consumer.credit() <= 0:
            self.resumed.clear()
            await self.resumed.wait()

    async def _deliver(self, chunk: _FetchedChunk) -> int:
        """Deliver a chunk's messages as credit allows, and return the offset of the first that is still to be read."""
        wants = self._subscription.matches_filter
        waiting = deque(
            message for message in chunk.messages if message[0] >= self._start_offset and wants(message[1].envelope)
        )
        position = self._position
        position.end_offset = chunk.end_offset
        while waiting:
            position.offset, position.since_ms = waiting[0][0], chunk.append_times_ms[waiting[0][0]]
            if self._consumer.credit() <= 0:
                with suppress(TimeoutError):
                    async with asyncio.timeout(KEEP_S):
                        await self._wait_for_credit()
            if (count := min(self._consumer.credit(), len(waiting), DELIVER_MAX)) > 0:
                await self._wait_for_memory(sum(len(message.body) for _, message in islice(waiting, count)))
            if (count := min(self._consumer.credit(), count)) <= 0:
                return waiting[0][0]
            shared = (waiting.popleft()[1] for _ in range(count))
            self._consumer.deliver([Message(message.envelope, message.body) for message in shared])
            if is_budget_exhausted():
                await pause()
        position.offset = max(chunk.next_offset, self._start_offset)
        if position.offset >= chunk.end_offset:
            position.since_ms = self._stream.context.node.wall_ms()
        return chunk.next_offset

    async def _wait_for_memory(self, size: int) -> None:
        """Wait until there is memory for this consumer's copy of some messages. Its connection then counts them."""
        if size > SMALL_BYTES:
            with Reservation(self._stream.context.node.budget, Purpose.RESPONSES) as memory:
                await memory.acquire(size)
