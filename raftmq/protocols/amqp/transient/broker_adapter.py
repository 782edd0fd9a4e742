"""Lets publishers of other protocols reach transient AMQP queues, by implementing the broker's ``TransientQueues``
interface.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from raftmq.common.virtual_hosts import local_name
from raftmq.core.exchanges import Route
from raftmq.errors import (
    DeadlineExceeded,
    InvalidArgument,
    MemoryPressure,
    Outcome,
    OverflowDropped,
    QueueFull,
    Unavailable,
)
from raftmq.node.client_context import Headers
from raftmq.node.scheduling.memory_budget import Purpose, Reservation
from raftmq.protocols.amqp.declarations import exchange_declaration_of
from raftmq.protocols.amqp.queue_registry import Queues
from raftmq.protocols.amqp.queues.queue_interface import Receipt
from raftmq.protocols.amqp.queues.x_death import mark_history_untrusted
from raftmq.protocols.amqp.records.record_mapping import envelope_of
from raftmq.protocols.amqp.routing import Routes
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.protocols.amqp.topology import Topology
from raftmq.protocols.amqp.transient.cluster_registry import split_destination
from raftmq.protocols.amqp.transient.queue import MemoryQueue
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.protocols.amqp.wire.message_envelope import TTL_MS_MAX, Envelope, encode_exchange_and_key
from raftmq.v1 import types_pb2


class TransientQueueBridge:
    """Looks up, routes to and publishes to the transient queues of all nodes."""

    def __init__(self, context: AmqpContext, queues: Queues, routes: Routes, topology: Topology) -> None:
        self._context = context
        self._queues = queues
        self._routes = routes
        self._topology = topology

    async def exists(self, name: str, amqp_settings: str) -> bool:
        queue = await self._queues.find(name, is_expected=False)
        if queue is None or name in self._context.cluster.image.topics:
            return False
        return not (self._queues.is_unstored(name) and queue.declared.label == amqp_settings)

    async def delete_unbound_exchanges(self, exchanges: Sequence[str]) -> None:
        await self._topology.delete_unbound_exchanges(exchanges)

    def route(self, exchange: str, routing_key: str, headers: Headers) -> tuple[Route, Sequence[str]]:
        route = self._routes.router().route(exchange, routing_key, headers)
        places = (split_destination(binding.topic) for step in route.steps for binding in step.bindings)
        queues = list(dict.fromkeys(place[1] for place in places if place is not None))
        if not queues:
            return route, ()
        steps = tuple(
            replace(
                step, bindings=tuple(binding for binding in step.bindings if split_destination(binding.topic) is None)
            )
            for step in route.steps
        )
        return replace(
            route, topics=tuple(topic for topic in route.topics if split_destination(topic) is None), steps=steps
        ), queues

    async def deliver(
        self, queues: Sequence[str], exchange: str, routing_key: str, records: Sequence[types_pb2.Record], limit_ms: int
    ) -> None:
        context = self._context
        targets = {name: target for name in queues if (target := self._queues.target(name)) is not None}
        if context.is_transient_memory_full and any(isinstance(target, MemoryQueue) for target in targets.values()):
            raise MemoryPressure("the transient queues of this node have reached their memory limit")
        now_ms = context.node.wall_ms()
        messages = self._to_amqp_messages(exchange, routing_key, records, now_ms)
        size = sum(envelope.size + len(record.value) for envelope, record in messages)
        memory = Reservation(context.node.budget, Purpose.PUBLISHES)
        if not memory.try_resize(size):
            raise MemoryPressure("transient queues cannot accept messages now: this node is low on memory")
        arrived = asyncio.Event()

        def on_receipt(_receipt: Receipt) -> None:
            memory.release()
            arrived.set()

        receipt = Receipt(on_receipt)
        wrapped = [self._routes.with_overflow_policy(*pair) for pair in targets.items()]
        for envelope, record in messages:
            for queue in wrapped:
                queue.put(envelope, record.value, receipt, max(0, record.deliver_at_ms - now_ms))
        receipt.complete_part()
        try:
            async with asyncio.timeout(limit_ms / 1000):
                await arrived.wait()
        except TimeoutError:
            raise DeadlineExceeded("the node that hosts a transient AMQP queue did not respond in time") from None
        # The error must not reveal a generated name. A full queue is final, because a retry would reach the others too.
        if isinstance(receipt.error, QueueFull):
            raise OverflowDropped("a transient queue is full", outcome=Outcome.UNKNOWN)
        if receipt.error is not None:
            raise Unavailable("the node that hosts a transient AMQP queue did not respond", outcome=Outcome.UNKNOWN)

    def _to_amqp_messages(
        self, exchange: str, routing_key: str, records: Sequence[types_pb2.Record], now_ms: int
    ) -> list[tuple[Envelope, types_pb2.Record]]:
        """Convert records to AMQP messages published to `exchange`, as (envelope, record) pairs. Expired records are
        skipped.
        """
        exchange_record = self._context.cluster.image.exchanges.get(exchange)
        route = encode_exchange_and_key(
            local_name(exchange) if exchange_record is None else exchange_declaration_of(exchange_record).name,
            routing_key,
        )
        messages = []
        try:
            for record in records:
                envelope = mark_history_untrusted(envelope_of(record, routing_key))
                if not record.expires_at_ms:
                    messages.append((envelope.with_changes(route), record))
                elif (ttl_ms := record.expires_at_ms - max(now_ms, record.deliver_at_ms)) > 0:
                    messages.append((envelope.with_changes(route, expiration=b"%d" % min(ttl_ms, TTL_MS_MAX)), record))
        except AmqpError as error:
            raise InvalidArgument(f"a record is not a valid AMQP message: {error}", field="records") from None
        return messages
