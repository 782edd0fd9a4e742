"""Dead-lettering as in RabbitMQ: a message is republished to its queue's dead-letter exchange with an ``x-death``
header.

A durable queue dead-letters at least once: the message stays in its queue as a dead letter until all destination queues
have it. While the exchange is missing or a destination is full, it remains there, where operators can see it. A dead
letter that matches no binding is dropped like any other message. A transient queue cannot retain dead letters.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from raftmq.common.virtual_hosts import VirtualHost, local_name
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.errors import UnknownExchange
from raftmq.node.client_context import Carrier, DeadLetter
from raftmq.protocols.amqp.declarations import DEFAULT_EXCHANGE, GROUP, HOLDING_QUEUE, Declaration
from raftmq.protocols.amqp.durable.delayed_messages import DelayedMessages
from raftmq.protocols.amqp.durable.durable_queues import effective_declaration
from raftmq.protocols.amqp.queues.queue_interface import Receipt
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.queues.x_death import REJECTED, closes_cycle, dead_letter_envelope, with_death_marker
from raftmq.protocols.amqp.records.record_mapping import envelope_of
from raftmq.protocols.amqp.routing import OverflowDeadLetterTarget, Route, Routes
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.protocols.amqp.topology import Topology
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.protocols.amqp.wire.message_envelope import Envelope

_REASONS = {"EXPIRED": "expired", "OVERFLOWED": "maxlen", "TOO_MANY_DELIVERIES": "delivery_limit"}
"""The ``x-death`` reason for each reason why a message is dead-lettered. Any other reason counts as "rejected"."""


class DeadLetterRoutes:
    """Routes the dead letters of durable and transient queues through their dead-letter exchanges."""

    def __init__(self, context: AmqpContext, routes: Routes, delayed: DelayedMessages, topology: Topology) -> None:
        self._topology = topology
        self._context = context
        self._routes = routes
        self._delayed_messages = delayed
        self._unrouted_dead_letters: deque[tuple[VirtualHost, Envelope, list[str], bytes]] = deque()
        """Routing one dead letter can cause the next, through any number of queues. This queue avoids the recursion."""

    def route_dead_letter(self, queue: str, declared: Declaration, message: Message, reason: str) -> None:
        """Republish a message to its queue's dead-letter exchange, or drop it if the queue has none.

        This is for messages that cannot be retained in their queue as dead letters.
        """
        exchange = declared.arguments.get("x-dead-letter-exchange")
        if exchange is None:
            self._context.messages["dropped"] += 1
            return
        key = declared.arguments.get("x-dead-letter-routing-key")
        vhost = VirtualHost.from_broker_name(queue)
        envelope, keys = dead_letter_envelope(message.envelope, declared.name, reason, exchange, key, vhost)
        self._unrouted_dead_letters.append((vhost, envelope, keys, message.body))
        if len(self._unrouted_dead_letters) > 1:
            return
        while self._unrouted_dead_letters:
            vhost, envelope, keys, body = self._unrouted_dead_letters[0]
            size = len(body) + envelope.size
            self._context.node.budget.take(size)
            route = self._routes.route_locally(vhost, envelope, keys) or Route(())
            self._put_in_queues(vhost, route, envelope, body, Receipt(self._on_receipt, size))
            self._unrouted_dead_letters.popleft()

    def _on_receipt(self, receipt: Receipt) -> None:
        self._context.node.budget.release(receipt.size)
        self._context.messages["dropped"] += receipt.error is not None

    def _put_in_queues(
        self, vhost: VirtualHost, route: Route, envelope: Envelope, body: bytes, receipt: Receipt
    ) -> None:
        delay_ms = route.delay_ms(envelope)
        if is_held := delay_ms > 0 and self._delayed_messages.can_hold(route):
            self._delayed_messages.store_until_due(
                vhost, route, with_death_marker(envelope, HOLDING_QUEUE.name, vhost), body, receipt
            )
        targets = [
            (target, hidden_ms)
            for target, hidden_ms in route.targets_now(delay_ms, is_held=is_held)
            if not closes_cycle(envelope, target.declared.name)
        ]
        self._context.messages["dead_lettered" if targets or is_held else "dropped"] += 1
        for target, hidden_ms in targets:
            put = target.put_dead_letter if isinstance(target, OverflowDeadLetterTarget) else target.put
            put(with_death_marker(envelope, target.declared.name, vhost), body, receipt, hidden_ms)
        receipt.complete_part()

    def dead_letter_router(self, topic: TopicRecord, group: QueueGroupRecord) -> Carrier | None:
        """Return the function that routes a topic's dead letters, if the topic was declared as an AMQP queue."""
        return (
            partial(self._route_dead_letters, topic, group)
            if group.name == GROUP and topic.settings.amqp_settings
            else None
        )

    async def _route_dead_letters(
        self, topic: TopicRecord, group: QueueGroupRecord, dead_letters: Sequence[DeadLetter]
    ) -> list[bool]:
        declared = effective_declaration(topic)
        exchange_key = group.settings.dead_letter_exchange
        vhost = VirtualHost.from_broker_name(topic.name)
        exchange = local_name(exchange_key)
        # The group's settings decide, since an operator may have changed them. The declaration has the AMQP spelling.
        spelled = declared.arguments.get("x-dead-letter-exchange", exchange)
        if exchange == DEFAULT_EXCHANGE:
            exchange = ""
        elif vhost.broker_name(spelled) == exchange_key:
            exchange = spelled
        key = group.settings.dead_letter_routing_key or None
        if key is None and declared.arguments.get("x-dead-letter-routing-key") == "":
            key = ""
        outcomes: list[asyncio.Future[bool]] = []
        with suppress(AmqpError):
            for dead_letter in dead_letters:
                seals = self._context.cluster.image.users.seals
                original = envelope_of(dead_letter.record, declared.name, seals, dead_letter.append_time_ms)
                reason = _x_death_reason(declared, dead_letter)
                envelope, keys = dead_letter_envelope(original, declared.name, reason, exchange, key, vhost)
                route = self._routes.route_locally(vhost, envelope, keys) or await self._routes.route_after_refresh(
                    vhost, envelope, keys
                )
                if route.must_store_queues(envelope):
                    await self._topology.store_queues(route.unstored_keys)
                    route = self._routes.refresh_route(route)
                if route.rejection or (route.fills_memory and self._context.is_transient_memory_full):
                    break
                outcomes.append(asyncio.get_running_loop().create_future())
                self._put_in_queues(
                    vhost,
                    route,
                    envelope,
                    dead_letter.record.value,
                    Receipt(partial(_set_outcome_from_receipt, outcomes[-1])),
                )
        if not outcomes and exchange and exchange_key not in self._context.cluster.image.exchanges:
            raise UnknownExchange(f"dead-letter exchange {exchange!r} does not exist")
        return [await outcome for outcome in outcomes] + [False] * (len(dead_letters) - len(outcomes))


def _x_death_reason(declared: Declaration, dead_letter: DeadLetter) -> str:
    if (
        dead_letter.reason == "EXPIRED" and declared.has_zero_length_limit
    ):  # A durable queue enforces that limit with a TTL.
        return "maxlen"
    return _REASONS.get(dead_letter.reason, REJECTED)


def _set_outcome_from_receipt(outcome: asyncio.Future[bool], receipt: Receipt) -> None:
    if not outcome.done():
        outcome.set_result(receipt.error is None)
