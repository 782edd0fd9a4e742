"""Durable AMQP queues. Each is stored as a topic: publishers append to it, and consumers lease its messages through a
work queue (queue group) named "amqp".

A message is confirmed when its batch has been acknowledged with ``acks=ALL``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from google.protobuf.message import Message as ProtobufMessage

from raftmq.common import rpc_methods
from raftmq.common.ids import GroupId
from raftmq.common.rpc import Method
from raftmq.common.virtual_hosts import local_name
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.policy_definitions import AT_ONCE_MS
from raftmq.core.records.batch import (
    HEADER_BYTES_MAX,
    PRIORITY_MAX,
    partition_for_key,
)
from raftmq.errors import (
    MessageTooLarge,
    QueueFull,
    RaftmqError,
    UnknownTopic,
)
from raftmq.node.client_context import LinkedCalls, duration_from_ms, may_acks_unblock_delivery
from raftmq.protocols import privileged_calls
from raftmq.protocols.amqp.declarations import GROUP, LEASE_MS, Declaration, parse_stored_declaration
from raftmq.protocols.amqp.durable.batch_producer import BatchProducer
from raftmq.protocols.amqp.durable.burst_pacing import BurstPacer
from raftmq.protocols.amqp.durable.outgoing_batch import Item, OutgoingBatch, size_of, split_into_batches
from raftmq.protocols.amqp.durable.topic_worker import TopicWorker
from raftmq.protocols.amqp.effective_arguments import with_policy
from raftmq.protocols.amqp.queues.publish_batcher import BATCH_BYTES, BATCH_MAX, Outbox
from raftmq.protocols.amqp.queues.queue_interface import Receipt, Settlement
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.queues.x_death import REJECTED
from raftmq.protocols.amqp.records.record_mapping import envelope_of, record_key_of, record_parts
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.protocols.amqp.wire.message_envelope import Envelope
from raftmq.settings import QueueSettings
from raftmq.v1 import admin_pb2, broker_pb2, queue_pb2

_LEASE = duration_from_ms(LEASE_MS)
_NEVER_FITS: Item = ((), 0, 0, None)
"""A placeholder for a message that is too large even for an empty queue. It waits in a batch of its own, so that
rejections and their dead letters keep the order of publishing."""
BATCHES_TOGETHER = 4
"""A queue without a length limit has up to this many full batches in flight, which share their syncs."""


def effective_declaration(topic: TopicRecord) -> Declaration:
    """Return the declaration that is in force for a durable queue, including the arguments of its policy."""
    return with_policy(
        parse_stored_declaration(topic.settings.amqp_settings) or Declaration(local_name(topic.name)), topic.policy
    )


class Topic(Outbox[Item]):
    """Publishes to and leases messages from the topic that stores one durable queue.

    A recreated topic gets a new instance. `has_consumers` returns whether the queue has a consumer on any node, and
    `may_have_credit` whether one may be able to take a message now.
    """

    def __init__(
        self,
        context: AmqpContext,
        record: TopicRecord,
        has_consumers: Callable[[], bool],
        may_have_credit: Callable[[], bool],
    ) -> None:
        super().__init__(context)
        self.apply_policy(record)
        self.identity = record.topic_id
        self.label = record.settings.amqp_settings
        self._name = record.name
        self._broker = context.with_node_permissions(privileged_calls.AMQP_DURABLE_QUEUE)
        self._linked = LinkedCalls(self._broker)
        self._is_non_amqp_topic = not record.settings.amqp_settings
        self._has_consumers = has_consumers
        self._pacer = BurstPacer(partial(self.count, is_use=False), may_have_credit)
        self._is_paced = False
        """Whether the queue had a length limit when its last batch was formed."""
        self._producer = BatchProducer(context, self._topic_record, self._back_off)
        self._round_robin_counter = 0

    def apply_policy(self, record: TopicRecord) -> None:
        """Use the arguments that are in force under the topic's current policy."""
        self.declared = effective_declaration(record)
        self.policy = record.policy
        self._expires_at_once = self.declared.needs_immediate_delivery
        self._is_always_full = self.declared.has_zero_length_limit and self.declared.rejects_overflow
        self._rejects_by_size = self.declared.rejects_overflow and "x-max-length-bytes" in self.declared.arguments

    def _topic_record(self) -> TopicRecord:
        """Return the topic's metadata, or raise UnknownTopic if it was deleted."""
        record = self._context.cluster.image.topics.get(self._name)
        if record is None or record.topic_id != self.identity:
            raise UnknownTopic(f"queue {self.declared.name!r} was deleted")
        return record

    def _queue_group_settings(self) -> QueueSettings | None:
        group = self._context.node.find_queue_group(self._name, GROUP)
        return None if group is None else group.settings

    # -- publishing --------------------------------------------------------------------------------------------------

    def put(self, envelope: Envelope, body: bytes, receipt: Receipt, delay_ms: int = 0) -> None:
        if self._is_always_full or (self._rejects_by_size and self._exceeds_queue_byte_limit(body)):
            self._add(_NEVER_FITS, BATCHES_TOGETHER * BATCH_BYTES + 1, receipt)
            return
        if self._is_paced:
            self._pacer.publishers.add(self._context.flow())
        priority = deliver_at_ms = expires_at_ms = 0
        if requested := envelope.priority:
            priority = min(requested, PRIORITY_MAX) if self._is_non_amqp_topic else self.declared.priority(requested)
        ttl_ms = 0 if self._expires_at_once else envelope.ttl_ms
        if delay_ms or ttl_ms is not None:
            due_ms = self._context.node.wall_ms() + delay_ms
            deliver_at_ms = due_ms if delay_ms else 0
            if ttl_ms is not None:
                expires_at_ms = due_ms + (ttl_ms or (AT_ONCE_MS if delay_ms or self._has_consumers() else -AT_ONCE_MS))
        self._add_record(envelope, body, receipt, priority, deliver_at_ms, expires_at_ms)

    def put_in_transit(self, envelope: Envelope, body: bytes, receipt: Receipt, delay_ms: int) -> None:
        """Add a message that only passes through this queue, so that its priority and TTL do not apply here."""
        self._add_record(envelope, body, receipt, 0, self._context.node.wall_ms() + delay_ms, 0)

    def _add_record(
        self, envelope: Envelope, body: bytes, receipt: Receipt, priority: int, deliver_at_ms: int, expires_at_ms: int
    ) -> None:
        seals = self._context.cluster.image.users.seals
        parts = record_parts(envelope, body, priority, deliver_at_ms, expires_at_ms, seals=seals)
        size = sum(map(len, parts))
        self._add((parts, size, priority, record_key_of(envelope)), size, receipt)

    def _exceeds_queue_byte_limit(self, body: bytes) -> bool:
        """Return whether one message body is larger than the queue's total byte limit, which the partition does not
        check.
        """
        settings = self._queue_group_settings()
        return settings is not None and 0 < settings.max_depth_bytes < len(body)

    async def _next_batch_limits(self, waiting: int, size: int) -> tuple[int, int]:
        """A batch must fit the queue's length limit, because an empty queue accepts a batch of any size."""
        settings = self._queue_group_settings()
        most = min(waiting, BATCH_MAX)
        most_bytes = self._max_batch_bytes() if waiting > 1 else BATCH_BYTES
        self._is_paced = settings is not None and bool(settings.max_depth_records or settings.max_depth_bytes)
        if settings is None or not self._is_paced:
            return most, most_bytes * BATCHES_TOGETHER
        if settings.depth.holds_back:
            most = min(most, settings.max_depth_records or most)
            most_bytes = min(most_bytes, settings.max_depth_bytes or most_bytes)
        by_size = settings.max_depth_bytes and max(1, settings.max_depth_bytes * waiting // size)
        length = min(filter(None, (settings.max_depth_records, by_size)))
        admitted = await self._pacer.admit(waiting, length)
        if admitted == len(self._buffered_messages):  # More may have arrived during the wait.
            self._pacer.publishers.clear()
        return min(most, admitted), most_bytes

    def _max_batch_bytes(self) -> int:
        record = self._context.cluster.image.topics.get(self._name)
        return BATCH_BYTES if record is None else min(BATCH_BYTES, record.settings.max_batch_bytes - HEADER_BYTES_MAX)

    async def _send(self, items: list[Item]) -> Sequence[RaftmqError | None]:
        """Send each keyed record to its key's partition, and all others to the next partition in turn."""
        if items[0] is _NEVER_FITS:
            return [QueueFull(f"the message alone exceeds the length limit of queue {self.declared.name!r}")]
        topic = self._context.cluster.image.topics.get(self._name)
        if (partitions := 1 if topic is None else len(topic.partitions)) == 1:
            return await self._send_to_partition(0, items)
        self._round_robin_counter += 1
        positions: dict[int, list[int]] = {}
        for position, (*_, key) in enumerate(items):
            partition = self._round_robin_counter % partitions if key is None else partition_for_key(key, partitions)
            positions.setdefault(partition, []).append(position)
        errors: dict[int, RaftmqError | None] = {}
        for partition, partition_positions in positions.items():
            errors.update(
                zip(
                    partition_positions,
                    await self._send_to_partition(partition, [items[at] for at in partition_positions]),
                    strict=False,
                )
            )
        return [errors.get(position) for position in range(len(items))]

    async def _send_to_partition(self, partition: int, items: list[Item]) -> Sequence[RaftmqError | None]:
        """Send records in as few batches as their size allows."""
        batches = split_into_batches(items, self._max_batch_bytes() if len(items) > 1 else 0)
        if len(batches) == 1:
            return await self._send_batch(partition, batches[0])
        stored = await self._producer.try_append_pipelined(partition, batches)
        errors: list[RaftmqError | None] = [None] * sum(len(batch.items) for batch in batches[:stored])
        for batch in batches[stored:]:
            errors += await self._send_batch(partition, batch) or [None] * len(batch.items)
        return errors

    async def _send_part(self, partition: int, items: list[Item]) -> Sequence[RaftmqError | None]:
        """Like ``_send_to_partition``, but the result is never empty."""
        return await self._send_to_partition(partition, items) or [None] * len(items)

    async def _send_batch(self, partition: int, batch: OutgoingBatch) -> Sequence[RaftmqError | None]:
        items = batch.items
        try:
            await self._producer.append(partition, batch)
        except QueueFull as error:
            if len(items) == 1:
                return [error]
            # The first messages may still fit. Once one is rejected, later ones fit only if they are smaller.
            half = len(items) // 2
            first = await self._send_part(partition, items[:half])
            rest = items[half:]
            rejected_bytes = size_of(items[half - 1])
            if first[-1] and not (self._rejects_by_size and any(size_of(item) < rejected_bytes for item in rest)):
                return [*first, *[error] * len(rest)]
            return [*first, *await self._send_part(partition, rest)]
        except MessageTooLarge:
            if half := len(items) // 2:  # The topic's own depth limit may be smaller than the batch.
                return [
                    *await self._send_part(partition, items[:half]),
                    *await self._send_part(partition, items[half:]),
                ]
            text = f"message size is larger than the limit of queue {self.declared.name!r}"
            return [MessageTooLarge(text)]
        except RaftmqError as error:
            return [error] * len(items)
        return ()

    # -- consuming ---------------------------------------------------------------------------------------------------

    def _sole_raft_group(self) -> GroupId | None:
        """Return the Raft group of the topic's partition if it has exactly one, and otherwise None."""
        partitions = self._topic_record().partitions
        return partitions[0].group if len(partitions) == 1 else None

    async def _call_queue_service[RequestT: ProtobufMessage, ResponseT: ProtobufMessage](
        self, method: Method[RequestT, ResponseT], request: RequestT
    ) -> ResponseT:
        """Call an RPC method of raftmq's queue service for this AMQP queue, filling in the request's topic and queue
        group.
        """
        addressed: Any = request
        addressed.topic = self._name
        addressed.group = GROUP
        return await self._broker.call(method, request, group=self._sole_raft_group())

    def new_worker(self, name: str) -> TopicWorker:
        request = queue_pb2.ReceiveRequest(
            topic=self._name,
            topic_id=self.identity,  # this node may not know yet that the queue was replaced
            group=GROUP,
            only_existing_group=True,  # a consumer must not bring a deleted queue back
            worker=name,
            lease=_LEASE,
            lease_grace=True,
            fill=True,
        )
        leave = partial(self._leave, name)
        return TopicWorker(self._linked.new_feed(request, self._sole_raft_group), self._messages_of, leave)

    def _messages_of(self, response: queue_pb2.ReceiveResponse) -> list[Message]:
        name = self.declared.name
        seals = self._context.cluster.image.users.seals
        messages = []
        for message in response.messages:
            record = message.record
            envelope = envelope_of(record, name, seals, message.append_time_ms)
            messages.append(Message(envelope, record.value, message.attempt - 1, message.token))
        return messages

    async def _leave(self, worker: str) -> None:
        await self._call_queue_service(rpc_methods.RECEIVE, queue_pb2.ReceiveRequest(worker=worker, leave=True))

    @property
    def may_delay_acks(self) -> bool:
        settings = self._queue_group_settings()
        topic = self._context.cluster.image.topics.get(self._name)
        if settings is None or topic is None:
            return False
        return not may_acks_unblock_delivery(settings, is_topic_limited=bool(topic.settings.depth))

    def begin_acks(self, tokens: Sequence[bytes], done: Callable[[int | None], None]) -> bool:
        try:
            group = self._sole_raft_group()
        except UnknownTopic:
            return False
        return group is not None and self._linked.begin_acks(group, self._name, GROUP, tokens, done)

    async def settle(self, settlement: Settlement, tokens: Sequence[bytes]) -> int:
        if settlement is Settlement.REJECT and self._keeps_dead_letters():
            return len(
                (
                    await self._call_queue_service(
                        rpc_methods.PARK, queue_pb2.ParkRequest(tokens=tokens, reason=REJECTED)
                    )
                ).failures
            )
        if settlement in (Settlement.ACK, Settlement.REJECT):
            return len((await self._call_queue_service(rpc_methods.ACK, queue_pb2.AckRequest(tokens=tokens))).failures)
        request = queue_pb2.ReleaseRequest(tokens=tokens, undelivered=settlement is Settlement.UNDELIVERED)
        return len((await self._call_queue_service(rpc_methods.RELEASE, request)).failures)

    def _keeps_dead_letters(self) -> bool:
        """Return whether messages that a consumer rejects are kept as dead letters instead of dropped.

        A declared queue that keeps dead letters only because of its delivery limit drops the rejected ones.
        """
        settings = self._queue_group_settings()
        if settings is None or settings.dead_letter_exchange:
            return True
        is_for_limit = bool(settings.deliveries_max) and not self._is_non_amqp_topic and not settings.dead_letter_topic
        return settings.at_end == "park" and not is_for_limit

    async def extend(self, tokens: Sequence[bytes]) -> None:
        await self._call_queue_service(rpc_methods.EXTEND, queue_pb2.ExtendRequest(tokens=tokens, lease=_LEASE))

    async def has_unrouted_dead_letters(self) -> bool:
        described = await self._call_queue_service(rpc_methods.DESCRIBE_GROUP, queue_pb2.DescribeGroupRequest())
        return any(counts.unrouted for counts in described.partitions)

    async def count(self, *, is_use: bool) -> int:
        if is_use and self._topic_record().unused_ms:
            touch = self._broker.call(
                rpc_methods.DESCRIBE_TOPIC, admin_pb2.DescribeTopicRequest(name=self._name, touch=True)
            )
            return (await asyncio.gather(touch, self.count(is_use=False)))[1]
        if self._queue_group_settings() is None:  # counting must not create a queue group
            offsets = await self._broker.call(rpc_methods.LIST_OFFSETS, broker_pb2.ListOffsetsRequest(topic=self._name))
            return sum(bounds.last_stable_offset - bounds.log_start_offset for bounds in offsets.partitions)
        described = await self._call_queue_service(rpc_methods.DESCRIBE_GROUP, queue_pb2.DescribeGroupRequest())
        return sum(counts.ready + counts.unseen + counts.waiting for counts in described.partitions)

    async def purge(self) -> int:
        return (
            await self._call_queue_service(rpc_methods.PURGE, queue_pb2.PurgeRequest(topic_id=self.identity))
        ).purged
