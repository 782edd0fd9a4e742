"""The publishing side of a channel: assembles messages from frames, routes them and sends publisher confirms.

Confirms are sent in publish order, and consecutive ones are combined. Without confirms, a message that a full queue
rejects is dropped silently, as in RabbitMQ. Any other failure closes the channel, so that the loss is noticed.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Sequence
from functools import partial

from raftmq.common import rpc_methods
from raftmq.errors import OverflowDropped, QueueFull, Unavailable, UnknownTopic
from raftmq.protocols.amqp import permissions
from raftmq.protocols.amqp.connections.connection_channel_base import BaseChannel
from raftmq.protocols.amqp.queue_registry import REPLIES
from raftmq.protocols.amqp.queues import x_death
from raftmq.protocols.amqp.queues.queue_interface import MESSAGE_BYTES, Receipt
from raftmq.protocols.amqp.routing import Route
from raftmq.protocols.amqp.shared_state import OperationCounter
from raftmq.protocols.amqp.wire import methods
from raftmq.protocols.amqp.wire.errors import (
    AmqpError,
    Code,
    describe_resource,
    precondition_failed,
    syntax_error,
    to_amqp_error,
)
from raftmq.protocols.amqp.wire.message_envelope import NO_ENVELOPE, Envelope

PUBLISH = methods.METHODS["basic.publish"].code
_REPLIES = REPLIES.encode()
_MANDATORY = 1
LARGE_BYTES = 64 * 1024
"""A larger message is authorized before its body arrives."""
PLACE_BYTES = 100
"""What a message counts for its place in each of several outboxes."""
Waiting = Awaitable[None] | None
"""Work that must finish before the channel's next frame is handled."""


class ChannelPublisher:
    """Publishes the messages of one channel, with optional confirms or transactions."""

    def __init__(self, channel: BaseChannel) -> None:
        self._channel = channel
        self._connection = channel.connection
        self._memory = channel.connection.memory
        self._node = channel.connection.node
        self._vhost = channel.connection.session.vhost
        self._context = self._node.context
        self.confirms = False
        self.held: list[tuple[Route, Envelope, bytes, bool, int]] | None = None
        """Routed messages that wait for ``tx.commit``. It is None unless the channel is transactional."""
        self.arriving_since_s: float | None = None
        self._last_publish_method = self._header = b""
        self._is_message_arriving = False
        self._body_bytes_left: int | None = None
        """The bytes of the body that are still to come. It is None while the content header is expected."""
        self._reserved_bytes = 0
        """The memory that is reserved for the arriving message."""
        self._body_parts: list[bytes] = []
        self._envelope: Envelope = NO_ENVELOPE
        self._is_mandatory = False
        self._extra_routing_keys: Sequence[str] = ()
        """The additional routing keys of `_envelope`."""
        self._authorized_at_version = -1
        """The metadata version in which the client was last authorized to publish `_envelope`."""
        self._unconfirmed: deque[Receipt] = deque()
        self._last_confirmed_tag = 0
        self._is_confirm_scheduled = False
        self._publish_counter = OperationCounter()
        self._failure_count = 0

    # -- frames ------------------------------------------------------------------------------------------------------

    @property
    def is_message_arriving(self) -> bool:
        """Whether a message is partly received, so that the next frame must be its content header or body."""
        return self._is_message_arriving

    def on_method(self, payload: bytes) -> None:
        if payload != self._last_publish_method:
            if methods.decode(payload)[1].immediate:
                raise AmqpError(Code.NOT_IMPLEMENTED, "immediate=true")
            self._last_publish_method = payload
            self._header = b""
        self._is_message_arriving = True
        self._body_bytes_left = None

    def on_header(self, payload: bytes) -> Waiting:
        if not self._is_message_arriving or self._body_bytes_left is not None or payload[:2] != PUBLISH[:2]:
            raise AmqpError(Code.UNEXPECTED_FRAME, "a content header must have class basic and follow basic.publish")
        if len(payload) < 14:
            raise syntax_error("the content header frame is truncated")
        size = self._body_bytes_left = int.from_bytes(payload[4:12], "big")
        if (written := payload[12:]) != self._header:
            self._read_envelope(written)
        if size > LARGE_BYTES:
            self._check_large_message(size)
        size += len(written) + MESSAGE_BYTES
        if size > LARGE_BYTES or self._context.full_outboxes or self._context.node.quotas.active:
            self._hold_back(size)
        if self.held is not None:
            self._memory.admit_to_transaction(size)
        self._reserved_bytes = size
        self._memory.count_arriving_message(size)
        return None if self._body_bytes_left else self._on_body_complete(b"")

    def _hold_back(self, size: int) -> None:
        """Charge a message to the client's quota, and stop the connection if the body should stay in the socket."""
        quotas, client = self._context.node.quotas, self._connection.session.quota_principal
        quota_wait = None
        if quotas.active:
            if debt_s := quotas.wait_s(client, rpc_methods.PRODUCE):
                quota_wait = partial(quotas.wait_for_quota, client, rpc_methods.PRODUCE, within_s=debt_s)
            quotas.charge_request(client, rpc_methods.PRODUCE, self._envelope.size + (self._body_bytes_left or 0))
        route = None
        if self.held is None:
            route = self._node.routes.route_locally(self._vhost, self._envelope, self._extra_routing_keys)
        self._memory.hold_back(size, quota_wait, () if route is None else route.outboxes)

    def _read_envelope(self, written: bytes) -> None:
        method = self._last_publish_method
        self._header = b""
        key_at = 7 + method[6]
        end = key_at + 1 + method[key_at]
        envelope = Envelope(method[6:end], written)
        if envelope.route != self._envelope.route or self._extra_routing_keys:
            self._authorized_at_version = -1
        self._is_mandatory = bool(method[end] & _MANDATORY)
        self._extra_routing_keys = ()
        if envelope.headers and (keys := envelope.extra_routing_keys("CC", "BCC")):
            self._extra_routing_keys = keys
            self._authorized_at_version = -1
        if "BCC" in envelope.headers:
            envelope = envelope.with_changes(headers={"BCC": None})
        envelope = x_death.mark_history_untrusted(envelope)
        user = envelope.properties.get("user_id")
        login = self._connection.session.login
        if user is not None and user != login.encode():
            shown = user.decode(errors="replace")
            raise precondition_failed(f"user_id property set to '{shown}' but authenticated user was '{login}'")
        if envelope.properties.get("reply_to") == _REPLIES:
            if not self._channel.reply_queue:
                raise precondition_failed("fast reply consumer does not exist")
            self._envelope = envelope.with_changes(reply_to=self._channel.reply_queue)
        else:
            self._envelope = envelope
            self._header = written

    def _check_large_message(self, size: int) -> None:
        if size > (most := self._context.limits.max_message_bytes):
            raise precondition_failed(f"message size {size} is larger than configured max size {most}")
        self._authorize()
        self.arriving_since_s = asyncio.get_running_loop().time()

    def on_body(self, payload: bytes) -> Waiting:
        if not self._is_message_arriving or self._body_bytes_left is None:
            raise AmqpError(Code.UNEXPECTED_FRAME, "a content body frame must follow a content header")
        self._body_bytes_left -= len(payload)
        if self._body_bytes_left < 0:
            raise AmqpError(Code.FRAME_ERROR, "the message body is longer than the size in its content header")
        if self._body_bytes_left:
            if payload:
                self._body_parts.append(payload)
                self._memory.arrived += len(payload)
            return None
        if self._body_parts:
            payload = b"".join((*self._body_parts, payload))
            self._drop_body_parts()
        return self._on_body_complete(payload)

    def _drop_body_parts(self) -> None:
        self._memory.arrived -= sum(map(len, self._body_parts))
        self._body_parts = []

    # -- routing -----------------------------------------------------------------------------------------------------

    def _on_body_complete(self, body: bytes) -> Waiting:
        if self._authorized_at_version != self._context.cluster.image.version:
            self._authorize()
        size = self._reserved_bytes
        self._reserved_bytes = 0
        self._is_message_arriving = False
        self.arriving_since_s = None
        return self._publish(self._envelope, self._extra_routing_keys, body, self._is_mandatory, size)

    def _authorize(self) -> None:
        envelope = self._envelope
        session = self._connection.session
        if exchange := envelope.exchange:
            session.require_and_count_denial(permissions.to_publish(self._vhost.broker_name(exchange)))
        else:
            required = [
                permissions.to_write(self._vhost.broker_name(key)) for key in (envelope.key, *self._extra_routing_keys)
            ]
            session.require_and_count_denial(*required)
            if not envelope.key or session.is_unguessable_queue_name(
                required[0].queue
            ):  # a reply needs no ACL of its own
                session.require_any_permission()
        self._authorized_at_version = self._context.cluster.image.version

    def _publish(self, envelope: Envelope, keys: Sequence[str], body: bytes, is_mandatory: bool, size: int) -> Waiting:
        route = self._node.routes.route_locally(self._vhost, envelope, keys)
        if (
            route is None
            or (route.fills_memory and self._context.is_transient_memory_full)
            or (route.unstored_keys and route.must_store_queues(envelope))
        ):
            return self._prepare_and_publish(envelope, keys, body, is_mandatory, size)
        self._send_or_hold_until_commit(route, envelope, body, is_mandatory, size)
        return None

    async def _prepare_and_publish(
        self, envelope: Envelope, keys: Sequence[str], body: bytes, is_mandatory: bool, size: int
    ) -> None:
        routes = self._node.routes
        try:
            route = routes.route_locally(self._vhost, envelope, keys) or await routes.route_after_refresh(
                self._vhost, envelope, keys
            )
            if route.must_store_queues(envelope) and not route.is_internal:
                await self._node.topology.store_queues(route.unstored_keys)
                route = routes.refresh_route(route)
            if self.held is None:
                await self._wait_for_queue_memory(route)
        except BaseException:
            self._memory.discard_arriving_message(size)
            raise
        self._send_or_hold_until_commit(route, envelope, body, is_mandatory, size)

    async def _wait_for_queue_memory(self, route: Route) -> None:
        if route.fills_memory and self._context.is_transient_memory_full:
            with self._connection.block_reading("this node's transient queues have reached their memory limit"):
                await self._context.wait_for_queue_memory()

    def _send_or_hold_until_commit(
        self, route: Route, envelope: Envelope, body: bytes, is_mandatory: bool, size: int
    ) -> None:
        """Send a message to its queues. As in RabbitMQ, a transaction uses the route computed at publish time, not at
        commit."""
        if route.is_internal:
            self._memory.discard_arriving_message(size)
            raise AmqpError(
                Code.ACCESS_REFUSED,
                f"cannot publish to internal {describe_resource('exchange', envelope.exchange, self._vhost)}",
            )
        if route.rejection:
            self._memory.discard_arriving_message(size)
            raise AmqpError(Code.PRECONDITION_FAILED, route.rejection)
        if self.held is None:
            self._put_in_queues(route, envelope, body, is_mandatory, size)
        elif self._channel.is_open:
            self.held.append((route, envelope, body, is_mandatory, size))
            self._memory.add_uncommitted_bytes(size)
        else:
            self._memory.discard_arriving_message(size)

    def _put_in_queues(self, route: Route, envelope: Envelope, body: bytes, is_mandatory: bool, size: int) -> None:
        if is_mandatory and route.deleted_keys and not envelope.raw_exchange:
            # Other messages still go to the topic: a queue's deletion must not silently cut off its other readers.
            route = self._node.routes.without_deleted_queues(route)
        if len(route.outboxes) > 1:
            size += (places_bytes := PLACE_BYTES * len(route.outboxes))
            self._memory.announced += places_bytes
            self._memory.grow()
        self._connection.mark_message_in_flight(size)
        receipt = Receipt(self._on_receipt, size, self._on_blocked)
        self._publish_counter.begun += 1
        if self.confirms:
            self._unconfirmed.append(receipt)
        delay_ms = route.delay_ms(envelope) if route.may_delay else 0
        if is_held := delay_ms > 0 and self._node.delayed.can_hold(route):
            self._node.delayed.store_until_due(self._vhost, route, envelope, body, receipt)
        if delay_ms:
            for target, hidden_ms in route.targets_now(delay_ms, is_held=is_held):
                target.put(envelope, body, receipt, hidden_ms)
        else:
            for target in route.targets:
                target.put(envelope, body, receipt)
        self._connection.activity.published += 1
        self._context.messages["published" if route.targets or is_held else "unroutable"] += 1
        if is_mandatory and not route.targets:
            code = Code.NO_ROUTE
            exchange = envelope.route[1 : 1 + envelope.route[0]]
            why = methods.encode(
                "basic.return", code=code, text=code.name, exchange=exchange, key=envelope.raw_routing_key
            )
            self._channel.send_content(why, x_death.without_death_marker(envelope).written, body)
        receipt.complete_part()

    # -- confirms ----------------------------------------------------------------------------------------------------

    @property
    def unconfirmed_count(self) -> int:
        return len(self._unconfirmed)

    def _on_blocked(self, receipt: Receipt) -> None:
        receipt.is_blocked = self._memory.try_block(receipt.size)

    def _on_receipt(self, receipt: Receipt) -> None:
        if receipt.is_blocked:
            self._memory.unblock(receipt.size)
        self._connection.release_message_memory(receipt.size)
        self._publish_counter.advance_to(self._publish_counter.ended + 1)
        if (error := receipt.error) is not None:
            if isinstance(error, UnknownTopic):
                receipt.error = None  # the queue was deleted, and the message with it
            else:
                self._context.messages["refused"] += 1
                self._failure_count += 1
                if not isinstance(error, QueueFull | OverflowDropped | Unavailable):
                    self._channel.close_with(to_amqp_error(error), PUBLISH)
        if self._unconfirmed and not self._is_confirm_scheduled:
            self._is_confirm_scheduled = True
            asyncio.get_running_loop().call_soon(self._send_confirms)

    def _send_confirms(self) -> None:
        self._is_confirm_scheduled = False
        waiting = self._unconfirmed
        while waiting and not waiting[0].left:
            first = self._last_confirmed_tag + 1
            is_refused = waiting[0].error is not None
            while waiting and not waiting[0].left and (waiting[0].error is not None) == is_refused:
                waiting.popleft()
                self._last_confirmed_tag += 1
            name = "basic.nack" if is_refused else "basic.ack"
            self._channel.send(name, tag=self._last_confirmed_tag, multiple=self._last_confirmed_tag > first)

    async def flush(self) -> None:
        """Wait until all published messages have reached their queues and are confirmed. Do not publish meanwhile."""
        await self._publish_counter.wait_until_caught_up()
        self._send_confirms()

    # -- transactions and closing ------------------------------------------------------------------------------------

    async def commit(self) -> None:
        """Publish the transaction's messages in order. Raise AmqpError if a queue rejects one."""
        assert self.held is not None
        failures = self._failure_count
        held = self.held
        held.reverse()
        while held:
            await self._wait_for_queue_memory(held[-1][0])
            if held:  # The channel may have closed meanwhile.
                route, envelope, body, is_mandatory, size = held.pop()
                self._memory.add_uncommitted_bytes(-size)
                self._put_in_queues(self._node.routes.refresh_route(route), envelope, body, is_mandatory, size)
        await self.flush()
        if self._failure_count > failures:
            raise precondition_failed("partial tx completion")

    def roll_back(self) -> None:
        if self.held:
            size = sum(message[-1] for message in self.held)
            self._memory.add_uncommitted_bytes(-size)
            self._memory.discard_arriving_message(size)
            self.held.clear()

    def end(self) -> None:
        self.roll_back()
        self._memory.discard_arriving_message(self._reserved_bytes)
        self._reserved_bytes = 0
        self._drop_body_parts()
        self._is_message_arriving = False
        self.arriving_since_s = None
