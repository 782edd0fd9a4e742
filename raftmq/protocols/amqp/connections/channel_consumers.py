"""The consuming side of a channel: its consumers, their prefetch limits and their unacknowledged messages."""

from __future__ import annotations

import asyncio
import secrets
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby, takewhile
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING

from raftmq.common.virtual_hosts import local_name
from raftmq.node.scheduling.scheduler import WorkClass
from raftmq.protocols.amqp import permissions
from raftmq.protocols.amqp.connections.connection_channel_base import BaseChannel
from raftmq.protocols.amqp.connections.consumer_timeout import AcknowledgementTimer
from raftmq.protocols.amqp.connections.queue_set import QueueSet
from raftmq.protocols.amqp.declarations import CONSUMER_TIMEOUT, Declaration, consumer_priority
from raftmq.protocols.amqp.queue_registry import REPLIES
from raftmq.protocols.amqp.queues import x_death
from raftmq.protocols.amqp.queues.queue_interface import Queue, Settlement
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.streams import stream_arguments
from raftmq.protocols.amqp.streams.stream_delivery import Stream
from raftmq.protocols.amqp.wire import field_tables, methods
from raftmq.protocols.amqp.wire.errors import AmqpError, Code, describe_resource, not_found, precondition_failed
from raftmq.protocols.amqp.wire.message_envelope import NO_ENVELOPE

if TYPE_CHECKING:
    from raftmq.protocols.amqp.wire import request_types


UNACKNOWLEDGED_MAX = 200_000
"""The maximum number of unacknowledged messages on a channel without a prefetch limit."""
CONSUMERS_MAX = 10_000
"""The maximum number of consumers per channel."""
BUSY_FROM = 16
_DELIVER, _GET_OK = (methods.METHODS[name].code for name in ("basic.deliver", "basic.get_ok"))
_QUEUE_AND_CONSUMER = itemgetter(0, 1)
_TAG = struct.Struct(">Q?")
_COUNTED = {Settlement.ACK: "acknowledged", Settlement.REQUEUE: "requeued", Settlement.REJECT: "rejected"}

Unacknowledged = tuple[Queue, "Consumer | None", Message, float]
"""A delivered message, with its queue, its consumer and the event loop's time of the delivery."""


class Consumer:
    """A subscription to one queue, created by ``basic.consume``."""

    def __init__(
        self, subscriber: ChannelSubscriber, queue: Queue, request: request_types.BasicConsume, priority: int
    ) -> None:
        self.queue = queue
        self.tag = request.tag
        self.priority = priority
        self.is_exclusive = request.exclusive
        self.is_started = False
        """Whether ``basic.consume-ok`` has been sent."""
        self.unsettled = 0
        self.last_turn = 0
        """How many messages its connection had delivered after this consumer's latest one."""
        self.head = _DELIVER + field_tables.encode_short_string(request.tag)
        """The first bytes of each of its ``basic.deliver`` methods."""
        self.timeout_ms: int = request.arguments.get(CONSUMER_TIMEOUT, 0)
        self.prefetch = subscriber.prefetch
        self._prefetch_limit = subscriber.prefetch or UNACKNOWLEDGED_MAX
        self._subscriber = subscriber
        self.no_ack = request.no_ack

    def credit(self) -> int:
        subscriber = self._subscriber
        if not self.is_started or not subscriber.connection.takes_messages:
            return 0
        shared = subscriber.limit - subscriber.unsettled
        credit = (
            UNACKNOWLEDGED_MAX if self.no_ack and shared > 0 else min(self._prefetch_limit - self.unsettled, shared)
        )
        return min(credit, subscriber.connection.quota_credit) if subscriber.quotas.active else credit

    def is_busy(self) -> bool:
        return self.unsettled >= max(BUSY_FROM, self.credit())

    def deliver(self, messages: Sequence[Message]) -> None:
        self._subscriber.deliver(self.queue, self, messages, no_ack=self.no_ack)
        self.last_turn = self._subscriber.connection.activity.delivered

    def on_queue_deleted(self) -> None:
        if (successor := self.queue.successor) is None:
            self._subscriber.notify_cancelled(self)
            return
        self.queue = successor
        successor.add(self)
        successor.deliver_ready()


class ChannelSubscriber:
    """Delivers messages on one channel, and handles their acknowledgements and rejections. Client requests can raise
    AmqpError or RaftmqError."""

    def __init__(self, channel: BaseChannel) -> None:
        self._channel = channel
        self.connection = channel.connection
        self._node = channel.connection.node
        self._vhost = channel.connection.session.vhost
        self._message_counts = self._node.context.messages
        self.quotas = self._node.context.node.quotas
        self.prefetch = 0
        """The prefetch limit of each new consumer, or 0 for no limit."""
        self.limit = UNACKNOWLEDGED_MAX
        """The prefetch limit of all consumers together."""
        self.unsettled = 0
        """The number of messages that count toward `limit`."""
        self.consumers: dict[str, Consumer] = {}
        self.held: list[tuple[Settlement, dict[int, Unacknowledged]]] | None = None
        """Settlements that wait for ``tx.commit``. It is None unless the channel is transactional."""
        self.touched: QueueSet[Queue] = QueueSet()
        """Queues with settlements that may not be durable yet."""
        self._dead_lettering_queues: QueueSet[Queue] = QueueSet()
        """Queues whose dead letters may still be in flight."""
        self._unacknowledged: OrderedDict[int, Unacknowledged] = OrderedDict()
        self._buffered_acks: list[Unacknowledged] = []
        self._consumer_timeout_timer = AcknowledgementTimer(
            channel.connection.flow,
            lambda: (
                (at, self._consumer_timeout_ms(queue, consumer))
                for queue, consumer, _, at in self.unacknowledged_messages()
            ),
            channel.close_with,
        )
        self._deletions: set[asyncio.Task[None]] = set()
        self._last_delivery_tag = 0
        self._queues_with_new_credit: dict[Queue, None] = {}
        """The queues of the consumers that have gained credit since the last round of deliveries."""

    # -- consumers ---------------------------------------------------------------------------------------------------

    def set_prefetch_limit(self, request: request_types.BasicQos) -> None:
        if request.size:
            raise AmqpError(Code.NOT_IMPLEMENTED, f"prefetch_size!=0 ({request.size})")
        if request.is_shared:
            self.limit = request.count or UNACKNOWLEDGED_MAX
        else:
            self.prefetch = request.count
        self._channel.send("basic.qos_ok")
        if request.is_shared:
            self.resume_all()

    async def consume(self, request: request_types.BasicConsume) -> None:
        request.tag = request.tag or f"amq.ctag-{secrets.token_urlsafe(16)}"
        if request.tag in self.consumers:
            raise AmqpError(Code.NOT_ALLOWED, f"attempt to reuse consumer tag '{request.tag}'")
        if len(self.consumers) >= CONSUMERS_MAX:
            raise AmqpError(Code.NOT_ALLOWED, f"a channel can have at most {CONSUMERS_MAX} consumers")
        has_offset = stream_arguments.OFFSET in request.arguments
        queue = (
            None if request.name == REPLIES else await self._find_readable_queue(request.name, only_stream=has_offset)
        )
        priority = consumer_priority(request.arguments, request.name, self._vhost)
        queues = self._node.queues
        start_reader = await self._prepare_stream_consumer(queue, request) if isinstance(queue, Stream) else None
        queue = queue or self._create_reply_queue(request)
        in_use = AmqpError(
            Code.ACCESS_REFUSED, f"{describe_resource('queue', request.name, self._vhost)} in exclusive use"
        )
        if queues.is_in_exclusive_use(queue) or (request.exclusive and queues.consumers(queue.key)):
            raise in_use
        if not self._channel.is_open:
            return
        consumer = self.consumers[request.tag] = Consumer(self, queue, request, priority)
        queue.add(consumer)
        if not queue.declared.exclusive:
            # If two nodes do this concurrently, at least one sees the other's consumer afterwards.
            await self._node.gossip.sync()
            if queues.consumers(queue.key) > 1 and (request.exclusive or queues.is_in_exclusive_use(queue)):
                raise in_use
        queue = consumer.queue  # it may have been stored meanwhile
        if queue.is_gone:
            raise not_found("queue", request.name, self._vhost)
        self._channel.reply(request, "basic.consume_ok", tag=request.tag)
        consumer.is_started = True
        if start_reader is not None:
            start_reader(consumer)
        queue.consumers.resume(consumer)
        queue.deliver_ready()

    async def _find_readable_queue(self, name: str, *, only_stream: bool = False) -> Queue:
        permission = permissions.to_read(self._vhost.broker_name(name))
        return await self._node.topology.queue(self.connection.session, name, permission, only_stream=only_stream)

    async def _prepare_stream_consumer(
        self, stream: Stream, request: request_types.BasicConsume
    ) -> Callable[[Consumer], None]:
        """Validate a stream's new consumer, and fix its offset before ``basic.consume-ok``, so that it gets every later
        message. Return the function that starts its deliveries.
        """
        name = describe_resource("stream", request.name, self._vhost)
        now_ms = self._node.context.node.wall_ms()
        subscription = stream_arguments.parse_subscription(request.arguments, name, now_ms)
        if not self.prefetch:
            raise precondition_failed(f"consumer prefetch count is not set for {name}")
        if request.no_ack:
            raise AmqpError(Code.NOT_IMPLEMENTED, f"automatic acknowledgement is not supported by {name}")
        offset = await stream.resolve_start_offset(subscription)
        self.connection.session.require_permissions(
            permissions.to_read(stream.key)
        )  # the ACLs may have changed meanwhile
        return partial(stream.start_reader, subscription=subscription, offset=offset)

    def _create_reply_queue(self, request: request_types.BasicConsume) -> Queue:
        if not request.no_ack:
            raise precondition_failed("reply consumer cannot acknowledge")
        if self._channel.reply_queue:
            raise precondition_failed("reply consumer already set")
        self.connection.session.require_any_permission()
        name = self._node.queues.generate_name(f"{REPLIES}.")
        self._channel.reply_queue = name.encode()
        declared = Declaration(name, durable=False, exclusive=True, auto_delete=True)
        return self._node.queues.add(self._vhost.broker_name(name), declared, self.connection.session)

    async def cancel(self, request: request_types.BasicCancel) -> None:
        if (consumer := self.consumers.get(request.tag)) is not None:
            self._remove_consumer(consumer)
            consumer.queue.deliver_ready()  # another consumer may now be the active one
            if not consumer.queue.declared.exclusive:
                await self._node.gossip.sync()
            await self._wait_for_deletions()
        self._channel.reply(request, "basic.cancel_ok", tag=request.tag)

    def _remove_consumer(self, consumer: Consumer) -> None:
        del self.consumers[consumer.tag]
        if local_name(consumer.queue.key).startswith(REPLIES):
            self._channel.reply_queue = b""
        self.touched.add(consumer.queue)
        consumer.queue.remove(consumer)
        if not self.connection.is_forced_to_close and (
            deletion := self._node.auto_deletion.on_consumer_left(consumer.queue)
        ):
            self._deletions.add(deletion)

    async def _wait_for_deletions(self) -> None:
        """Wait until the auto-delete queues whose last consumer was on this channel are gone."""
        deletions, self._deletions = self._deletions, set()
        if deletions:
            await asyncio.wait(deletions)

    def notify_cancelled(self, consumer: Consumer) -> None:
        """Notify the client that the consumer's queue is gone.

        The notification follows the reply to the method that caused it, which amqplib relies on.
        """
        del self.consumers[consumer.tag]
        if consumer.is_started and self.connection.has_client_capability("consumer_cancel_notify"):
            self._channel.send_when_idle("basic.cancel", tag=consumer.tag, no_wait=True)

    def reauthorize(self) -> None:
        """Raise RaftmqError if the user may no longer read the queue of one of the consumers."""
        session = self.connection.session
        session.require_permissions(
            *(
                permissions.to_read(consumer.queue.key)
                for consumer in self.consumers.values()
                if consumer.queue.owner is not session
            )
        )

    # -- messages ----------------------------------------------------------------------------------------------------

    async def get(self, request: request_types.BasicGet) -> None:
        queue = await self._find_readable_queue(request.name)
        await self.wait_for_dead_letters(queue)
        if self._node.context.node.quotas.active:
            await self.connection.session.wait_for_delivery_quota()
        if len(self._unacknowledged) >= UNACKNOWLEDGED_MAX:
            raise precondition_failed(f"a channel can have at most {UNACKNOWLEDGED_MAX} unacknowledged messages")
        message, ready = await queue.get()
        if message is None:
            self._channel.send("basic.get_empty")
        elif self._channel.is_open and not self.connection.is_lost:
            self.deliver(queue, None, [message], no_ack=request.no_ack, ready=ready)
        else:
            queue.settle(Settlement.UNDELIVERED, [message])

    def deliver(
        self, queue: Queue, consumer: Consumer | None, messages: Sequence[Message], *, no_ack: bool, ready: int = 0
    ) -> None:
        """Send messages to `consumer`.

        Without one, send the reply to ``basic.get``, which reports the `ready` count.
        """
        head, tail = (_GET_OK, min(ready, 2**32 - 1).to_bytes(4, "big")) if consumer is None else (consumer.head, b"")
        number = self._channel.number
        frame_bytes = self.connection.frame_bytes
        pack = _TAG.pack
        content = methods.content_frames
        waiting = self._unacknowledged
        too_late = self._close_after_late_ack
        tag = self._last_delivery_tag
        frames = []
        now = self.connection.activity.now()
        for message in messages:
            tag += 1
            envelope = x_death.without_death_marker(message.envelope)
            deliveries = message.deliveries
            if deliveries and queue.declared.arguments.get("x-queue-type") == "quorum":
                envelope = envelope.with_changes(headers={"x-delivery-count": deliveries})
            method = b"".join((head, pack(tag, deliveries > 0), envelope.route, tail))
            frames.append(content(number, method, envelope.written, message.body, frame_bytes))
            if not no_ack:
                waiting[tag], message.too_late = (queue, consumer, message, now), too_late
            if not queue.keeps_content:
                message.envelope = NO_ENVELOPE
                message.body = b""
        self._last_delivery_tag = tag
        self._message_counts["delivered"] += len(messages)
        self.connection.activity.delivered += len(messages)
        if not no_ack and (timeout_ms := self._consumer_timeout_ms(queue, consumer)):
            self._consumer_timeout_timer.schedule_check(now + timeout_ms / 1000)
        if no_ack:
            self.touched.add(queue)
            queue.settle(Settlement.ACK, messages)
        elif consumer is not None:
            consumer.unsettled += len(messages)
            self.unsettled += len(messages)
        self.connection.write_message(b"".join(frames), len(frames))

    def _consumer_timeout_ms(self, queue: Queue, consumer: Consumer | None) -> int:
        """Return the consumer timeout: the consumer's, or else the queue's, or else the cluster's. 0 means none."""
        consumer_timeout_ms = 0 if consumer is None else consumer.timeout_ms
        return (
            consumer_timeout_ms
            or queue.declared.arguments.get(CONSUMER_TIMEOUT, 0)
            or self._node.context.consumer_timeout_ms
        )

    def unacknowledged_messages(self) -> Iterator[Unacknowledged]:
        """Yield the delivered messages, oldest first, and then those whose acknowledgement or rejection waits for
        ``tx.commit``.
        """
        yield from self._unacknowledged.values()
        for _, settled in self.held or ():
            yield from settled.values()

    @property
    def unacknowledged_count(self) -> int:
        return len(self._unacknowledged) + sum(len(settled) for _, settled in self.held or ())

    def acknowledge(self, tag: int) -> None:
        """Acknowledge one message.

        This is the fast path of ``settle``: acks that arrive together are applied together.
        """
        if self.held is not None or (delivery := self._unacknowledged.pop(tag, None)) is None:
            self.settle(Settlement.ACK, tag, multiple=False)
            return
        if not self._buffered_acks:
            asyncio.get_running_loop().call_soon(self.flush_acks)
        self._buffered_acks.append(delivery)

    def flush_acks(self) -> None:
        """Send the buffered acknowledgements to their queues. Call this before handling any other kind of frame."""
        if self._buffered_acks:
            acknowledged = self._buffered_acks
            self._buffered_acks = []
            self._settle_in_queues(Settlement.ACK, acknowledged)

    def settle(self, settlement: Settlement, tag: int, *, multiple: bool) -> None:
        waiting = self._unacknowledged
        if tag not in waiting and (tag or not multiple):
            raise precondition_failed(f"unknown delivery tag {tag}")
        tags = (
            list(takewhile(lambda delivery_tag: delivery_tag <= tag, waiting) if tag else waiting)
            if multiple
            else (tag,)
        )
        settled = {delivery_tag: waiting.pop(delivery_tag) for delivery_tag in tags}
        if self.held is None:
            self._settle_in_queues(settlement, settled.values())
        else:
            self.held.append((settlement, settled))

    def _settle_in_queues(self, settlement: Settlement, settled: Iterable[Unacknowledged]) -> None:
        for (queue, consumer), run in groupby(settled, _QUEUE_AND_CONSUMER):
            messages = [message for _, _, message, _ in run]
            if consumer is not None:
                if self.unsettled >= self.limit:
                    self.resume_all()
                consumer.unsettled -= len(messages)
                self.unsettled -= len(messages)
                self._resume_consumer(consumer)
            self._message_counts[_COUNTED[settlement]] += len(messages)
            self.touched.add(queue)
            if settlement is Settlement.REJECT and "x-dead-letter-exchange" in queue.declared.arguments:
                self._dead_lettering_queues.add(queue)
            queue.settle(settlement, messages)

    def _close_after_late_ack(self) -> None:
        """Close the connection because an acknowledgement arrived after the message's lease (visibility timeout) had
        expired.

        Otherwise, a later reply would imply that the acknowledgement took effect.

        Clients reconnect automatically.
        """
        self.connection.close_with(
            AmqpError(Code.CONNECTION_FORCED, "an acknowledgement came too late: the message will be redelivered")
        )

    @property
    def last_turn(self) -> int:
        """The latest ``Consumer.last_turn`` on this channel."""
        return max((consumer.last_turn for consumer in self.consumers.values()), default=0)

    def resume_all(self) -> None:
        """Resume deliveries to all of the channel's consumers, after a prefetch limit or backpressure has paused
        them. The one that has waited longest goes first, because it may use up all the room that there is.
        """
        for consumer in sorted(self.consumers.values(), key=attrgetter("last_turn")):
            self._resume_consumer(consumer)

    def _resume_consumer(self, consumer: Consumer) -> None:
        """Put a consumer back into its queue's round-robin order, and schedule deliveries for the next event loop
        iteration, so that frames that arrived together trigger them only once.
        """
        consumer.queue.consumers.resume(consumer)
        if not self._queues_with_new_credit:
            asyncio.get_running_loop().call_soon(
                self.connection.flow.call, self._deliver_from_queues, WorkClass.RELEASING
            )
        self._queues_with_new_credit[consumer.queue] = None

    def _deliver_from_queues(self) -> None:
        """Deliver messages from the queues whose consumers have credit again, in the order of their resumption."""
        queues = self._queues_with_new_credit
        self._queues_with_new_credit = {}
        for queue in queues:
            queue.deliver_ready()

    async def wait_for_dead_letters(self, wanted: Queue) -> None:
        """Wait until the messages that this channel rejected have been dead-lettered.

        The client then finds them if they are routed to the queue `wanted`.
        """
        for queue in [queue for queue in self._dead_lettering_queues if queue is not wanted]:
            self._dead_lettering_queues.discard(queue)
            await queue.wait_for_dead_letters()

    async def flush(self) -> None:
        """Wait until all acknowledgements and rejections on this channel are durable."""
        touched = self.touched
        self.touched = QueueSet()
        for queue in touched:
            await queue.flush()
        await self._wait_for_deletions()

    # -- transactions and closing ------------------------------------------------------------------------------------

    def commit(self) -> None:
        assert self.held is not None
        held = self.held
        self.held = []
        for settlement, settled in held:
            self._settle_in_queues(settlement, settled.values())

    def roll_back(self) -> None:
        if self.held:
            restored = [entry for _, settled in self.held for entry in settled.items()]
            self._unacknowledged = OrderedDict(
                sorted([*self._unacknowledged.items(), *restored], key=lambda item: item[0])
            )
            self.held = []

    def requeue_all(self) -> None:
        waiting = self._unacknowledged
        self._unacknowledged = OrderedDict()
        self._settle_in_queues(Settlement.REQUEUE, waiting.values())

    def end(self) -> None:
        self._consumer_timeout_timer.cancel()
        self.flush_acks()
        queues = dict.fromkeys(consumer.queue for consumer in self.consumers.values())
        while self.consumers:
            self._remove_consumer(next(reversed(self.consumers.values())))
        self.roll_back()
        self.requeue_all()
        for queue in queues:
            queue.deliver_ready()
