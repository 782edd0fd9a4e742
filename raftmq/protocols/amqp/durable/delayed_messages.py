"""Holds the messages of ``x-delayed-message`` exchanges, and routes each when it is due, as RabbitMQ's plugin does.

    publisher ──scheduled──> the virtual host's holding queue ──due──> the exchange's bindings at that time ──> queues

The holding queue is an ordinary durable queue, so a confirmed message is on disk, whatever its destinations. Every node
consumes it as a single active consumer. A message is acknowledged only when all its queues have it, so a failure may
repeat a message but loses none. If some queues reject it, it is held again for these alone.

Anyone who may write to the holding queue's topic can put any record there. Such a record reaches only the queues that a
delayed exchange routes it to.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import structlog

from raftmq.common import rpc_methods
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.metadata import incarnations
from raftmq.core.metadata.cross_protocol_queues import DELAYED_MESSAGES
from raftmq.core.metadata.feature_gates import NESTED_DELAYS
from raftmq.core.records.headers import DEATH_VALID_IN
from raftmq.errors import AlreadyExists, MemoryPressure, PreconditionFailed, RaftmqError, Unavailable, UnknownTopic
from raftmq.protocols import privileged_calls
from raftmq.protocols.amqp.declarations import HOLDING_QUEUE
from raftmq.protocols.amqp.durable.durable_queues import Topic
from raftmq.protocols.amqp.queue_registry import CATCH_UP_MS, Queues, redact_name
from raftmq.protocols.amqp.queues import x_death
from raftmq.protocols.amqp.queues.queue_interface import PublishTarget, Queue, Receipt, Settlement
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.routing import OverflowDeadLetterTarget, Route, Routes
from raftmq.protocols.amqp.shared_state import PAUSE_MAX_S, AmqpContext
from raftmq.protocols.amqp.topology import create_topic_request
from raftmq.protocols.amqp.transient.queue import MemoryQueue
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.protocols.amqp.wire.message_envelope import Envelope, encode_exchange_and_key

_log = structlog.get_logger(__name__)

HEADER = "x-raftmq-delayed"
"""The header in which a held message keeps its `_RoutingProgress`. Consumers never see it."""
IN_FLIGHT_MAX = 2_000
IN_FLIGHT_BYTES_MAX = 32 * 1024 * 1024
RETRY_MS = (1_000, 2_000, 5_000, 15_000, 60_000)
"""The pauses before a due message is offered again to the queues that rejected it. The last one repeats."""


class _RoutingProgress(NamedTuple):
    """What the routing of a held message needs besides the message itself."""

    keys: Sequence[str] = ()
    """The additional routing keys, which include those of the removed ``BCC`` header."""
    queues: Sequence[str] = ()
    """After a failed attempt, the broker names of the queues that still lack the message."""
    failures: int = 0
    exchanges: Sequence[str] = ()
    """The delayed exchanges at which the routing continues, unless the message was published to one itself."""

    @staticmethod
    def from_envelope(envelope: Envelope) -> _RoutingProgress:
        match envelope.headers.get(HEADER):
            case [list(keys), list(queues), int(failures), *exchanges] if all(
                isinstance(name, str) for name in (*keys, *queues, *exchanges)
            ):
                return _RoutingProgress(keys, queues, max(0, failures), exchanges)
        return _RoutingProgress()

    def added_to(self, envelope: Envelope) -> Envelope:
        return envelope.with_changes(
            headers={HEADER: [list(self.keys), list(self.queues), self.failures, *self.exchanges]}
        )


class DelayedMessages:
    """Puts delayed messages into the holding queues, and keeps a consumer on each of these."""

    def __init__(self, context: AmqpContext, queues: Queues, routes: Routes) -> None:
        self._context = context
        self._queues = queues
        self._routes = routes
        self._awaiting_holding_queue: dict[tuple[str, int | None], list[tuple[Envelope, bytes, Receipt, int]]] = {}
        """The messages for each holding queue that is being created, by its name and its virtual host's incarnation."""
        self._routers: dict[str, _DueMessageRouter] = {}

    def can_hold(self, route: Route) -> bool:
        """Return whether all nodes could continue this route. Until then, a message waits in its queues instead."""
        return not route.nested_delayed_exchanges or self._context.cluster.image.cluster_version >= NESTED_DELAYS

    def store_until_due(
        self, vhost: VirtualHost, route: Route, envelope: Envelope, body: bytes, receipt: Receipt
    ) -> None:
        """Store a message until the delay that it asks for has passed. Its holding queue is created if necessary."""
        key = vhost.broker_name(DELAYED_MESSAGES)
        progress = _RoutingProgress(route.further_keys, exchanges=route.nested_delayed_exchanges)
        message = progress.added_to(envelope), body, receipt, route.delay_ms(envelope)
        place = key, incarnations.virtual_host_incarnation(self._context.cluster.image, key)
        if place not in self._awaiting_holding_queue and (topic := self._queues.holding_topic(key)) is not None:
            topic.put_in_transit(*message)
            return
        receipt.left += 1
        if place not in self._awaiting_holding_queue:
            self._awaiting_holding_queue[place] = []
            self._context.spawn(self._create_queue_and_store(*place))
        self._awaiting_holding_queue[place].append(message)

    async def _create_queue_and_store(self, key: str, incarnation: int | None) -> None:
        topic = None
        failure = None
        try:
            topic = await self._create_holding_queue(key)
        except RaftmqError as error:
            failure = error
        if incarnation != incarnations.virtual_host_incarnation(self._context.cluster.image, key):
            topic = None
            failure = UnknownTopic("the virtual host was deleted")
        for envelope, body, receipt, delay_ms in self._awaiting_holding_queue.pop((key, incarnation)):
            if topic is not None:
                topic.put_in_transit(envelope, body, receipt, delay_ms)
            receipt.complete_part(failure)

    async def _create_holding_queue(self, key: str) -> Topic:
        cluster = self._context.cluster
        broker = self._context.with_node_permissions(privileged_calls.AMQP_HOLDING_QUEUE)
        request = create_topic_request(key, HOLDING_QUEUE)
        try:
            with suppress(AlreadyExists):
                await broker.call(rpc_methods.CREATE_TOPIC, request, retry=True)
        except RaftmqError as error:
            raise (Unavailable(error.message) if error.retriable else error) from None  # The first is a nack.
        is_current = await cluster.catch_up(CATCH_UP_MS)
        self._queues.follow_metadata()
        if (topic := self._queues.holding_topic(key)) is not None:
            return topic
        if not is_current:
            raise Unavailable("this node cannot reach the controller leader")
        raise PreconditionFailed(f"delayed messages cannot be stored, because another queue has the name {key}")

    def consume_holding_queues(self) -> None:
        """Consume every holding queue, except a mirrored one: its messages belong to the source cluster."""
        image = self._context.cluster.image
        for key in (prefix + DELAYED_MESSAGES for prefix in ("", *image.virtual_hosts)):
            record = image.topics.get(key)
            if record is None or record.mirror_source or key in self._routers:
                continue
            if (topic := self._queues.holding_topic(key)) is not None and (
                queue := self._queues.find_local(key)
            ) is not None:
                self._routers[key] = _DueMessageRouter(self._context, self._routes, queue, topic)
                self._context.spawn(self._replace_cancelled_router(key))

    async def _replace_cancelled_router(self, key: str) -> None:
        await self._routers[key].is_cancelled.wait()
        await asyncio.sleep(PAUSE_MAX_S)
        del self._routers[key]
        self.consume_holding_queues()


class _DueMessageRouter:
    """Consumes one holding queue, and routes its messages in the order of their delivery."""

    priority = 0
    is_exclusive = False

    def __init__(self, context: AmqpContext, routes: Routes, queue: Queue, topic: Topic) -> None:
        self._context = context
        self._routes = routes
        self._queue = queue
        self._topic = topic
        self._vhost = VirtualHost.from_broker_name(queue.key)
        self._due: deque[Message] = deque()
        self._routing_task: asyncio.Task[None] | None = None
        self._unsettled_bytes = 0
        self.unsettled = 0
        self.is_cancelled = asyncio.Event()
        queue.add(self)
        queue.deliver_ready()

    def credit(self) -> int:
        return IN_FLIGHT_MAX - self.unsettled if self._unsettled_bytes < IN_FLIGHT_BYTES_MAX else 0

    def is_busy(self) -> bool:
        return self.unsettled >= self.credit()

    def on_queue_deleted(self) -> None:
        self.is_cancelled.set()

    def deliver(self, messages: Sequence[Message]) -> None:
        self.unsettled += len(messages)
        self._unsettled_bytes += sum(len(message.body) for message in messages)
        self._due += messages
        self._routing_task = self._routing_task or self._context.spawn(self._route_all())

    async def _route_all(self) -> None:
        try:
            while self._due:
                message = self._due.popleft()
                progress, envelope = (
                    _RoutingProgress.from_envelope(message.envelope),
                    message.envelope.with_changes(headers={HEADER: None}),
                )
                targets = await self._find_targets(envelope, progress)
                record = self._context.cluster.image.topics.get(self._queue.key)
                if record is None or record.topic_id != self._topic.identity:
                    return  # The route may be that of a new virtual host with the same name.
                self._put_in_queues(targets, message, envelope, progress)
        finally:
            self._routing_task = None

    async def _find_targets(self, envelope: Envelope, progress: _RoutingProgress) -> dict[str, PublishTarget]:
        """Return the queues behind a due message's delayed exchanges, by their broker names. None delays it again."""
        starts = []
        with suppress(AmqpError):  # Only a forged header has a name that is too long.
            starts = [envelope.with_changes(encode_exchange_and_key(name, envelope.key)) for name in progress.exchanges]
        targets: dict[str, PublishTarget] = {}
        for start in starts or [envelope]:
            with suppress(AmqpError):  # The exchange was deleted.
                route = self._routes.route_locally(self._vhost, start, progress.keys)
                route = route or await self._routes.route_after_refresh(self._vhost, start, progress.keys)
                if route.starts_at_delayed_exchange:
                    targets.update(zip(route.keys, route.targets, strict=True))
        return targets

    def _put_in_queues(
        self, targets: dict[str, PublishTarget], message: Message, envelope: Envelope, progress: _RoutingProgress
    ) -> None:
        is_dead_letter = envelope.headers.get(DEATH_VALID_IN) == self._queue.key
        failed: dict[str, RaftmqError] = {}
        whole = Receipt(lambda _: self._finish(message, envelope, progress, failed))

        def on_receipt(key: str, receipt: Receipt) -> None:
            if receipt.error is not None and not isinstance(receipt.error, UnknownTopic):
                failed[key] = receipt.error
            whole.complete_part()

        self._context.messages["unroutable"] += not targets
        for key, target in targets.items():
            name = target.declared.name
            is_done = bool(progress.queues) and key not in progress.queues
            if is_done or (is_dead_letter and x_death.closes_cycle(envelope, name)):
                continue
            if isinstance(target, MemoryQueue) and self._context.is_transient_memory_full:
                failed[key] = MemoryPressure("this node's transient queues have reached their memory limit")
                continue
            whole.left += 1
            receipt = Receipt(partial(on_receipt, key))
            put = target.put_dead_letter if isinstance(target, OverflowDeadLetterTarget) else target.put
            put(
                x_death.with_death_marker(envelope, name, self._vhost) if is_dead_letter else envelope,
                message.body,
                receipt,
            )
            receipt.complete_part()
        whole.complete_part()

    def _finish(
        self, message: Message, envelope: Envelope, progress: _RoutingProgress, failed: dict[str, RaftmqError]
    ) -> None:
        if not failed:
            self._settle(Settlement.ACK, message)
            return
        key, error = next(iter(failed.items()))
        if self._context.log_limiter.should_log("delayed", key):
            _log.warning("delayed messages wait", queue=redact_name(key), reason=error.reason)
        pause_ms = RETRY_MS[min(progress.failures, len(RETRY_MS) - 1)]
        later = progress._replace(queues=[*failed], failures=min(progress.failures + 1, len(RETRY_MS)))
        receipt = Receipt(partial(self._on_retry_stored, message, pause_ms))
        self._topic.put_in_transit(later.added_to(envelope), message.body, receipt, pause_ms)
        receipt.complete_part()

    def _on_retry_stored(self, message: Message, pause_ms: int, receipt: Receipt) -> None:
        if receipt.error is None:
            self._settle(Settlement.ACK, message)
        else:
            self._context.spawn(self._requeue_after_pause(message, pause_ms))

    async def _requeue_after_pause(self, message: Message, pause_ms: int) -> None:
        await asyncio.sleep(pause_ms / 1000)
        self._settle(Settlement.REQUEUE, message)

    def _settle(self, settlement: Settlement, message: Message) -> None:
        self.unsettled -= 1
        self._unsettled_bytes -= len(message.body)
        self._queue.settle(settlement, [message])
        self._queue.consumers.resume(self)
        self._queue.deliver_ready()
