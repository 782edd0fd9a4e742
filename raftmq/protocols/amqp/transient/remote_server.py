"""Serves this node's transient queues to other nodes. ``remote_client`` is the other end.

All consumers of a queue on one peer appear here as one remote consumer, which has credit while a receive call of that
peer is waiting. It holds its messages until it settles them, or until it has been silent for the lease time.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from raftmq.errors import MemoryPressure, NotFound, Unimplemented
from raftmq.internal.v1 import amqp_pb2
from raftmq.protocols.amqp.declarations import LEASE_MS
from raftmq.protocols.amqp.durable.durable_queues import Topic
from raftmq.protocols.amqp.queue_registry import Queues
from raftmq.protocols.amqp.queues.consumer_selection import Demand
from raftmq.protocols.amqp.queues.publish_batcher import BATCH_BYTES
from raftmq.protocols.amqp.queues.queue_interface import Receipt, Settlement
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.protocols.amqp.transient.queue import MemoryQueue
from raftmq.protocols.amqp.transient.remote_client import QueueOperation
from raftmq.protocols.amqp.wire.message_envelope import NO_ENVELOPE, Envelope

_NAME_BYTES = 8


class _RemoteConsumer:
    """A proxy for all consumers that one peer node has on a local transient queue.

    The lease token of each message that it holds is its random `name` followed by a number.
    """

    is_exclusive = False

    def __init__(self, queue: MemoryQueue, worker: str) -> None:
        self.queue = queue
        self.worker = worker
        self.name = secrets.token_bytes(_NAME_BYTES)
        self.held: dict[bytes, Message] = {}
        self.is_consumer = False
        self.priority = 0
        self._round_robin_weight = 1
        self.silence: asyncio.TimerHandle | None = None
        self.leased_until_s = 0.0
        """When `silence` is due."""
        self._last_token_number = 0
        self._attempt = ""
        self._messages_of_last_attempt: list[Message] = []
        """The messages delivered to the latest attempt."""
        self._credit = self._credit_bytes = 0
        self._receive_wakeup = asyncio.Event()

    @property
    def unsettled(self) -> int:
        return len(self.held)

    def credit(self) -> int:
        return self._credit if self._credit_bytes > 0 else 0

    def is_busy(self) -> bool:
        return False

    def deliver(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self._last_token_number += 1
            message.token = self.name + self._last_token_number.to_bytes(8, "big")
            self.held[message.token] = message
            self._credit_bytes -= message.envelope.size + len(message.body)
        self._messages_of_last_attempt += messages
        self._credit -= len(messages)
        self._receive_wakeup.set()
        self._rejoin_rotation()

    def _rejoin_rotation(self) -> None:
        """Put the peer node back into the queue's round-robin delivery order. In each turn, the peer gets one message
        for each of its consumers.
        """
        self.queue.consumers.resume(self, is_next=self._last_token_number % self._round_robin_weight > 0)

    def set_demand(self, demand: Demand) -> None:
        self._round_robin_weight = demand.weight
        if demand.priority != self.priority and self.is_consumer:
            self.queue.consumers.remove(self)
            self.priority = demand.priority
            self.queue.consumers.add(self)
        self.priority = demand.priority

    def on_queue_deleted(self) -> None:
        self.is_consumer = False
        self._credit = 0
        self._receive_wakeup.set()

    async def receive(self, attempt: str, count: int, wait_ms: int) -> list[Message]:
        if attempt != self._attempt:
            self._attempt = attempt
            self._messages_of_last_attempt = []
        taken = self._messages_of_last_attempt
        if taken:  # the response was lost
            return [message for message in taken if message.token in self.held]
        if not wait_ms:
            self._credit = count
            self._credit_bytes = BATCH_BYTES
            if self.is_consumer:  # in its turn
                self._rejoin_rotation()
                self.queue.deliver_ready()
            elif (message := (await self.queue.get())[0]) is not None:
                self.deliver([message])
            self._credit = 0
            return taken
        self._receive_wakeup.set()
        delivered = self._receive_wakeup = asyncio.Event()
        self._credit = count
        self._credit_bytes = BATCH_BYTES
        if not self.is_consumer:
            self.is_consumer = True
            self.queue.remote_consumers += 1
            self.queue.add(self)
        self._rejoin_rotation()
        self.queue.deliver_ready()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1000):
                    await delivered.wait()
        finally:
            if self._receive_wakeup is delivered:
                self._credit = 0
        return taken

    def leave(self) -> None:
        if self.is_consumer:
            self.on_queue_deleted()
            self.queue.remote_consumers -= 1
            self.queue.remove(self)
            self.queue.deliver_ready()


class RemoteQueueServer:
    """Handles other nodes' requests to publish to and consume from this node's transient queues.

    `store` gives a durable queue its topic. Both public methods can raise DecodeError or RaftmqError.
    """

    def __init__(self, context: AmqpContext, queues: Queues, store: Callable[[MemoryQueue], Awaitable[None]]) -> None:
        self._store = store
        self._context = context
        self._queues = queues
        self._consumers_by_worker: dict[str, _RemoteConsumer] = {}
        self._consumers_by_token_prefix: dict[bytes, _RemoteConsumer] = {}

    def put(self, data: bytes) -> bytes:
        if self._context.is_transient_memory_full:
            raise MemoryPressure(f"node {self._context.cluster.node_id} has no memory left for transient queues")
        response = amqp_pb2.PutMessagesResponse()
        envelope = NO_ENVELOPE
        whole = None
        for position, message in enumerate(amqp_pb2.PutMessagesRequest.FromString(data).messages):
            if message.envelope != whole:
                whole = message.envelope
                envelope = Envelope.parse(whole)
            receipt = Receipt(lambda _: None)
            body = message.body
            for key in message.queues:
                queue = self._queues.in_memory.get(key)
                if queue is not None and queue.vhost_incarnation == message.vhost_incarnation:
                    queue.put(envelope, body, receipt, message.delay_ms)
                elif isinstance(topic := self._queues.target(key), Topic) and topic.declared.auto_delete:
                    topic.put(envelope, body, Receipt(lambda _: None), message.delay_ms)  # it was stored meanwhile
            if receipt.error is not None:
                response.refused.append(position)
        return response.SerializeToString()

    async def answer(self, data: bytes) -> bytes:
        call = amqp_pb2.QueueCall.FromString(data)
        response = amqp_pb2.QueueCallResponse()
        match call.call:
            case QueueOperation.SETTLE:
                response.count = self._settle(Settlement(call.verdict), list(call.tokens))
            case QueueOperation.EXTEND:
                for name in {token[:_NAME_BYTES] for token in call.tokens} & self._consumers_by_token_prefix.keys():
                    self._renew_lease(self._consumers_by_token_prefix[name])
            case QueueOperation.LEAVE:
                if (consumer := self._consumers_by_worker.get(call.worker)) is not None:
                    consumer.leave()
            case _:
                await self._run_operation(await self._queue(call), call, response)
        return response.SerializeToString()

    async def _queue(self, call: amqp_pb2.QueueCall) -> MemoryQueue:
        queue = self._queues.in_memory.get(call.queue)
        if queue is not None:
            await queue.claimed.wait()
        if queue is None or queue.is_gone or call.born not in (0, queue.born):
            raise NotFound(f"transient queue {call.queue!r} does not exist on this node")
        return queue

    async def _run_operation(
        self, queue: MemoryQueue, call: amqp_pb2.QueueCall, response: amqp_pb2.QueueCallResponse
    ) -> None:
        match call.call:
            case QueueOperation.RECEIVE:
                consumer = self._consumers_by_worker.get(call.worker) or _RemoteConsumer(queue, call.worker)
                self._consumers_by_worker[consumer.worker] = self._consumers_by_token_prefix[consumer.name] = consumer
                self._renew_lease(consumer, call.wait_ms)
                consumer.set_demand(Demand(call.weight or 1, call.priority))
                for message in await consumer.receive(call.attempt_id, call.count, call.wait_ms):
                    response.messages.add(
                        envelope=message.envelope.whole,
                        body=message.body,
                        token=message.token,
                        deliveries=message.deliveries,
                    )
                response.count = await queue.count()
                self._renew_lease(consumer, has_responded=True)
            case QueueOperation.COUNT | QueueOperation.USE:
                response.count = await queue.count(is_use=call.call == QueueOperation.USE)
            case QueueOperation.PURGE:
                response.count = await queue.purge()
            case QueueOperation.DELETE:
                await self._queues.delete(queue)
            case QueueOperation.STORE:
                await self._store(queue)
            case QueueOperation.BIND | QueueOperation.UNBIND:
                await self._queues.bind(queue, call.binding, is_bound=call.call == QueueOperation.BIND)
            case _:
                raise Unimplemented(f"this node does not support transient queue operation {call.call}: upgrade it")

    def _settle(self, settlement: Settlement, tokens: list[bytes]) -> int:
        """Acknowledge, reject or requeue messages, and return how many of their leases had expired."""
        messages_by_queue: dict[MemoryQueue, list[Message]] = {}
        late = 0
        for token in tokens:
            consumer = self._consumers_by_token_prefix.get(token[:_NAME_BYTES])
            if consumer is None:
                late += 1
            elif (message := consumer.held.pop(token, None)) is not None:
                messages_by_queue.setdefault(consumer.queue, []).append(message)
        for queue, messages in messages_by_queue.items():
            queue.settle(settlement, messages)
        return late

    def _renew_lease(self, consumer: _RemoteConsumer, wait_ms: int = 0, *, has_responded: bool = False) -> None:
        loop = asyncio.get_running_loop()
        until_s = loop.time() + (wait_ms + LEASE_MS) / 1000
        if consumer.silence is not None:
            if consumer.leased_until_s > until_s and not has_responded:
                return
            consumer.silence.cancel()
        consumer.leased_until_s = until_s
        consumer.silence = loop.call_at(until_s, self._drop_consumer_and_requeue, consumer)

    def _drop_consumer_and_requeue(self, consumer: _RemoteConsumer) -> None:
        if self._consumers_by_token_prefix.pop(consumer.name, None) is not None:
            del self._consumers_by_worker[consumer.worker]
            consumer.leave()
            consumer.queue.settle(Settlement.REQUEUE, list(consumer.held.values()))
