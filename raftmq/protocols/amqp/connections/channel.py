"""An AMQP channel: processes its frames in order, and handles its methods.

A frame is handled at once if possible. If it has to wait for the cluster, later frames of the same channel wait behind
it, while other channels continue. An error closes the channel, which then ignores all frames until the client confirms
the close.
"""

from __future__ import annotations

import asyncio
import re
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar

from raftmq.errors import RaftmqError
from raftmq.node.scheduling.scheduler import is_budget_exhausted, pause
from raftmq.protocols.amqp import declarations, permissions
from raftmq.protocols.amqp.connections.channel_consumers import ChannelSubscriber
from raftmq.protocols.amqp.connections.channel_publisher import PUBLISH, ChannelPublisher, Waiting
from raftmq.protocols.amqp.connections.connection_channel_base import BaseChannel, BaseConnection
from raftmq.protocols.amqp.queue_registry import REPLIES
from raftmq.protocols.amqp.queues.queue_interface import Settlement
from raftmq.protocols.amqp.session import METHOD_S
from raftmq.protocols.amqp.transient.queue import MemoryQueue
from raftmq.protocols.amqp.wire import methods
from raftmq.protocols.amqp.wire.errors import AmqpError, Code, not_found, precondition_failed, to_amqp_error
from raftmq.protocols.amqp.wire.methods import BODY, HEADER, METHOD

if TYPE_CHECKING:
    from raftmq.protocols.amqp.wire import request_types


FRAME_BYTES = 100
"""The memory overhead of a waiting frame, in addition to its payload."""
_ACK, _CLOSE, _CLOSE_OK = (methods.METHODS[name].code for name in ("basic.ack", "channel.close", "channel.close_ok"))
_ACK_BYTES = 13
_COUNT_MAX = 2**32 - 1
_LINE_ENDS = re.compile("[\r\n]")


class Channel(BaseChannel):
    """One channel of a connection. `_HANDLERS` maps each AMQP method to the method of this class that handles it."""

    def __init__(self, connection: BaseConnection, number: int) -> None:
        super().__init__(connection, number)
        self.publisher = ChannelPublisher(self)
        self.subscriber = ChannelSubscriber(self)
        self._topology = connection.node.topology
        self._session = connection.session
        self._unprocessed_frames: deque[tuple[int, bytes]] = deque()
        self._current_method_id = b""
        """The class and method id of the method being handled."""
        self._last_declared_queue = ""

    # -- frames in ---------------------------------------------------------------------------------------------------

    def on_frame(self, kind: int, payload: bytes) -> None:
        if self.busy is not None:
            self._unprocessed_frames.append((kind, payload))
            self.connection.add_unprocessed_bytes(len(payload) + FRAME_BYTES)
        elif (waiting := self._dispatch_frame(kind, payload)) is not None:
            self.busy = self.connection.spawn(self._await_and_drain_backlog(waiting))

    def _dispatch_frame(self, kind: int, payload: bytes) -> Waiting:
        try:
            if not self.is_open:
                self._handle_while_closing(kind, payload)
                return None
            if kind == BODY:
                return self.publisher.on_body(payload)
            if kind == HEADER:
                return self.publisher.on_header(payload)
            return self._on_method(payload)
        except Exception as error:  # noqa: BLE001  a bug closes at most this connection
            self._on_error(error)
            return None

    def _on_method(self, payload: bytes) -> Waiting:
        code = self._current_method_id = payload[:4]
        if self.publisher.is_message_arriving:
            raise AmqpError(
                Code.UNEXPECTED_FRAME, "expected a content frame for the message being published, got a method"
            )
        if code == PUBLISH:
            self.publisher.on_method(payload)
            return None
        if code == _ACK and len(payload) == _ACK_BYTES and not payload[-1]:
            self.subscriber.acknowledge(int.from_bytes(payload[4:-1], "big"))
            return None
        self.subscriber.flush_acks()
        name, request = methods.decode(payload)
        if (handler := self._HANDLERS.get(name)) is None:
            raise AmqpError(Code.COMMAND_INVALID, f"{name} is not a method that a client may send on a channel")
        waiting = handler(self, request)
        return waiting and _await_with_timeout(waiting)

    def _handle_while_closing(self, kind: int, payload: bytes) -> None:
        if kind == METHOD and payload[:4] == _CLOSE:  # both sides closed at the same time
            self.connection.write(methods.frame(METHOD, self.number, methods.encode("channel.close_ok")))
        elif kind == METHOD and payload[:4] == _CLOSE_OK:
            self.connection.remove(self)

    async def _await_and_drain_backlog(self, waiting: Waiting) -> None:
        try:
            while waiting is not None:
                try:
                    await waiting
                except Exception as error:  # noqa: BLE001  as above
                    self._on_error(error)
                waiting = None
                self._send_deferred_frames()
                while self._unprocessed_frames and waiting is None and self.connection.has(self):
                    kind, payload = self._unprocessed_frames.popleft()
                    self.connection.add_unprocessed_bytes(-len(payload) - FRAME_BYTES)
                    waiting = self._dispatch_frame(kind, payload) or (pause() if is_budget_exhausted() else None)
        finally:
            self.busy = None
            backlog = self._unprocessed_frames
            self._unprocessed_frames = deque()
            self.connection.add_unprocessed_bytes(-sum(len(payload) + FRAME_BYTES for _, payload in backlog))
        for kind, payload in backlog:  # these belong to the next channel with this number
            self.connection.on_frame(kind, self.number, payload)

    def _on_error(self, error: Exception) -> None:
        if isinstance(error, RaftmqError):
            error = to_amqp_error(error)
        if isinstance(error, AmqpError):
            self.close_with(error, self._current_method_id)
        else:
            self.connection.close_after_bug(error)

    def close_with(self, error: AmqpError, method: bytes = b"") -> None:
        if error.closes_connection:
            self.connection.close_with(error, method)
        elif self.is_open:
            self.connection.log_error(error)
            self.send("channel.close", **close_method_fields(error, method))
            self.end()

    def end(self) -> None:
        """Cancel the consumers and requeue their unacknowledged messages. This is idempotent."""
        self.is_open = False
        self.publisher.end()
        self.subscriber.end()

    # -- the channel -------------------------------------------------------------------------------------------------

    def _channel_open(self, _asked: object) -> None:
        raise AmqpError(Code.CHANNEL_ERROR, "second 'channel.open' seen")

    def _channel_flow(self, request: request_types.ChannelFlow) -> None:
        if not request.active:
            raise AmqpError(Code.NOT_IMPLEMENTED, "active=false")
        self.send("channel.flow_ok", active=True)

    def _channel_flow_ok(self, _asked: object) -> None:
        pass

    def _channel_close_ok(self, _asked: object) -> None:
        """Ignore ``channel.close-ok``, which arrives if both sides closed this channel number at the same time."""

    async def _channel_close(self, _asked: object) -> None:
        await self.close()
        self.connection.write(methods.frame(METHOD, self.number, methods.encode("channel.close_ok")))
        self.connection.remove(self)

    async def close(self) -> None:
        """Close the channel, and wait until its publishes and acknowledgements are durable.

        A program that shuts down cleanly therefore loses nothing and gets no redeliveries, even without publisher
        confirms.
        """
        had_consumers = bool(self.subscriber.consumers)
        self.end()
        await self.publisher.flush()
        await self.subscriber.flush()
        if had_consumers:
            await self.connection.node.gossip.sync()

    def _confirm_select(self, request: request_types.ConfirmSelect) -> None:
        if self.publisher.held is not None:
            raise precondition_failed("cannot switch from tx to confirm mode")
        self.publisher.confirms = True
        self.reply(request, "confirm.select_ok")

    def _tx_select(self, _asked: object) -> None:
        if self.publisher.confirms:
            raise precondition_failed("cannot switch from confirm to tx mode")
        if self.publisher.held is None:
            self.publisher.held = []
            self.subscriber.held = []
        self.send("tx.select_ok")

    async def _tx_commit(self, _asked: object) -> None:
        """Commit the transaction. Acknowledgements are applied after the publishes are durable, so a failure loses no
        work."""
        self._require_transaction()
        await self.publisher.commit()
        if self.is_open:
            self.subscriber.commit()
            await self.subscriber.flush()
            self.send("tx.commit_ok")

    def _tx_rollback(self, _asked: object) -> None:
        self._require_transaction()
        self.publisher.roll_back()
        self.subscriber.roll_back()
        self.send("tx.rollback_ok")

    def _require_transaction(self) -> None:
        if self.publisher.held is None:
            raise precondition_failed("channel is not transactional")

    # -- consuming ---------------------------------------------------------------------------------------------------

    def _basic_qos(self, request: request_types.BasicQos) -> None:
        self.subscriber.set_prefetch_limit(request)

    def _basic_consume(self, request: request_types.BasicConsume) -> Waiting:
        request.name = self._resolve_queue_name(request.name)
        return self.subscriber.consume(request)

    def _basic_cancel(self, request: request_types.BasicCancel) -> Waiting:
        return self.subscriber.cancel(request)

    def _basic_cancel_ok(self, _asked: object) -> None:
        """Ignore ``basic.cancel-ok``, which some clients send after they are notified that their queue was deleted."""

    def _basic_get(self, request: request_types.BasicGet) -> Waiting:
        request.name = self._resolve_queue_name(request.name)
        return self.subscriber.get(request)

    def _basic_ack(self, request: request_types.BasicAck) -> None:
        self.subscriber.settle(Settlement.ACK, request.tag, multiple=request.multiple)

    def _basic_nack(self, request: request_types.BasicNack) -> None:
        settlement = Settlement.REQUEUE if request.requeue else Settlement.REJECT
        self.subscriber.settle(settlement, request.tag, multiple=request.multiple)

    def _basic_reject(self, request: request_types.BasicReject) -> None:
        self.subscriber.settle(
            Settlement.REQUEUE if request.requeue else Settlement.REJECT, request.tag, multiple=False
        )

    def _basic_recover(self, request: request_types.BasicRecover) -> None:
        if request.requeue:
            self.send("basic.recover_ok")
        self._basic_recover_async(request)

    def _basic_recover_async(self, request: request_types.BasicRecoverAsync) -> None:
        if not request.requeue:
            raise AmqpError(Code.NOT_IMPLEMENTED, "requeue=false")
        self.subscriber.requeue_all()

    # -- queues ------------------------------------------------------------------------------------------------------

    def _resolve_queue_name(self, given: str) -> str:
        """Resolve the queue name in a request. An empty name means the queue that this channel declared last."""
        name = _strip_line_breaks(given) or self._last_declared_queue
        if not name:
            raise AmqpError(Code.NOT_FOUND, "no previously declared queue")
        return name

    async def _queue_declare(self, request: request_types.QueueDeclare) -> None:
        queues = self.connection.node.queues
        vhost = self._session.vhost
        name = _strip_line_breaks(request.name)
        if name.startswith(REPLIES):  # a responder checks whether the requester is still there
            if name != REPLIES and await queues.find(vhost.broker_name(name)) is None:
                raise not_found("queue", name, vhost)
            self.reply(request, "queue.declare_ok", name=name, consumers=1)
            return
        if request.passive:
            name = self._resolve_queue_name(request.name)
            queue = await self._topology.queue(self._session, name, permissions.to_describe(vhost.broker_name(name)))
        else:
            wanted = declarations.parse_queue_declaration(
                name, request.durable, request.exclusive, request.auto_delete, request.arguments, vhost
            )
            queue = await self._topology.declare_queue(self._session, wanted)
            if isinstance(queue, MemoryQueue) and queue.owner is self._session:
                self.connection.add_exclusive_queue(queue)
        name = self._last_declared_queue = name or queue.declared.name
        if not request.no_wait or "x-expires" in queue.declared.arguments:
            await self.subscriber.wait_for_dead_letters(queue)
            ready = min(await queue.count(is_use=True), _COUNT_MAX)
            self.reply(request, "queue.declare_ok", name=name, messages=ready, consumers=queues.consumers(queue.key))

    async def _queue_bind(self, request: request_types.QueueBind) -> None:
        await self._bind_or_unbind_queue(request, is_bound=True)
        self.reply(request, "queue.bind_ok")

    async def _queue_unbind(self, request: request_types.QueueUnbind) -> None:
        await self._bind_or_unbind_queue(request, is_bound=False)
        self.send("queue.unbind_ok")

    def _bind_or_unbind_queue(
        self, request: request_types.QueueBind | request_types.QueueUnbind, *, is_bound: bool
    ) -> Awaitable[None]:
        if not request.name and not request.key:
            request.key = self._last_declared_queue
        request.name, request.source = self._resolve_queue_name(request.name), _strip_line_breaks(request.source)
        return self._topology.bind(self._session, request, to_queue=True, is_bound=is_bound)

    async def _queue_purge(self, request: request_types.QueuePurge) -> None:
        purged = await self._topology.purge_queue(self._session, self._resolve_queue_name(request.name))
        self.reply(request, "queue.purge_ok", messages=min(purged, _COUNT_MAX))

    async def _queue_delete(self, request: request_types.QueueDelete) -> None:
        name = self._resolve_queue_name(request.name)
        left = await self._topology.delete_queue(
            self._session, name, if_unused=request.if_unused, if_empty=request.if_empty
        )
        self.reply(request, "queue.delete_ok", messages=min(left, _COUNT_MAX))

    # -- exchanges ---------------------------------------------------------------------------------------------------

    async def _exchange_declare(self, request: request_types.ExchangeDeclare) -> None:
        name = _strip_line_breaks(request.name)
        if request.passive:
            await self._topology.require_exchange(self._session, name)
        else:
            wanted = declarations.parse_exchange_declaration(
                name,
                request.type,
                request.durable,
                request.auto_delete,
                request.internal,
                request.arguments,
                self._session.vhost,
            )
            await self._topology.declare_exchange(self._session, wanted)
        self.reply(request, "exchange.declare_ok")

    async def _exchange_delete(self, request: request_types.ExchangeDelete) -> None:
        await self._topology.delete_exchange(
            self._session, _strip_line_breaks(request.name), if_unused=request.if_unused
        )
        self.reply(request, "exchange.delete_ok")

    async def _exchange_bind(self, request: request_types.ExchangeBind) -> None:
        request.name, request.source = _strip_line_breaks(request.name), _strip_line_breaks(request.source)
        await self._topology.bind(self._session, request, to_queue=False, is_bound=True)
        self.reply(request, "exchange.bind_ok")

    async def _exchange_unbind(self, request: request_types.ExchangeUnbind) -> None:
        request.name, request.source = _strip_line_breaks(request.name), _strip_line_breaks(request.source)
        await self._topology.bind(self._session, request, to_queue=False, is_bound=False)
        self.reply(request, "exchange.unbind_ok")

    _HANDLERS: ClassVar[Mapping[str, Callable[[Channel, Any], Waiting]]] = {
        "channel.open": _channel_open,
        "channel.flow": _channel_flow,
        "channel.flow_ok": _channel_flow_ok,
        "channel.close_ok": _channel_close_ok,
        "channel.close": _channel_close,
        "confirm.select": _confirm_select,
        "tx.select": _tx_select,
        "tx.commit": _tx_commit,
        "tx.rollback": _tx_rollback,
        "basic.qos": _basic_qos,
        "basic.consume": _basic_consume,
        "basic.cancel": _basic_cancel,
        "basic.cancel_ok": _basic_cancel_ok,
        "basic.get": _basic_get,
        "basic.ack": _basic_ack,
        "basic.nack": _basic_nack,
        "basic.reject": _basic_reject,
        "basic.recover": _basic_recover,
        "basic.recover_async": _basic_recover_async,
        "queue.declare": _queue_declare,
        "queue.bind": _queue_bind,
        "queue.unbind": _queue_unbind,
        "queue.purge": _queue_purge,
        "queue.delete": _queue_delete,
        "exchange.declare": _exchange_declare,
        "exchange.delete": _exchange_delete,
        "exchange.bind": _exchange_bind,
        "exchange.unbind": _exchange_unbind,
    }


def close_method_fields(error: AmqpError, method: bytes) -> dict[str, Any]:
    class_id, method_id = struct.unpack(">HH", method.ljust(4, b"\0"))
    return {"code": error.code, "text": str(error), "class_id": class_id, "method_id": method_id}


def _strip_line_breaks(name: str) -> str:
    """Remove line breaks from a name, as RabbitMQ does."""
    return _LINE_ENDS.sub("", name)


async def _await_with_timeout(waiting: Awaitable[None]) -> None:
    try:
        async with asyncio.timeout(METHOD_S):
            await waiting
    except TimeoutError:
        raise AmqpError(Code.CONNECTION_FORCED, f"the cluster has not answered within {METHOD_S:.0f} s") from None
