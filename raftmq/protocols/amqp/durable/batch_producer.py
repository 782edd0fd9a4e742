"""Appends the batches of a durable queue to its topic, as an idempotent producer.

A batch with an unknown outcome is retried without a time limit under the same producer id and sequence number. A leader
change therefore neither loses nor duplicates a message, and publishers see only a late confirm.

Several batches can be in flight together. They have consecutive sequence numbers, so the partition stores one only if
it has stored all before it. From the first that fails, they are retried one at a time with the same content, and the
partition recognizes those that it already has.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count

from raftmq.common import rpc_methods
from raftmq.common.gathering import gather_results
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.records.batch import BrokerBuiltBatch, check_batch
from raftmq.errors import Outcome, OutOfOrderSequence, QueueFull, RaftmqError, UnknownProducer
from raftmq.node.background_tasks import complete_future
from raftmq.node.client_context import ANY_SIZE, CALL_MS, Acks, CheckedAppend, LinkedCalls
from raftmq.node.net.interceptor import drop_tracebacks
from raftmq.node.scheduling.memory_budget import CopyReservation
from raftmq.protocols import privileged_calls
from raftmq.protocols.amqp.durable.outgoing_batch import OutgoingBatch
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.settings import Overflow
from raftmq.v1 import broker_pb2


class BatchProducer:
    """The producer of one topic on one node. Only one of its methods may run at a time.

    `topic` returns the topic's metadata or raises UnknownTopic, and `pause` waits before the given attempt is repeated.
    """

    def __init__(
        self,
        context: AmqpContext,
        topic: Callable[[], TopicRecord],
        pause: Callable[[RaftmqError, int], Awaitable[None]],
    ) -> None:
        self._context = context
        self._topic = topic
        self._back_off = pause
        self._broker = context.with_node_permissions(privileged_calls.AMQP_DURABLE_QUEUE)
        self._linked = LinkedCalls(self._broker)
        self._producer = 0
        self._sequences_by_partition: dict[int, int] = {}

    async def append(self, partition: int, batch: OutgoingBatch) -> None:
        """Append a batch, with retries. Raise RaftmqError if the error is permanent or the queue rejects it as full."""
        for tries in count(1):
            try:
                async with CopyReservation(self._context.node.budget, batch.size):
                    await self._produce(partition, batch.build())
                return
            except UnknownProducer, OutOfOrderSequence:
                self._producer = 0  # The producer id has expired at the partition.
            except RaftmqError as error:
                batch.may_be_stored |= error.outcome is not Outcome.NOT_APPLIED
                is_refused = isinstance(error, QueueFull) and error.metadata.get("overflow") != Overflow.BLOCK.name
                if is_refused or not error.retriable:
                    if batch.may_be_stored:
                        self._producer = 0  # The sequence number may have been used.
                    drop_tracebacks(error)  # They hold the copy, and a fan-out keeps the error until its last queue.
                    raise
                await self._back_off(error, tries)

    async def try_append_pipelined(self, partition: int, batches: Sequence[OutgoingBatch]) -> int:
        """Try once to append `batches` without waiting in between, which takes a leader on this node. Return how many
        of the first are stored. Pass the others to `append`, in order."""
        async with CopyReservation(self._context.node.budget, sum(batch.size for batch in batches)):
            results = await gather_results(self._begin_pipelined(partition, batches))
        stored = next((at for at, result in enumerate(results) if isinstance(result, RaftmqError)), len(results))
        sequence = self._sequences_by_partition.get(partition, 0)
        self._sequences_by_partition[partition] = sequence + sum(len(batch.items) for batch in batches[:stored])
        return stored

    def _begin_pipelined(self, partition: int, batches: Sequence[OutgoingBatch]) -> list[Awaitable[object]]:
        in_flight: list[Awaitable[object]] = []
        sequence = self._sequences_by_partition.get(partition, 0)
        with suppress(RaftmqError):
            topic = self._topic()
            for batch in batches if self._producer and self._leads(topic, partition) else ():
                built = batch.build()
                built.header.producer_id = self._producer
                built.header.first_sequence = sequence
                if (stored := self._try_begin_local_append(topic, partition, built)) is None:
                    break
                batch.may_be_stored = True
                in_flight.append(stored)
                sequence += len(batch.items)
        return in_flight

    def _leads(self, topic: TopicRecord, partition: int) -> bool:
        return self._context.node.leadership.leads(topic.partitions[partition].group)

    async def _produce(self, partition: int, batch: BrokerBuiltBatch) -> None:
        topic = self._topic()
        if not self._producer:
            self._producer = await self._context.node.allocate_producer_id(CALL_MS)
            self._sequences_by_partition = {}
        header = batch.header
        header.producer_id = self._producer
        header.first_sequence = self._sequences_by_partition.get(partition, 0)
        if self._leads(topic, partition):
            stored = self._try_begin_local_append(topic, partition, batch)
        else:
            stored = self._linked.begin_append(topic, partition, batch)
        if stored is None or not await stored:
            await self._call_produce(topic, partition, batch)
        self._sequences_by_partition[partition] = header.first_sequence + header.count

    def _try_begin_local_append(
        self, topic: TopicRecord, partition: int, batch: BrokerBuiltBatch
    ) -> Awaitable[object] | None:
        """Hand a batch to the leader on this node, if that can take it now."""
        checked = check_batch(batch, max_batch_bytes=ANY_SIZE)
        stored: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        append = CheckedAppend(topic.name, partition, checked, Acks.ALL, CALL_MS, topic.topic_id)
        return stored if self._broker.begin_append(append, partial(complete_future, stored)) else None

    def _call_produce(self, topic: TopicRecord, partition: int, batch: BrokerBuiltBatch) -> Awaitable[object]:
        request = broker_pb2.ProduceRequest(topic=topic.name, topic_id=topic.topic_id, partition=partition)
        batch.copy_to(request.batch)
        return self._broker.call(rpc_methods.PRODUCE, request, group=topic.partitions[partition].group)
