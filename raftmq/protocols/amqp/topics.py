"""A queue that lasts: a topic with the queue group "amqp". Messages are appended to it, and leased from it.

A message is confirmed when the receipt of its batch has come, with ``acks=ALL``. A batch whose fate is not known is
sent again under the same producer and sequence for as long as it takes, so a change of leader neither loses a message
nor doubles it, and publishers notice only a late confirm.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any

from raftmq.common.ids import GroupId
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.records.batch import HEADER_BYTES_MAX, PRIORITY_MAX, seal_batch
from raftmq.errors import (
    MessageTooLarge,
    Outcome,
    OutOfOrderSequence,
    QueueFull,
    RaftmqError,
    UnknownProducer,
    UnknownTopic,
)
from raftmq.node.broker.dispatch.fields import milliseconds
from raftmq.node.broker.queues.receive import ACKS_MAX
from raftmq.protocols.amqp.context import CALL_MS, Parts
from raftmq.protocols.amqp.declarations import AT_ONCE_MS, GROUP, LEASE_MS, Declared, from_label
from raftmq.protocols.amqp.envelopes import Envelope
from raftmq.protocols.amqp.leased_queue import Received
from raftmq.protocols.amqp.outbox import BATCH_BYTES, BATCH_MAX, Outbox
from raftmq.protocols.amqp.queue import Message, Receipt, Verdict
from raftmq.protocols.amqp.records import envelope_of, written_record
from raftmq.settings import QueueSettings
from raftmq.v1 import admin_pb2, broker_pb2, queue_pb2, types_pb2

REJECTED = "rejected"
"""Why a message is parked that a client has rejected."""
_LEASE = milliseconds(LEASE_MS)
_Item = tuple[bytes, int]
"""A record as it is written, and its priority."""


def declared_of(topic: TopicRecord) -> Declared:
    return from_label(topic.settings.amqp_settings) or Declared(topic.name)


class Topic(Outbox[_Item]):
    """The `Target` and the `Source` of one topic; another one of its name has its own. `has_consumers`: at any node."""

    def __init__(self, parts: Parts, record: TopicRecord, has_consumers: Callable[[], bool]) -> None:
        super().__init__(parts)
        self.declared = declared_of(record)
        self.identity = record.topic_id
        self._name = record.name
        self._is_foreign = not record.settings.amqp_settings
        self._expires_at_once = self.declared.arguments.get("x-message-ttl") == 0
        self._has_consumers = has_consumers
        self._producer = 0
        self._sequences: dict[int, int] = {}
        self._turn = 0

    def _record(self) -> TopicRecord:
        """Raises UnknownTopic."""
        record = self._parts.cluster.image.topics.get(self._name)
        if record is None or record.topic_id != self.identity:
            raise UnknownTopic(f"queue {self.declared.name!r} was deleted")
        return record

    def _settings(self) -> QueueSettings | None:
        group = self._parts.cluster.queue_groups.known(self._name, GROUP)
        return None if group is None else group.settings

    # -- publishing --------------------------------------------------------------------------------------------------

    def put(self, envelope: Envelope, body: bytes, receipt: Receipt, delay_ms: int = 0) -> None:
        priority = deliver_at_ms = expires_at_ms = 0
        if asked := envelope.priority:
            priority = min(asked, PRIORITY_MAX) if self._is_foreign else self.declared.priority(asked)
        ttl_ms = 0 if self._expires_at_once else envelope.ttl_ms
        if delay_ms or ttl_ms is not None:
            due_ms = self._parts.view.local_partitions.wall_ms() + delay_ms
            deliver_at_ms = due_ms if delay_ms else 0
            if ttl_ms is not None:
                expires_at_ms = due_ms + (ttl_ms or (AT_ONCE_MS if delay_ms or self._has_consumers() else -AT_ONCE_MS))
        record = written_record(envelope, body, priority, deliver_at_ms, expires_at_ms)
        self._add((record, priority), len(record), receipt)

    def _limits(self) -> tuple[int, int]:
        """A queue that has nothing to do takes a batch of any size: so none is larger than the queue may be."""
        settings, record = self._settings(), self._parts.cluster.image.topics.get(self._name)
        most, room = BATCH_MAX, BATCH_BYTES
        if record is not None:
            room = min(room, record.settings.max_batch_bytes - HEADER_BYTES_MAX)
        if settings is not None and settings.depth.holds_back:
            return min(most, settings.max_depth_records or most), min(room, settings.max_depth_bytes or room)
        return most, room

    async def _send(self, items: list[_Item]) -> Sequence[RaftmqError | None]:
        try:
            await self._append(items)
        except QueueFull as error:
            if len(items) == 1:
                return [error]
            # The first ones may fit. Once one is refused, those behind it are, too.
            half = len(items) // 2
            first = await self._send(items[:half]) or [None] * half
            rest = len(items) - half
            return [*first, *([error] * rest if first[-1] else await self._send(items[half:]) or [None] * rest)]
        except MessageTooLarge:
            text = f"message size is larger than what queue {self.declared.name!r} takes"
            return [MessageTooLarge(text)] * len(items)
        except RaftmqError as error:
            return [error] * len(items)
        return ()

    async def _append(self, items: list[_Item]) -> None:
        """Raises RaftmqError: what will not pass, or that the queue is full."""
        header = types_pb2.BatchHeader(count=len(items), priority=max(priority for _, priority in items))
        batch = seal_batch(header, b"".join(record for record, _ in items))
        self._turn += 1
        partition = self._turn % len(self._record().partitions)
        request = broker_pb2.ProduceRequest(topic=self._name, partition=partition, batch=batch)
        is_in_doubt = False
        for tries in count(1):
            try:
                await self._produce(request)
                return
            except (UnknownProducer, OutOfOrderSequence):
                self._producer = 0  # it was idle for so long that the partition has forgotten it
            except RaftmqError as error:
                is_in_doubt = is_in_doubt or error.outcome is not Outcome.NOT_APPLIED
                is_refused = isinstance(error, QueueFull) and error.metadata.get("overflow") != "block"
                if is_refused or not error.retriable:
                    self._producer = 0 if is_in_doubt else self._producer  # its sequence may be taken
                    raise
                await self._pause(error, tries)

    async def _produce(self, request: broker_pb2.ProduceRequest) -> None:
        group = self._record().partitions[request.partition].group
        if not self._producer:
            self._producer, self._sequences = await self._parts.cluster.producer_ids.allocate(1, CALL_MS), {}
        header = request.batch.header
        header.producer_id, header.first_sequence = self._producer, self._sequences.get(request.partition, 0)
        await self._parts.call("Broker.Produce", request, group=group)
        self._sequences[request.partition] = header.first_sequence + header.count

    # -- consuming ---------------------------------------------------------------------------------------------------

    def _only_group(self) -> GroupId | None:
        """None: the topic has several partitions, as those may that were not declared as queues."""
        partitions = self._record().partitions
        return partitions[0].group if len(partitions) == 1 else None

    async def _ask(self, method: str, request: Any, wait_ms: int = 0) -> Any:
        request.topic, request.group = self._name, GROUP
        return await self._parts.call(method, request, CALL_MS + wait_ms, self._only_group())

    async def receive(
        self, worker: str, attempt: str, count: int, wait_ms: int, acks: Sequence[bytes] = ()
    ) -> Received:
        request = queue_pb2.ReceiveRequest(worker=worker, max_messages=count, lease=_LEASE, fill=True)
        request.max_wait.FromMilliseconds(wait_ms)
        if self._only_group() is not None:
            request.partition, request.attempt_id = 0, attempt
            request.acks.extend(acks[:ACKS_MAX])
        rest = acks[len(request.acks) :]
        late = await self.settle(Verdict.ACK, rest) if rest else 0
        response: queue_pb2.ReceiveResponse = await self._ask("Queue.Receive", request, wait_ms)
        name, messages = self.declared.name, []
        for message in response.messages:
            record = message.record
            messages.append(Message(envelope_of(record, name), record.value, message.attempt - 1, message.token))
        return Received(messages, response.ready, late + len(response.acked.failures))

    async def leave(self, worker: str) -> None:
        await self._ask("Queue.Receive", queue_pb2.ReceiveRequest(worker=worker, leave=True))

    async def settle(self, verdict: Verdict, tokens: Sequence[bytes]) -> int:
        if verdict is Verdict.REJECT and self._keeps_dead_letters():
            response = await self._ask("Queue.Park", queue_pb2.ParkRequest(tokens=tokens, reason=REJECTED))
        elif verdict in (Verdict.ACK, Verdict.REJECT):
            response = await self._ask("Queue.Ack", queue_pb2.AckRequest(tokens=tokens))
        else:
            request = queue_pb2.ReleaseRequest(tokens=tokens, undelivered=verdict is Verdict.UNDELIVERED)
            response = await self._ask("Queue.Release", request)
        return len(response.failures)

    def _keeps_dead_letters(self) -> bool:
        settings = self._settings()
        return settings is None or settings.at_end == "park" or bool(settings.dead_letter_exchange)

    async def extend(self, tokens: Sequence[bytes]) -> None:
        await self._ask("Queue.Extend", queue_pb2.ExtendRequest(tokens=tokens, lease=_LEASE))

    async def has_dead_letters(self) -> bool:
        described = await self._ask("Queue.DescribeGroup", queue_pb2.DescribeGroupRequest())
        return any(one.unrouted for one in described.partitions)

    async def count(self, *, is_use: bool) -> int:
        if is_use and self._record().settings.unused_ms:
            touch = self._parts.call("Admin.DescribeTopic", admin_pb2.DescribeTopicRequest(name=self._name, touch=True))
            return int((await asyncio.gather(touch, self.count(is_use=False)))[1])
        if self._settings() is None:  # counting must not make a group
            offsets = await self._parts.call("Broker.ListOffsets", broker_pb2.ListOffsetsRequest(topic=self._name))
            return sum(one.last_stable_offset - one.log_start_offset for one in offsets.partitions)
        described = await self._ask("Queue.DescribeGroup", queue_pb2.DescribeGroupRequest())
        return sum(one.ready + one.unseen + one.waiting for one in described.partitions)

    async def purge(self) -> int:
        await self._parts.cluster.queue_groups.ensure(self._name, GROUP, CALL_MS)
        return int((await self._ask("Queue.Purge", queue_pb2.PurgeRequest())).purged)
