"""What a channel consumes: its consumers, their limits, and the messages that wait for a verdict."""

from __future__ import annotations

import asyncio
import secrets
import struct
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import groupby, takewhile
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from raftmq.protocols.amqp import fields, methods, session
from raftmq.protocols.amqp.declarations import Declared, consumer_priority, own_name
from raftmq.protocols.amqp.envelopes import NO_ENVELOPE
from raftmq.protocols.amqp.errors import Code, Refusal, not_found, precondition_failed, thing
from raftmq.protocols.amqp.queue import Message, Queue, Verdict
from raftmq.protocols.amqp.queues import REPLIES

if TYPE_CHECKING:
    from raftmq.protocols.amqp.channel import Channel

UNACKNOWLEDGED_MAX = 200_000
"""Of a channel that has set no limit."""
CONSUMERS_MAX = 10_000
"""Of a channel."""
BUSY_FROM = 16
_DELIVER, _GET_OK = (methods.METHODS[name].code for name in ("basic.deliver", "basic.get_ok"))
_QUEUE_AND_CONSUMER = itemgetter(0, 1)
_TAG = struct.Struct(">Q?")
_COUNTED = {Verdict.ACK: "acknowledged", Verdict.REQUEUE: "requeued", Verdict.REJECT: "rejected"}

Unacknowledged = tuple[Queue, "Consumer | None", Message]


class Consumer:
    def __init__(self, consuming: Consuming, queue: Queue, asked: Any, priority: int) -> None:
        self.queue = queue
        self.tag: str = asked.tag
        self.priority = priority
        self.is_exclusive: bool = asked.exclusive
        self.is_started = False
        """The client knows of it."""
        self.unsettled = 0
        self.head = _DELIVER + fields.short(asked.tag)
        """How the method of each of its messages begins."""
        self._limit = consuming.prefetch or UNACKNOWLEDGED_MAX
        self._consuming = consuming
        self._no_ack: bool = asked.no_ack

    def room(self) -> int:
        consuming = self._consuming
        if not self.is_started or not consuming.connection.takes_messages:
            return 0
        shared = consuming.limit - consuming.unsettled
        return UNACKNOWLEDGED_MAX if self._no_ack and shared > 0 else min(self._limit - self.unsettled, shared)

    def is_busy(self) -> bool:
        return self.unsettled >= max(BUSY_FROM, self.room())

    def take(self, messages: Sequence[Message]) -> None:
        self._consuming.deliver(self.queue, self, messages, no_ack=self._no_ack)

    def cancelled(self) -> None:
        self._consuming.cancelled(self)


class Consuming:
    """Whatever a client asks of it raises Refusal, and RaftmqError."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self.connection = channel.connection
        self._host = channel.connection.host
        self._counts = self._host.parts.messages
        self.prefetch = 0
        """Of each consumer that is yet to come; 0: none."""
        self.limit = UNACKNOWLEDGED_MAX
        """Of all consumers together."""
        self.unsettled = 0
        """Messages that count for it."""
        self.consumers: dict[str, Consumer] = {}
        self.held: list[tuple[Verdict, dict[int, Unacknowledged]]] | None = None
        """Verdicts that wait for the end of a transaction. None: the channel has none."""
        self.touched: dict[Queue, None] = {}
        """Queues that have got verdicts which may not be safe yet."""
        self._burying: dict[Queue, None] = {}
        """Those whose dead letters may still be on their way."""
        self._unacknowledged: OrderedDict[int, Unacknowledged] = OrderedDict()
        self._acknowledged: list[Unacknowledged] = []
        self._tag = 0
        self._turn = 0
        self._is_feeding = False

    # -- consumers ---------------------------------------------------------------------------------------------------

    def set_limit(self, asked: Any) -> None:
        if asked.size:
            raise Refusal(Code.NOT_IMPLEMENTED, f"prefetch_size!=0 ({asked.size})")
        if asked.is_shared:
            self.limit = asked.count or UNACKNOWLEDGED_MAX
        else:
            self.prefetch = asked.count
        self._channel.send("basic.qos_ok")
        self.feed_soon()

    async def consume(self, asked: Any) -> None:
        asked.tag = asked.tag or f"amq.ctag-{secrets.token_urlsafe(16)}"
        if asked.tag in self.consumers:
            raise Refusal(Code.NOT_ALLOWED, f"attempt to reuse consumer tag '{asked.tag}'")
        if len(self.consumers) >= CONSUMERS_MAX:
            raise Refusal(Code.NOT_ALLOWED, f"a channel has at most {CONSUMERS_MAX} consumers")
        priority, queues = consumer_priority(asked.arguments, asked.name), self._host.queues
        queue = self._reply_queue(asked) if asked.name == REPLIES else await self._readable(asked.name)
        in_use = Refusal(Code.ACCESS_REFUSED, f"{thing('queue', asked.name)} in exclusive use")
        if queues.is_in_exclusive_use(queue) or (asked.exclusive and queues.consumers(queue.key)):
            raise in_use
        if not self._channel.is_open:
            return
        consumer = self.consumers[asked.tag] = Consumer(self, queue, asked, priority)
        queue.add(consumer)
        if not queue.declared.exclusive:
            # Of two nodes that do this at once, at least one has heard of the other afterwards.
            await self._host.telling.told()
            if queues.consumers(queue.key) > 1 and (asked.exclusive or queues.is_in_exclusive_use(queue)):
                raise in_use
        if queue.is_gone:
            raise not_found("queue", asked.name)
        self._channel.answer(asked, "basic.consume_ok", tag=asked.tag)
        consumer.is_started = True
        queue.feed()

    async def _readable(self, name: str) -> Queue:
        return await self._host.topology.queue(self.connection.session, name, session.to_read(own_name(name)))

    def _reply_queue(self, asked: Any) -> Queue:
        if not asked.no_ack:
            raise precondition_failed("reply consumer cannot acknowledge")
        if self._channel.publishing.reply_queue:
            raise precondition_failed("reply consumer already set")
        self.connection.session.expect_any_use()
        name = self._host.queues.made_up_name(f"{REPLIES}.")
        self._channel.publishing.reply_queue = name.encode()
        declared = Declared(name, durable=False, exclusive=True, auto_delete=True)
        return self._host.queues.add(name, declared, self.connection.session)

    async def cancel(self, asked: Any) -> None:
        if (consumer := self.consumers.get(asked.tag)) is not None:
            self._remove(consumer)
            consumer.queue.feed()  # another one may be the active one now
            if not consumer.queue.declared.exclusive:
                await self._host.telling.told()
        self._channel.answer(asked, "basic.cancel_ok", tag=asked.tag)

    def _remove(self, consumer: Consumer) -> None:
        del self.consumers[consumer.tag]
        if consumer.queue.key.startswith(REPLIES):
            self._channel.publishing.reply_queue = b""
        self.touched[consumer.queue] = None
        consumer.queue.remove(consumer)

    def cancelled(self, consumer: Consumer) -> None:
        """The client hears of it behind the answer to what has caused it: amqplib counts on that."""
        del self.consumers[consumer.tag]
        if consumer.is_started and self.connection.can("consumer_cancel_notify"):
            self._channel.send_when_idle("basic.cancel", tag=consumer.tag, no_wait=True)

    def expect_rights(self) -> None:
        """Raises the RaftmqError of a consumer whose user may read its queue no more."""
        who = self.connection.session
        who.expect(*(session.to_read(one.queue.key) for one in self.consumers.values() if one.queue.owner is not who))

    # -- messages ----------------------------------------------------------------------------------------------------

    async def get(self, asked: Any) -> None:
        queue = await self._readable(asked.name)
        await self.until_buried(queue)
        if self._host.parts.calls.quotas.active:
            await self.connection.session.until_paid()
        if len(self._unacknowledged) >= UNACKNOWLEDGED_MAX:
            raise precondition_failed(f"a channel has at most {UNACKNOWLEDGED_MAX} messages without acknowledgement")
        message, ready = await queue.get()
        if message is None:
            self._channel.send("basic.get_empty")
        elif self._channel.is_open and not self.connection.is_lost:
            self.deliver(queue, None, [message], no_ack=asked.no_ack, ready=ready)
        else:
            queue.settle(Verdict.UNDELIVERED, [message])

    def deliver(
        self, queue: Queue, consumer: Consumer | None, messages: Sequence[Message], *, no_ack: bool, ready: int = 0
    ) -> None:
        """`consumer` None: as the answer to ``basic.get``, which tells how many are `ready`."""
        head, tail = (_GET_OK, min(ready, 2**32 - 1).to_bytes(4, "big")) if consumer is None else (consumer.head, b"")
        number, frame_bytes, pack, content = (
            self._channel.number,
            self.connection.frame_bytes,
            _TAG.pack,
            methods.content,
        )
        waiting, too_late, tag, frames = self._unacknowledged, self._too_late, self._tag, []
        for message in messages:
            tag += 1
            envelope, deliveries = message.envelope, message.deliveries
            if deliveries and queue.declared.arguments.get("x-queue-type") == "quorum":
                envelope = envelope.changed(headers={"x-delivery-count": deliveries})
            method = b"".join((head, pack(tag, deliveries > 0), envelope.route, tail))
            frames.append(content(number, method, envelope.written, message.body, frame_bytes))
            if not no_ack:
                waiting[tag], message.too_late = (queue, consumer, message), too_late
            if not queue.keeps_content:
                message.envelope, message.body = NO_ENVELOPE, b""
        self._tag = tag
        self._counts["delivered"] += len(messages)
        if no_ack:
            self.touched[queue] = None
            queue.settle(Verdict.ACK, messages)
        elif consumer is not None:
            consumer.unsettled += len(messages)
            self.unsettled += len(messages)
        self.connection.write_message(b"".join(frames))

    def acknowledge(self, tag: int) -> None:
        """As ``settle``, for the frame that comes most: those that have come together are passed on together."""
        if self.held is not None or (found := self._unacknowledged.pop(tag, None)) is None:
            self.settle(Verdict.ACK, tag, multiple=False)
            return
        if not self._acknowledged:
            asyncio.get_running_loop().call_soon(self.pass_on)
        self._acknowledged.append(found)

    def pass_on(self) -> None:
        """To be called before any other frame is looked at."""
        if self._acknowledged:
            acknowledged, self._acknowledged = self._acknowledged, []
            self._settle(Verdict.ACK, acknowledged)

    def settle(self, verdict: Verdict, tag: int, *, multiple: bool) -> None:
        waiting = self._unacknowledged
        if tag not in waiting and (tag or not multiple):
            raise precondition_failed(f"unknown delivery tag {tag}")
        tags = list(takewhile(lambda one: one <= tag, waiting) if tag else waiting) if multiple else (tag,)
        settled = {one: waiting.pop(one) for one in tags}
        if self.held is None:
            self._settle(verdict, settled.values())
        else:
            self.held.append((verdict, settled))

    def _settle(self, verdict: Verdict, settled: Iterable[Unacknowledged]) -> None:
        for (queue, consumer), run in groupby(settled, _QUEUE_AND_CONSUMER):
            messages = [message for _, _, message in run]
            if consumer is not None:
                consumer.unsettled -= len(messages)
                self.unsettled -= len(messages)
            self._counts[_COUNTED[verdict]] += len(messages)
            self.touched[queue] = None
            if verdict is Verdict.REJECT and "x-dead-letter-exchange" in queue.declared.arguments:
                self._burying[queue] = None
            queue.settle(verdict, messages)
        self.feed_soon()

    def _too_late(self) -> None:
        """No later answer may say that all acknowledgements are safe. Clients connect again by themselves."""
        self.connection.refuse(
            Refusal(Code.CONNECTION_FORCED, "an acknowledgement came too late: the message comes again")
        )

    def feed_soon(self) -> None:
        """Once for all frames that have come together."""
        if not self._is_feeding and self.consumers:
            self._is_feeding = True
            asyncio.get_running_loop().call_soon(self._feed)

    def _feed(self) -> None:
        """Another queue is the first each time: it may take all the room that the channel has."""
        self._is_feeding = False
        queues = list(dict.fromkeys(consumer.queue for consumer in self.consumers.values()))
        if len(self.touched) > 2 * len(queues) + 100:
            self.touched = {queue: None for queue in self.touched if not queue.is_gone}
            self._burying = {queue: None for queue in self._burying if not queue.is_gone}
        self._turn = (self._turn + 1) % (len(queues) or 1)
        for queue in queues[self._turn :] + queues[: self._turn]:
            queue.feed()

    async def until_buried(self, asked: Queue) -> None:
        """A program that rejects a message finds it in the queue for dead letters, which may be the one `asked` for."""
        for queue in [queue for queue in self._burying if queue is not asked]:
            del self._burying[queue]
            await queue.until_buried()

    async def flush(self) -> None:
        """Return when all verdicts are safe."""
        touched, self.touched = self.touched, {}
        for queue in touched:
            await queue.flush()

    # -- transactions, and the end -----------------------------------------------------------------------------------

    def commit(self) -> None:
        assert self.held is not None
        held, self.held = self.held, []
        for verdict, settled in held:
            self._settle(verdict, settled.values())

    def roll_back(self) -> None:
        if self.held:
            restored = [entry for _, settled in self.held for entry in settled.items()]
            self._unacknowledged = OrderedDict(
                sorted([*self._unacknowledged.items(), *restored], key=lambda one: one[0])
            )
            self.held = []

    def requeue_all(self) -> None:
        waiting, self._unacknowledged = self._unacknowledged, OrderedDict()
        self._settle(Verdict.REQUEUE, waiting.values())

    def end(self) -> None:
        self.pass_on()
        queues = [consumer.queue for consumer in self.consumers.values()]
        while self.consumers:
            self._remove(next(reversed(self.consumers.values())))
        self.roll_back()
        self.requeue_all()
        for queue in queues:
            queue.feed()
