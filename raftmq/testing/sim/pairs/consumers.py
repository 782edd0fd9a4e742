"""The queue workers and consumer group members in a simulation that combines broker features on one topic.

Until its task is stopped, each of them is slow, retries messages or lets leases expire. After that it completes
every message at once, so that the topic is drained.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.net.protobuf_conversion import to_duration
from raftmq.client.queues.message import QueueMessage
from raftmq.client.transactions.transaction import Transaction
from raftmq.client.types import ConsumedRecord
from raftmq.common import grpc_status, rpc_methods
from raftmq.errors import RaftmqError
from raftmq.testing.clients.group_member import set_member_id_factory
from raftmq.testing.sim.models.keyed_records import (
    Delivery,
    Message,
    PerMessageLease,
    write_id_from_headers,
)
from raftmq.testing.sim.pairs.feature_catalog import MESSAGE_LEASES, TRANSACTIONS
from raftmq.testing.sim.pairs.feature_selection import CONSUMER_GROUP_NAME, TOPIC
from raftmq.testing.sim.pairs.shared_state import Context
from raftmq.testing.sim.workloads.keyed_writer import RESULT_KEY, Writer
from raftmq.testing.sim.workloads.workload import ClientTask
from raftmq.v1 import queue_pb2

WAIT_MS = 300
"""How long a worker waits for a message in one call."""
RETRY_PAUSE_S = 0.05


def message_of(record: ConsumedRecord | QueueMessage) -> Message:
    return Message(
        write_id_from_headers(record.headers), record.partition, record.offset, record.append_time_ms // 1000
    )


class RawRpcQueueWorker:
    """A queue worker that makes single calls to random nodes, so that it knows the outcome of each attempt."""

    def __init__(self, context: Context, task: ClientTask, group: str) -> None:
        self._context = context
        self._task = task
        self._group = group
        self._tokens: dict[tuple[int, int], tuple[Message, bytes]] = {}
        """The last message and token that the worker had at each partition and offset."""

    async def run(self) -> None:
        """Work until the process is killed."""
        context = self._context
        request = queue_pb2.ReceiveRequest(max_messages=4, max_wait=to_duration(WAIT_MS), fill=True)
        while True:
            asked = context.now()
            messages = []
            with context.oracle.tolerating_errors():
                messages = (await self._call(rpc_methods.RECEIVE, request, WAIT_MS)).messages
            await asyncio.gather(*[self._handle_delivery(wire, asked) for wire in messages])
            if not messages:
                await asyncio.sleep(RETRY_PAUSE_S)

    async def _handle_delivery(self, wire: queue_pb2.QueueMessage, asked: int) -> None:
        context = self._context
        rng = self._task.rng
        headers = [(header.name, header.value) for header in wire.record.headers]
        message = Message(write_id_from_headers(headers), wire.partition, wire.offset, wire.append_time_ms // 1000)
        delivery = Delivery(self._group, message, asked, context.now(), wire.attempt, wire.first_delivery_time_ms)
        context.oracle.deliveries.append(delivery)
        earlier, old_token = self._tokens.get((wire.partition, wire.offset), (message, b""))
        self._tokens[wire.partition, wire.offset] = message, wire.token
        with context.oracle.tolerating_errors():
            if earlier != message:
                # The topic was recreated. Leave the new message waiting, where a token of the old topic could take it.
                await self._retry(wire.token)
                context.counts["acknowledgements with tokens of a deleted topic"] += 1
                await self._acknowledge(earlier, old_token)
            elif self._task.should_stop():
                await self._acknowledge(message, wire.token)
            elif MESSAGE_LEASES in context.features and rng.random() < 0.4:
                await self._change_message_lease(delivery, wire.token)
            elif (choice := rng.random()) < 0.15:
                await self._retry(wire.token)
            elif choice < 0.95:
                await self._task.rest(rng.choice((0.0, 0.0, 0.1, 1.2)) * context.plan.lease_ms / 1000)
                await self._acknowledge(message, wire.token)

    async def _change_message_lease(self, delivery: Delivery, token: bytes) -> None:
        """Shorten or prolong the lease of one message, and then either acknowledge it or let the lease expire."""
        context = self._context
        rng = self._task.rng
        lease_ms = int(context.plan.lease_ms * rng.choice((0, 0.5, 3)))
        asked = context.now()
        request = queue_pb2.ExtendRequest(tokens=[token], lease=to_duration(lease_ms), alone=True)
        await self._settle(rpc_methods.EXTEND, request)
        context.counts["per-message leases set"] += 1
        context.oracle.leases.append(PerMessageLease(delivery, asked + 1000 * lease_ms))
        if rng.random() < 0.5:
            await self._task.rest(rng.random() * lease_ms / 2000)
            await self._acknowledge(delivery.message, token)

    async def _retry(self, token: bytes) -> None:
        await self._settle(rpc_methods.RETRY, queue_pb2.RetryRequest(tokens=[token], delay=to_duration(100)))

    async def _acknowledge(self, message: Message, token: bytes) -> None:
        context = self._context
        completion = context.oracle.begin_completion(self._group, message)
        try:
            await self._settle(rpc_methods.ACK, queue_pb2.AckRequest(tokens=[token]))
        except RaftmqError as error:
            completion.note_failure(context.now(), error)
            raise
        completion.note_success(context.now())

    async def _settle(self, method: Any, request: Any) -> None:
        for failure in (await self._call(method, request)).failures:
            raise grpc_status.from_message(failure.error)

    async def _call(self, method: Any, request: Any, wait_ms: int = 0) -> Any:
        request.topic = TOPIC
        request.group = self._group
        channel = self._task.rng.choice(self._context.cluster.channels())
        return await channel.call(method, request, timeout_ms=wait_ms + self._context.timeout_ms)


async def work_in_transactions(context: Context, task: ClientTask, group: str) -> None:
    """Acknowledge queue messages in transactions that also write an output record, until the task is stopped."""
    writer = context.writer(task)

    async def body(message: QueueMessage, transaction: Transaction, number: int) -> None:
        await transaction.ack(message)
        await _record_completion_and_output(context, writer, group, message_of(message), transaction, number)

    while not task.should_stop():
        with context.oracle.tolerating_errors():
            asked = context.now()
            async with task.client.queue(TOPIC, group, worker=task.name, prefetch=1, lease_ms=1_000) as worker:
                while not task.should_stop():
                    if (message := await worker.get(WAIT_MS)) is None:
                        continue
                    first_ms = message.first_delivery_time_ms or 0
                    context.oracle.deliveries.append(
                        Delivery(group, message_of(message), asked, context.now(), message.attempt, first_ms)
                    )
                    if message.key != RESULT_KEY:
                        await writer.transaction(partial(body, message), commits=task.rng.random() < 0.7)
                    message.settled()  # if it was not acknowledged, its lease expires
                    await task.rest(context.plan.pause_ms / 1000)
        await task.rest(RETRY_PAUSE_S)


async def _record_completion_and_output(
    context: Context, writer: Writer, group: str, message: Message, transaction: Transaction, number: int
) -> None:
    """Record that a transaction acknowledges `message` or commits its offset, and write an output record for it."""
    context.oracle.begin_completion(group, message, number)
    await writer.send_output_record(transaction, number)


class Member:
    """A consumer group member that commits after each record, so that it never commits past an undelivered one."""

    def __init__(self, context: Context, task: ClientTask) -> None:
        self._context = context
        self._task = task
        self._writer = context.writer(task)

    async def run(self) -> None:
        """Read until the process is killed. After an error, and now and then without one, leave and join again."""
        context = self._context
        task = self._task
        while True:
            with context.oracle.tolerating_errors():
                asked = context.now()
                async with self._create_consumer() as consumer:
                    async for record in consumer:
                        await self._handle_record(consumer, record, asked)
                        if not task.should_stop() and task.rng.random() < 0.05:
                            break
            await asyncio.sleep(RETRY_PAUSE_S)

    def _create_consumer(self) -> GroupConsumer:
        task = self._task
        consumer = task.client.group_consumer(
            TOPIC, CONSUMER_GROUP_NAME, commit="manual", client_id=task.name, session_timeout_ms=1_500
        )
        set_member_id_factory(consumer, lambda: task.rng.randbytes(16).hex())
        return consumer

    async def _handle_record(self, consumer: GroupConsumer, record: ConsumedRecord, asked: int) -> None:
        context = self._context
        task = self._task
        message = message_of(record)
        context.oracle.deliveries.append(Delivery(CONSUMER_GROUP_NAME, message, asked, context.now()))
        await task.rest(task.rng.choice((0.0, 0.0, 0.3)) * context.plan.pause_ms / 1000)
        may_transact = TRANSACTIONS in context.features and record.key != RESULT_KEY and not task.should_stop()
        if may_transact and task.rng.random() < 0.4:
            body = partial(_record_completion_and_output, context, self._writer, CONSUMER_GROUP_NAME, message)
            if await self._writer.transaction(body, commits=task.rng.random() < 0.7, consumer=consumer):
                return
        # The outcome of a failed commit stays unknown, because the next commit covers this record too.
        completion = context.oracle.begin_completion(CONSUMER_GROUP_NAME, message)
        await consumer.commit(record)
        completion.note_success(context.now())
