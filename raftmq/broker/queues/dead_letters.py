"""Copies of parked messages in dead-letter topics, made by the leaders of the partitions where they are parked.

    parked ──Produce, under a message id──> dead-letter topic ──acknowledged──> Routed, in the partition's own log

At least once: if a leader dies in between, its successor sends the copy again, under the same id. A message that cannot
be copied stays parked and is tried again; it is logged, and counted by DescribeGroup as `unrouted`.

A message that one topic took fits into every dead-letter topic with the same limit: a copy that is too large is
compressed, then loses some of the headers that describe it, and in the end its id.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import structlog

from raftmq.access.callers import NODE
from raftmq.broker.deadlines import CallContext
from raftmq.broker.dispatcher import CallDispatcher
from raftmq.broker.produce import PRODUCE
from raftmq.broker.view import MetadataView
from raftmq.errors import DataLoss, RaftmqError
from raftmq.frozen import frozen
from raftmq.ids import Offset
from raftmq.metadata.features import PARKINGS_NAMED
from raftmq.metadata.image import PartitionRecord, TopicRecord
from raftmq.metadata.queue_groups import QueueGroupRecord
from raftmq.partition.queues.commands import Routed
from raftmq.partition.queues.group import RecordState
from raftmq.records.batch import (
    HEADER_NAME_BYTES_MAX,
    HEADER_VALUE_BYTES_MAX,
    PRIORITY_MAX,
    RECORD_HEADERS_MAX,
    TIMESTAMP_MAX_MS,
    make_batch,
    partition_for_key,
)
from raftmq.replica.queues.group_leader import QueueGroupLeader
from raftmq.replica.queues.peek import Peeked, PeekRequest
from raftmq.v1 import broker_pb2, types_pb2

INTERVAL_S = 1.0
BATCH = 100
"""Most messages that are copied at once, of one partition and group."""
REMOVE_STEP = 1_000
"""Messages of one entry that are removed, because they were copied before ``dead_letter_remove`` was set."""
LIMIT_MS = 10_000
LOG_INTERVAL_S = 10.0
PREFIX = "raftmq-dead-letter-"
PLAIN_ROOM = 1_024
"""An upper limit for how much larger a batch is than the request with its plain record."""

Headers = Sequence[tuple[str, object]]
ORIGIN_HEADERS = 4
"""The first ones: topic, partition, offset and group."""

_log = structlog.get_logger(__name__)


@frozen
class DeadLetter:
    """A parked message on its way."""

    record: types_pb2.Record
    """As it was appended."""
    reason: str
    """The word given to Park, or EXPIRED, OVERFLOWED, TOO_MANY_DELIVERIES, TOO_MANY_FAILURES, LEASE_EXPIRED."""
    message_id: str
    """The same whenever this parking is sent, by whichever leader. A message that is parked again gets another."""
    partition: int = 0
    offset: int = 0
    error: str = ""
    attempts: int = 0
    failures: int = 0
    parked_ms: int = 0
    """When it was parked, in milliseconds since the Unix epoch."""


Carrier = Callable[[Sequence[DeadLetter]], Awaitable[Sequence[bool]]]
"""Sends copies of messages of one partition, in their order, and tells of each whether it is safe. One that is not is
offered again later. May raise RaftmqError: then none is."""


class DeadLetters:
    def __init__(self, view: MetadataView, calls: CallDispatcher) -> None:
        self._view = view
        self._calls = calls
        self._next: dict[tuple[int, int], int] = {}
        """Where to go on, by group and partition: a message that cannot be copied must not delay later ones."""
        self._busy: set[int] = set()
        """Groups whose messages are being copied."""
        self._logged_at: dict[int, float] = {}
        self.carrier: Callable[[TopicRecord, QueueGroupRecord], Carrier | None] | None = None
        """Asked for each group with a ``dead_letter_exchange``: who sends its copies, instead of this node's way."""
        self.interval_s = INTERVAL_S
        """Between two runs."""
        self.limit_ms = LIMIT_MS
        """Of the call that produces a copy, and of the one that records it."""

    async def run(self) -> None:
        """Until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(self.interval_s)
                self.run_once(tasks)

    def run_once(self, tasks: asyncio.TaskGroup) -> None:
        """Begin to copy parked messages of partitions that are led here, a batch of each. Each group has a task: a
        dead-letter topic that does not answer must not delay other groups."""
        image = self._view.cluster.image
        topics = {topic.topic_id: topic for topic in image.topics.values()}
        for _, group in sorted(image.queue_groups.items()):
            topic = topics.get(group.topic_id)
            if group.settings.dead_letter_topic and topic is not None and group.id not in self._busy:
                self._busy.add(group.id)
                tasks.create_task(self._copy_all(topic, group), name=f"dead-letters-{group.id}")

    async def _copy_all(self, topic: TopicRecord, group: QueueGroupRecord) -> None:
        try:
            for partition in topic.partitions:
                if self._view.host.leads(partition.group):
                    await self._copy_batch(topic, partition, group)
        finally:
            self._busy.discard(group.id)

    async def _copy_batch(self, topic: TopicRecord, partition: PartitionRecord, group: QueueGroupRecord) -> None:
        key = (group.id, partition.group)
        try:
            leader = await self._view.queues.group(partition.group, group)
            asked = PeekRequest(RecordState.PARKED, self._next.get(key, 0), BATCH, unrouted=True)
            found, following = await leader.peek(asked)
            self._next[key] = following or 0
            readable = [(parked, parked.record) for parked in found if parked.record is not None]
            unreadable = len(found) - len(readable)
            if unreadable:
                self._failed(group, DataLoss(f"{unreadable} of partition {partition.partition} cannot be read"))
            results = await asyncio.gather(*(self._send(topic, partition, group, *copied) for copied in readable))
            copied = [parked for (parked, _), was_copied in zip(readable, results, strict=True) if was_copied]
            if copied:
                # A message that was redriven and parked again meanwhile needs another copy: the ticks tell.
                has_ticks = self._view.cluster.image.cluster_version >= PARKINGS_NAMED
                ticks = [parked.parked_tick for parked in copied] if has_ticks else []
                offsets = [Offset(parked.offset) for parked in copied]
                op = Routed(leader.queue, offsets, group.settings.dead_letter_remove, ticks)
                await leader.execute(op, self.limit_ms)
            if group.settings.dead_letter_remove:
                await self._remove_copied(leader)
        except RaftmqError as error:
            self._failed(group, error)  # most likely the leadership has moved: the next leader copies them

    async def _remove_copied(self, leader: QueueGroupLeader) -> None:
        """Remove messages that were copied before ``dead_letter_remove`` was set. Not in clusters whose nodes do not
        compare the ticks: a message that is parked again at this moment would be removed without a copy."""
        if self._view.cluster.image.cluster_version < PARKINGS_NAMED:
            return
        while copied := leader.routed(REMOVE_STEP):
            offsets, ticks = [parked.offset for parked in copied], [parked.parked_tick for parked in copied]
            await leader.execute(Routed(leader.queue, offsets, remove=True, parked_ticks=ticks), self.limit_ms)

    async def _send(
        self,
        topic: TopicRecord,
        partition: PartitionRecord,
        group: QueueGroupRecord,
        parked: Peeked,
        record: types_pb2.Record,
    ) -> bool:
        """Whether the copy is acknowledged."""
        # A message that is parked again later gets another copy.
        message_id = f"dead-letter-{group.id}-{partition.group}-{parked.offset}-{parked.parked_tick}"
        about = _headers(topic.name, partition.partition, group.name, parked)
        target = self._view.cluster.image.topics.get(group.settings.dead_letter_topic)
        request = _request(group.settings.dead_letter_topic, target, record, about, message_id)
        context = CallContext.starting(self.limit_ms, NODE)
        try:
            await self._calls.call(PRODUCE, request, context)
        except RaftmqError as error:
            self._failed(group, error)
            return False
        return True

    def _failed(self, group: QueueGroupRecord, error: RaftmqError) -> None:
        now = asyncio.get_running_loop().time()
        if now - self._logged_at.get(group.id, -LOG_INTERVAL_S) >= LOG_INTERVAL_S:
            self._logged_at[group.id] = now
            target = group.settings.dead_letter_topic
            _log.warning("dead letters wait", queue=group.name, to=target, reason=error.reason, detail=error.message)


def _request(
    name: str, topic: TopicRecord | None, original: types_pb2.Record, about: Headers, message_id: str
) -> broker_pb2.ProduceRequest:
    """Appends a copy of `original` to the topic `name`, with as many of the headers as fit."""
    plain = broker_pb2.ProduceRequest(topic=name, records=[_copy(original, about)], message_id=message_id)
    if topic is None or plain.ByteSize() + PLAIN_ROOM <= topic.settings.max_batch_bytes:
        return plain
    key = original.key if original.HasField("key") else message_id.encode()
    partition = partition_for_key(key, len(topic.partitions))
    for headers, known_by in ((about, message_id), (about[:ORIGIN_HEADERS], message_id), ((), message_id), ((), "")):
        batch = make_batch([_copy(original, headers)], message_id=known_by, codec=types_pb2.CODEC_ZSTD)
        if batch.header.ByteSize() + len(batch.records) <= topic.settings.max_batch_bytes:
            return broker_pb2.ProduceRequest(topic=name, partition=partition, batch=batch)
    return plain  # it will be refused, and that is logged


def _headers(topic: str, partition: int, group: str, parked: Peeked) -> Headers:
    return (
        ("topic", topic),
        ("partition", partition),
        ("offset", parked.offset),
        ("group", group),
        ("reason", parked.reason),
        ("error", parked.error),
        ("attempts", parked.attempts),
        ("failures", parked.failures),
    )


def _copy(original: types_pb2.Record, about: Headers) -> types_pb2.Record:
    """The record with these headers, and without its schedule and expiry."""
    # The content of batches is not checked when they are appended: values out of range must not prevent the copy.
    timestamp_ms = original.timestamp_ms if 0 <= original.timestamp_ms <= TIMESTAMP_MAX_MS else 0
    record = types_pb2.Record(timestamp_ms=timestamp_ms, priority=min(PRIORITY_MAX, original.priority))
    if original.HasField("key"):
        record.key = original.key
    if original.HasField("value"):
        record.value = original.value
    headers = [
        header
        for header in original.headers
        if 1 <= len(header.name.encode()) <= HEADER_NAME_BYTES_MAX and len(header.value) <= HEADER_VALUE_BYTES_MAX
    ]
    record.headers.extend(headers[: RECORD_HEADERS_MAX - len(about)])
    for name, value in about:
        record.headers.add(name=PREFIX + name, value=str(value).encode())
    return record
