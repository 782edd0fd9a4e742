"""A transient queue, which lives in the memory of the node where it was declared and is lost with that node.

Messages are delivered by priority and then in arrival order, and a requeued message regains its position. As in
RabbitMQ, a message expires when it reaches the head of the queue, and length limits count only ready messages.
"""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import Callable, Sequence
from itertools import chain, islice
from itertools import count as counting
from math import inf
from typing import NamedTuple, Protocol

from raftmq.core.metadata import incarnations
from raftmq.errors import QueueFull
from raftmq.node.client_context import INSPECTED, WINDOW_MS, BacklogSample, QueueExpectations, SuspectMessage
from raftmq.node.scheduling.memory_budget import SMALL_BYTES, Purpose, Reservation
from raftmq.node.scheduling.scheduler import is_budget_exhausted
from raftmq.protocols.amqp.declarations import Declaration
from raftmq.protocols.amqp.queues.queue_interface import MESSAGE_BYTES, PublishTarget, Queue, Receipt, Settlement
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.protocols.amqp.wire.message_envelope import Envelope


class QueueRegistry(Protocol):
    """The owner of the node's transient queues, which a queue notifies of changes."""

    def on_consumers_changed(self, queue: Queue) -> None: ...

    def on_queue_unused(self, queue: MemoryQueue) -> None:
        """Handle a queue that has not been used for its ``x-expires`` time. It may still have consumers."""


DeadLetterHandler = Callable[[str, Declaration, Message, str], None]
"""A function that takes a queue's broker name, its declaration, a dead letter and the reason."""

AT_ONCE = 200
"""The number of messages that a queue delivers or expires in one step."""


class _QueuePosition(NamedTuple):
    rank: int
    """The negated priority."""
    number: int
    expires_s: float
    arrived_s: float


class MemoryQueue(Queue):
    """A transient queue whose messages are held in this node's memory."""

    def __init__(
        self,
        context: AmqpContext,
        key: str,
        declared: Declaration,
        registry: QueueRegistry,
        route_dead_letter: DeadLetterHandler,
    ) -> None:
        super().__init__(key, declared, registry.on_consumers_changed)
        self.born = time.time_ns()
        self.vhost_incarnation = incarnations.virtual_host_incarnation(context.cluster.image, key) or 0
        self.bindings: dict[str, int | None] = {}
        """The queue's bindings, serialized by ``cluster_registry.serialize_binding``, with their exchanges'
        incarnations.
        """
        self.remote_consumers = 0
        """The number of consumers that represent another node."""
        self.had_consumers = False
        self.claimed = asyncio.Event()
        """This is set when the claim to the queue's name has succeeded or failed."""
        self._context = context
        self._registry = registry
        self._route_dead_letter = route_dead_letter
        self._ready: list[tuple[_QueuePosition, Message]] = []
        """A heap, in which all positions are distinct."""
        self._ready_bytes = 0
        self._last_message_number = 0
        self._is_delivery_scheduled = False
        self._in_flight: dict[int, Message] = {}
        """The unsettled messages by their number, in the order of delivery."""
        self._delivered_count = self._acknowledged = self._returned = self._lost = 0
        self._last_dead_letter_s = -inf
        self._message_expiry_timer: asyncio.TimerHandle | None = None
        self._next_expiry_s = inf
        """The expiry that the timer is set for. On uvloop, a timer that is already due cannot report its time."""
        self._idle_expiry_timer: asyncio.TimerHandle | None = None
        self._delayed_message_timers: dict[Message, asyncio.TimerHandle] = {}
        self._topic: PublishTarget | None = None
        """Where all messages go after ``hand_over``."""
        self.storing = asyncio.Lock()
        """Held while the queue's topic and bindings are created. Its own bindings must stay in force until then."""
        self.apply_policy(declared)

    def hand_over(self, successor: Queue, topic: PublishTarget) -> None:
        """Move the ready messages and this node's consumers to the topic that now stores the queue.

        A message in flight is still settled here, and follows if it is requeued.
        """
        self.successor, self._topic = successor, topic
        self._dismiss_consumers()
        while self._ready:
            self._push(self._pop())
        now_s = asyncio.get_running_loop().time()
        for message, timer in self._delayed_message_timers.items():
            self._context.bytes_in_memory -= _message_memory_bytes(message)
            topic.put(
                message.envelope, message.body, Receipt(lambda _: None), max(1, int(1000 * (timer.when() - now_s)))
            )
            timer.cancel()
        self._delayed_message_timers.clear()

    def apply_policy(self, declared: Declaration) -> None:
        """Use the arguments that are now in force. As in RabbitMQ, messages keep the TTL that they arrived with."""
        self.declared, given = declared, declared.arguments
        self._ttl_ms: float = given.get("x-message-ttl", inf)
        self._length_max: float = given.get("x-max-length", inf)
        self._bytes_max: float = given.get("x-max-length-bytes", inf)
        self._priority_max: int = given.get("x-max-priority", 0)
        self._deliveries_max: float = given.get("x-delivery-limit", -1) + 1 or inf
        self._rejects = declared.rejects_overflow
        self.touch()
        self.deliver_ready()

    def local_consumer_count(self) -> int:
        return len(self.consumers) - self.remote_consumers

    @property
    def depth(self) -> tuple[int, int]:
        """The number of ready messages, and the total size of their bodies.

        Those that consumers have credit for, and that only wait for a turn or for memory, count as delivered. They are
        taken to have the mean size.
        """
        length = len(self._ready)
        if not (self._is_delivery_scheduled and length):
            return length, self._ready_bytes
        left = length - self.consumers.credit(length)
        return left, self._ready_bytes * left // length

    def is_idle(self, now_s: float) -> bool:
        """Return whether the queue is empty, and has not lost a message recently."""
        return not self._ready and not self._in_flight and now_s - self._last_dead_letter_s > WINDOW_MS / 1000

    def sample(self) -> tuple[BacklogSample, int]:
        """Return the sample by which the queue's progress is judged, and the age of its oldest message in ms."""
        given = self.declared.arguments
        ready = [message for _, message in self._ready[:INSPECTED]]
        will_expire = not ready or ready[0].place.expires_s < inf
        wait_ms = given.get("x-alert-after", QueueExpectations().wait_ms)
        promise = QueueExpectations(wait_ms, forwards_expired="x-dead-letter-exchange" in given and will_expire)
        idle = BacklogSample(promise, self._delivered_count, self._acknowledged, self._returned, self._lost)
        in_flight = list(islice(self._in_flight.values(), INSPECTED))
        if not ready and not in_flight:
            return idle, 0
        oldest = min((message.place for message in chain(in_flight, ready)), key=lambda place: place.number)
        worst = max(chain(in_flight, ready), key=lambda message: message.deliveries)
        backlog = idle._replace(
            size=len(self._ready),
            ready=len(self._ready),
            in_flight=len(self._in_flight),
            oldest=oldest.number,
            held=_to_backlog_suspect(in_flight[0]) if in_flight else None,
            failing=_to_backlog_suspect(worst) if worst.deliveries else None,
        )
        return backlog, round(1000 * (asyncio.get_running_loop().time() - oldest.arrived_s))

    def touch(self) -> None:
        if self._idle_expiry_timer is not None:
            self._idle_expiry_timer.cancel()
        if (life_ms := self.declared.arguments.get("x-expires")) and not self.is_gone:
            self._idle_expiry_timer = asyncio.get_running_loop().call_later(
                life_ms / 1000, self._registry.on_queue_unused, self
            )

    def put(self, envelope: Envelope, body: bytes, receipt: Receipt, delay_ms: int = 0) -> None:
        if self._topic is not None:
            self._topic.put(envelope, body, Receipt(lambda _: None), delay_ms)
            return
        if self.is_gone:
            return
        if self._rejects:
            self._drop_expired_messages()
            length, size = self.depth
            if length >= self._length_max or size + len(body) > self._bytes_max:
                receipt.error = QueueFull(f"queue {self.declared.name!r} has reached its length limit")
                return
        message = Message(envelope, body)
        self._context.bytes_in_memory += _message_memory_bytes(message)
        if delay_ms:
            self._delayed_message_timers[message] = asyncio.get_running_loop().call_later(
                delay_ms / 1000, self._enqueue, message
            )
        else:
            self._enqueue(message)

    def _enqueue(self, message: Message) -> None:
        self._delayed_message_timers.pop(message, None)
        self._last_message_number += 1
        own_ms = message.envelope.ttl_ms
        ttl_ms = self._ttl_ms if own_ms is None else min(own_ms, self._ttl_ms)
        rank = -min(message.envelope.priority, self._priority_max)
        now_s = asyncio.get_running_loop().time()
        message.place = _QueuePosition(rank, self._last_message_number, now_s + ttl_ms / 1000, now_s)
        is_next = not self._ready and (not ttl_ms or len(message.body) <= SMALL_BYTES)
        if is_next and (consumer := self.consumers.next()) is not None:
            consumer.deliver([self._mark_delivered(message)])  # also with a TTL of 0, which means "at once or never"
            return
        self._push(message)
        self.deliver_ready()

    def _push(self, message: Message) -> None:
        if self._topic is not None:
            self._context.bytes_in_memory -= _message_memory_bytes(message)
            self.put(message.envelope, message.body, Receipt(lambda _: None))
            return
        heapq.heappush(self._ready, (message.place, message))
        self._ready_bytes += len(message.body)

    def _pop(self) -> Message:
        _, message = heapq.heappop(self._ready)
        self._ready_bytes -= len(message.body)
        return message

    def _mark_delivered(self, message: Message) -> Message:
        self._delivered_count += 1
        self._in_flight[message.place.number] = message
        return message

    def next(self) -> Message | None:
        """Remove and return the next ready message."""
        self._drop_expired_messages()
        return self._mark_delivered(self._pop()) if self._ready else None

    def deliver_ready(self) -> None:
        """Deliver and expire messages. A long run of them continues in a later step."""
        for count in counting():
            if not self._ready:
                break
            head = self._ready[0][1]
            if (count >= AT_ONCE or len(head.body) > SMALL_BYTES) and self._defer_delivery_if_needed(
                count, len(head.body)
            ):
                return
            if head.place.expires_s <= asyncio.get_running_loop().time():
                self._drop_next("expired")
            elif (consumer := self.consumers.next()) is not None:
                consumer.deliver([self._mark_delivered(self._pop())])
            else:
                break
        while not self._rejects and (len(self._ready) > self._length_max or self._ready_bytes > self._bytes_max):
            self._drop_next("maxlen")
        self._schedule_expiry_timer()

    def _defer_delivery_if_needed(self, done: int, size: int) -> bool:
        """Schedule another `deliver_ready` and return True if the turn is over, or if there is no memory for a copy of
        the next message, which has `size` bytes. A fanout would otherwise copy a large one for all its queues at once.
        """
        if not self._is_delivery_scheduled:
            flow = self._context.flow()
            if done >= AT_ONCE or (self.consumers.credit(1) and is_budget_exhausted()):
                flow.defer(self._resume_delivery)
            elif self.consumers.credit(1) and not Reservation(self._context.node.budget, Purpose.RESPONSES).fits(size):
                self._context.spawn(self._wait_for_memory_and_deliver(size), flow)
            else:
                return False
        self._is_delivery_scheduled = True
        return True

    async def _wait_for_memory_and_deliver(self, size: int) -> None:
        with Reservation(self._context.node.budget, Purpose.RESPONSES) as memory:
            await memory.acquire(size)
            self._drop_expired_messages()
            if self._ready and (consumer := self.consumers.next()) is not None:
                consumer.deliver([self._mark_delivered(self._pop())])
        self._resume_delivery()

    def _resume_delivery(self) -> None:
        self._is_delivery_scheduled = False
        self.deliver_ready()

    def _drop_expired_messages(self) -> None:
        while self._ready and self._ready[0][0].expires_s <= asyncio.get_running_loop().time():
            self._drop_next("expired")

    def _drop_next(self, reason: str) -> None:
        self._lost += 1
        self._dead_letter(self._pop(), reason)

    def _schedule_expiry_timer(self) -> None:
        if not self._ready or (due_s := self._ready[0][0].expires_s) >= self._next_expiry_s:
            return
        if self._message_expiry_timer is not None:
            self._message_expiry_timer.cancel()
        self._next_expiry_s = due_s
        self._message_expiry_timer = asyncio.get_running_loop().call_at(
            due_s + 0.001, self._context.node.scheduler.background.call, self._on_expiry_timer
        )

    def _on_expiry_timer(self) -> None:
        self._message_expiry_timer = None
        self._next_expiry_s = inf
        self.deliver_ready()

    def settle(self, settlement: Settlement, messages: Sequence[Message]) -> None:
        if settlement is Settlement.ACK:
            self._acknowledged += len(messages)
        elif settlement is Settlement.REQUEUE:
            self._returned += len(messages)
        for message in messages:
            self._in_flight.pop(message.place.number, None)
            if settlement is Settlement.ACK or (self.is_gone and self._topic is None):
                self._context.bytes_in_memory -= _message_memory_bytes(message)
            elif settlement is Settlement.REJECT:
                self._dead_letter(message, "rejected")
            else:
                message.deliveries += settlement is Settlement.REQUEUE
                if message.deliveries >= self._deliveries_max:
                    self._dead_letter(message, "delivery_limit")
                else:
                    self._push(message)
        if settlement in (Settlement.REQUEUE, Settlement.UNDELIVERED):
            self.deliver_ready()

    def _dead_letter(self, message: Message, reason: str) -> None:
        self._last_dead_letter_s = asyncio.get_running_loop().time()
        self._context.bytes_in_memory -= _message_memory_bytes(message)
        self._route_dead_letter(self.key, self.declared, message, reason)

    async def get(self) -> tuple[Message | None, int]:
        self.touch()
        message = self.next()
        self.deliver_ready()
        return message, len(self._ready)

    async def count(self, *, is_use: bool = False) -> int:
        if is_use:
            self.touch()
        self._drop_expired_messages()
        return self.depth[0]

    async def purge(self) -> int:
        return self._clear()

    def _clear(self) -> int:
        ready = self._ready
        self._ready = []
        self._ready_bytes = 0
        self._context.bytes_in_memory -= sum(_message_memory_bytes(message) for _, message in ready)
        return len(ready)

    def end(self) -> None:
        super().end()
        self.claimed.set()
        self._clear()
        self._context.bytes_in_memory -= sum(map(_message_memory_bytes, self._delayed_message_timers))
        for timer in (self._message_expiry_timer, self._idle_expiry_timer, *self._delayed_message_timers.values()):
            if timer is not None:
                timer.cancel()
        self._delayed_message_timers.clear()


def _to_backlog_suspect(message: Message) -> SuspectMessage:
    return SuspectMessage(message.place.number, 0, message.deliveries, blocks_key=False)


def _message_memory_bytes(message: Message) -> int:
    return MESSAGE_BYTES + message.envelope.size + len(message.body)
