"""Routes a message to its queues, using the cluster's exchanges and bindings and the bindings of transient queues."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.virtual_hosts import VirtualHost, name_in_same_vhost
from raftmq.core.exchanges import consistent_hash
from raftmq.core.exchanges.router import RouteHop, Router
from raftmq.core.metadata.cross_protocol_queues import AMQP, was_deleted
from raftmq.core.metadata.exchanges import ExchangeKind, ExchangeRecord
from raftmq.errors import QueueFull
from raftmq.protocols.amqp.declarations import (
    BUILT_IN,
    DELAYED,
    encode_for_matching,
    exchange_declaration_of,
    printable_header_name,
)
from raftmq.protocols.amqp.queue_registry import CATCH_UP_MS, Queues
from raftmq.protocols.amqp.queues.publish_batcher import Outbox
from raftmq.protocols.amqp.queues.queue_interface import PublishTarget, Receipt
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.shared_state import PAUSE_S, AmqpContext
from raftmq.protocols.amqp.transient.cluster_registry import TransientQueueDirectory, split_destination
from raftmq.protocols.amqp.transient.queue import DeadLetterHandler, MemoryQueue
from raftmq.protocols.amqp.transient.remote_client import RemoteQueue
from raftmq.protocols.amqp.wire.errors import not_found
from raftmq.protocols.amqp.wire.message_envelope import Envelope
from raftmq.settings import DELAY_MS_MAX

_PERSISTENT = b"\2"
REMEMBERED_MAX = 10_000
FRESH_S = 1.0
"""For this long after the controller has confirmed this node's metadata, an empty route is trusted."""


@frozen
class Route:
    """The result of routing a message: its destination queues, or the reason why it is rejected."""

    targets: tuple[PublishTarget, ...]
    is_internal: bool = False
    """Whether the exchange is internal, so that clients may not publish to it."""
    may_delay: bool = False
    """Whether the message reaches a delayed exchange."""
    fills_memory: bool = False
    """Whether a transient queue of this node is among the targets."""
    rejection: str = ""
    """The reason why the router rejects the message, if it does."""
    keys: tuple[str, ...] = ()
    """The broker name of each target."""
    further_keys: tuple[str, ...] = ()
    """The additional routing keys, if the message may be delayed and routed again."""
    deleted_keys: tuple[str, ...] = ()
    """The targets whose AMQP queue was deleted, and whose topic remains for other readers."""
    unstored_keys: tuple[str, ...] = ()
    """The targets that are durable, but still in a node's memory."""
    nested_delayed_exchanges: tuple[str, ...] = ()
    """The AMQP names of the delayed exchanges that are reached through other exchanges, none of which delays."""
    undelayed_keys: frozenset[str] = frozenset()
    """If there are such exchanges, the targets that are also reached without passing one."""
    outboxes: tuple[Outbox[Any], ...] = ()
    """Where the message waits on its way to the targets that are not in this node's memory."""

    @property
    def starts_at_delayed_exchange(self) -> bool:
        return self.may_delay and not self.nested_delayed_exchanges

    def targets_now(self, delay_ms: int, *, is_held: bool) -> list[tuple[PublishTarget, int]]:
        """Return the queues that take a delayed message at once, each with the time for which it hides the message.

        `is_held` means that the holding queue takes it for the queues behind delayed exchanges.
        """
        return [
            (target, 0 if key in self.undelayed_keys else delay_ms)
            for key, target in zip(self.keys, self.targets, strict=True)
            if key in self.undelayed_keys or not is_held
        ]

    def must_store_queues(self, envelope: Envelope) -> bool:
        """Return whether the message is persistent, and a target must get its topic before it may take it."""
        return bool(self.unstored_keys) and envelope.properties.get("delivery_mode") == _PERSISTENT

    def delay_ms(self, envelope: Envelope) -> int:
        """Return the delay that the header ``x-delay`` asks for. It may be any kind of number, or one as text."""
        requested = envelope.headers.get("x-delay", 0) if self.may_delay else 0
        try:
            return int(min(max(float(requested), 0), DELAY_MS_MAX))
        except TypeError, ValueError:
            return 0


class OverflowDeadLetterTarget:
    """Wraps a queue with the overflow policy ``reject-publish-dlx``, and dead-letters the messages that it rejects."""

    def __init__(self, key: str, target: PublishTarget, route_dead_letter: DeadLetterHandler) -> None:
        self._key = key
        self.declared = target.declared
        self._target = target
        self._route_dead_letter = route_dead_letter

    def put(self, envelope: Envelope, body: bytes, receipt: Receipt, delay_ms: int = 0, *, nacks: bool = True) -> None:
        def on_receipt(target_receipt: Receipt) -> None:
            is_full = isinstance(target_receipt.error, QueueFull)
            if is_full:
                self._route_dead_letter(self._key, self.declared, Message(envelope, body), "maxlen")
            receipt.complete_part(None if is_full and not nacks else target_receipt.error)

        receipt.left += 1
        target_receipt = Receipt(on_receipt, blocked=lambda _: receipt.report_blocked())
        self._target.put(envelope, body, target_receipt, delay_ms)
        target_receipt.complete_part()

    def put_dead_letter(self, envelope: Envelope, body: bytes, receipt: Receipt, delay_ms: int = 0) -> None:
        """Enqueue a dead letter without reporting a full queue, because each retry would be dead-lettered again."""
        self.put(envelope, body, receipt, delay_ms, nacks=False)


class _Router(Router):
    """An exchange router that also follows the bindings of transient queues, and alternate exchanges that were declared
    after the exchange that names them.

    Only the label records the latter.
    """

    def __init__(
        self, exchanges: Mapping[str, ExchangeRecord], before: Router | None, directory: TransientQueueDirectory
    ) -> None:
        super().__init__(exchanges, before)
        self._directory = directory

    def step(self, name: str, keys: Sequence[str], headers: Mapping[str, list[bytes]]) -> RouteHop:
        exchange = self.exchanges[name]
        in_memory = [binding for key in keys for binding in self._directory.matching_bindings(exchange, key, headers)]
        if fitting := (*super().step(name, keys, headers).bindings, *in_memory):
            if in_memory and exchange.kind is ExchangeKind.CONSISTENT_HASH:  # the best of both kinds of queues wins
                fitting = tuple(consistent_hash.choose_binding(exchange, fitting, keys[0], headers))
            return RouteHop(name, fitting)
        declared = exchange_declaration_of(exchange).arguments.get("alternate-exchange", "")
        alternate = exchange.effective_alternate or name_in_same_vhost(name, declared)
        return RouteHop(name, (), alternate if alternate in self.exchanges else "")


def _split_at_delayed_exchanges(
    exchanges: Mapping[str, ExchangeRecord], steps: Sequence[RouteHop]
) -> tuple[tuple[str, ...], frozenset[str]]:
    """Follow a route up to its delayed exchanges. Return their AMQP names, and the queues that come before them."""
    step_at = {step.exchange: step for step in steps}
    turns = [step_at.pop(steps[0].exchange)]
    delayed = []
    queues = set[str]()
    for step in turns:
        if (declared := exchange_declaration_of(exchanges[step.exchange])).type == DELAYED:
            delayed.append(declared.name)
            continue
        queues.update(_queue_key(binding.topic) for binding in step.bindings if binding.topic)
        further = (*(binding.exchange for binding in step.bindings), step.alternate)
        turns += [step_at.pop(name) for name in further if name in step_at]
    return tuple(delayed), frozenset(queues if delayed else ())


def _queue_key(destination: str) -> str:
    return destination if (place := split_destination(destination)) is None else place[1]


def _uses_headers(exchange: ExchangeRecord) -> bool:
    is_hashed = exchange.kind is ExchangeKind.CONSISTENT_HASH
    return bool(consistent_hash.hashed_headers(exchange.label)) if is_hashed else exchange.kind is ExchangeKind.HEADERS


class Routes:
    """Computes which queues receive a message, and caches that until the metadata or the transient queues change."""

    def __init__(self, context: AmqpContext, directory: TransientQueueDirectory, queues: Queues) -> None:
        self._context = context
        self._directory = directory
        self._queues = queues
        self._router = _Router({}, None, directory)
        self._route_cache: dict[tuple[str, bytes], Route] = {}
        """The cached routes, keyed by the prefix of the virtual host and by the exchange and routing key."""
        self._cache_versions: tuple[int, int] | None = None
        self._metadata_fresh_until_s = 0.0

    def router(self) -> Router:
        """Return the router for the current exchanges. Its results name a transient queue as "NODE:QUEUE"."""
        exchanges = self._context.cluster.image.exchanges
        if exchanges is not self._router.exchanges:
            self._router = _Router(exchanges, self._router, self._directory)
        return self._router

    def route_locally(self, vhost: VirtualHost, envelope: Envelope, keys: Sequence[str] = ()) -> Route | None:
        """Return a message's destination queues from this node's metadata, without waiting. Return None if no queue
        matches and that metadata may be stale.

        `keys` are additional routing keys.
        """
        known_by = (self._context.cluster.image.version, self._directory.routes_version)
        if known_by != self._cache_versions or len(self._route_cache) >= REMEMBERED_MAX:
            self._route_cache = {}
            self._cache_versions = known_by
        route = None if keys else self._route_cache.get((vhost.prefix, envelope.route))
        route = route or self._compute_route(vhost, envelope, keys)
        if route is not None and (route.targets or asyncio.get_running_loop().time() < self._metadata_fresh_until_s):
            return route
        return None

    async def route_after_refresh(self, vhost: VirtualHost, envelope: Envelope, keys: Sequence[str] = ()) -> Route:
        """Refresh this node's metadata from the controller, and then return a message's destination queues. Raise
        AmqpError if the exchange does not exist.

        A node that is cut off from the controller waits, because a message wrongly found unroutable would be confirmed
        and lost.
        """
        cluster = self._context.cluster
        while not await cluster.catch_up(CATCH_UP_MS):
            if (route := self.route_locally(vhost, envelope, keys)) is not None:
                return route
            await asyncio.sleep(PAUSE_S)
        self._metadata_fresh_until_s = asyncio.get_running_loop().time() + FRESH_S
        if (route := self.route_locally(vhost, envelope, keys)) is None:
            raise not_found("exchange", envelope.exchange, vhost)
        return route

    def refresh_route(self, route: Route) -> Route:
        """Refresh a route by looking up its queues by name again, in case some were deleted or redeclared."""
        return replace(
            self._build_route_to_queues(route.keys, may_delay=route.may_delay),
            further_keys=route.further_keys,
            nested_delayed_exchanges=route.nested_delayed_exchanges,
            undelayed_keys=route.undelayed_keys,
        )

    def without_deleted_queues(self, route: Route) -> Route:
        return self._build_route_to_queues([key for key in route.keys if key not in route.deleted_keys])

    def _compute_route(self, vhost: VirtualHost, envelope: Envelope, further_keys: Sequence[str]) -> Route | None:
        name = vhost.broker_name(envelope.exchange)
        keys = (envelope.key, *further_keys)
        exchanges = self._context.cluster.image.exchanges
        if not name:
            route = self._build_route_to_queues([vhost.broker_name(key) for key in keys])
            by_headers = False
        elif name in exchanges:
            route, by_headers = self._route_through_exchange(exchanges, name, keys, envelope)
        elif envelope.exchange in BUILT_IN:  # it is created with its first binding
            route = Route(())
            by_headers = False
        else:
            return None
        if not by_headers and not further_keys:
            self._route_cache[vhost.prefix, envelope.route] = route
        return replace(route, further_keys=tuple(further_keys)) if further_keys and route.may_delay else route

    def _route_through_exchange(
        self, exchanges: Mapping[str, ExchangeRecord], name: str, keys: Sequence[str], envelope: Envelope
    ) -> tuple[Route, bool]:
        """Route a message through the exchange `name`. Return its destination queues, and whether its headers or
        properties took part in choosing them.
        """
        headers = [
            (printable_header_name(header), encode_for_matching(value)) for header, value in envelope.headers.items()
        ]
        hashable = consistent_hash.PROPERTIES.items()
        headers += [
            (names[0], envelope.properties[property_name])
            for property_name, names in hashable
            if property_name in envelope.properties
        ]
        route = self.router().route(name, keys[0], headers, keys[1:])
        reached = [_queue_key(topic) for topic in route.topics]
        by_headers = any(_uses_headers(exchanges[step.exchange]) for step in route.steps)
        declared = exchange_declaration_of(exchanges[name])
        if route.rejection:
            return Route((), rejection=route.rejection), by_headers
        found = self._build_route_to_queues(reached, is_internal=declared.internal, may_delay=declared.type == DELAYED)
        if not found.may_delay and len(route.steps) > 1:
            nested, undelayed = _split_at_delayed_exchanges(exchanges, route.steps)
            found = replace(found, may_delay=bool(nested), nested_delayed_exchanges=nested, undelayed_keys=undelayed)
        return found, by_headers

    def _build_route_to_queues(
        self, keys: Sequence[str], *, is_internal: bool = False, may_delay: bool = False
    ) -> Route:
        # The holding queue is no destination: whatever it gets is due at once, and would be routed again without end.
        queues = {
            key: queue
            for key in keys
            if (queue := self._queues.target(key)) is not None and self._queues.holding_topic(key) is None
        }
        targets = tuple(self.with_overflow_policy(key, queue) for key, queue in queues.items())
        fills_memory = any(isinstance(queue, MemoryQueue) for queue in queues.values())
        topics = self._context.cluster.image.topics
        deleted = tuple(key for key in queues if key in topics and was_deleted(topics[key], AMQP))
        outboxes = (
            queue.outbox if isinstance(queue, RemoteQueue) else queue
            for queue in queues.values()
            if not isinstance(queue, MemoryQueue)
        )
        unstored = tuple(filter(self._queues.is_unstored, queues))
        return Route(
            targets,
            is_internal,
            may_delay,
            fills_memory,
            keys=tuple(queues),
            deleted_keys=deleted,
            unstored_keys=unstored,
            outboxes=tuple(dict.fromkeys(outboxes)),
        )

    def with_overflow_policy(self, key: str, queue: PublishTarget) -> PublishTarget:
        """Return `queue`, wrapped to dead-letter the messages that it rejects if its overflow policy is
        ``reject-publish-dlx``.
        """
        if queue.declared.dead_letters_overflow:
            return OverflowDeadLetterTarget(key, queue, self._queues.route_dead_letter)
        return queue
