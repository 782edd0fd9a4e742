"""Chooses which consumer of a queue gets the next message. This does no IO.

A consumer that is found without credit leaves the rotation until it is resumed. The cost of a message therefore does
not depend on how many consumers are busy with other messages.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from operator import attrgetter
from typing import NamedTuple, Protocol

from raftmq.protocols.amqp.queues.queued_message import Message

WEIGHT_MAX = 10_000
SAMPLE = 32
"""The number of consumers that ``have_enough_in_flight`` looks at."""


class QueueConsumer(Protocol):
    """The interface through which a queue delivers messages to a consumer."""

    priority: int
    is_exclusive: bool

    @property
    def unsettled(self) -> int:
        """The number of messages that the consumer has not acknowledged yet."""

    def credit(self) -> int:
        """Return how many more messages the consumer can take now. When this rises above 0, the consumer must call
        ``ConsumerRotation.resume`` to get messages again.
        """

    def is_busy(self) -> bool:
        """Return whether the consumer has enough unacknowledged messages to stay busy if the next delivery is briefly
        delayed.
        """

    def deliver(self, messages: Sequence[Message]) -> None: ...

    def on_queue_deleted(self) -> None:
        """Notify the consumer that its queue was deleted."""


class Demand(NamedTuple):
    """The number and priority of one node's waiting consumers, which decide that node's share of a queue's messages."""

    weight: int = 1
    """The number of consumers that wait for a message."""
    priority: int = 0


class ConsumerRotation:
    """The consumers of a queue, in round-robin order within each priority. Higher priorities are served first."""

    def __init__(self) -> None:
        self._all_consumers: OrderedDict[QueueConsumer, None] = OrderedDict()
        """All consumers, oldest first."""
        self._candidates_by_priority: dict[int, OrderedDict[QueueConsumer, None]] = {}
        """The consumers that may have credit, by priority. The highest priority comes first."""

    def __len__(self) -> int:
        return len(self._all_consumers)

    def __iter__(self) -> Iterator[QueueConsumer]:
        return iter(self._all_consumers)

    def add(self, consumer: QueueConsumer) -> None:
        self._all_consumers[consumer] = None
        self.resume(consumer)

    def remove(self, consumer: QueueConsumer) -> None:
        del self._all_consumers[consumer]
        self._suspend(consumer)

    def resume(self, consumer: QueueConsumer, *, is_next: bool = False) -> None:
        """Put a consumer that may have gained credit back into the round-robin order. A removed consumer is ignored."""
        if consumer not in self._all_consumers:
            return
        if consumer.priority not in self._candidates_by_priority:
            self._candidates_by_priority[consumer.priority] = OrderedDict()
            self._candidates_by_priority = dict(sorted(self._candidates_by_priority.items(), reverse=True))
        self._candidates_by_priority[consumer.priority].setdefault(consumer)
        if is_next:
            self._candidates_by_priority[consumer.priority].move_to_end(consumer, last=False)

    def _suspend(self, consumer: QueueConsumer) -> None:
        if (level := self._candidates_by_priority.get(consumer.priority)) is not None:
            level.pop(consumer, None)
            if not level:
                del self._candidates_by_priority[consumer.priority]

    def _candidates(self) -> Iterator[QueueConsumer]:
        return chain.from_iterable(self._candidates_by_priority.values())

    def next(self) -> QueueConsumer | None:
        """Return the consumer for the next message, or None if none has credit."""
        while (consumer := next(self._candidates(), None)) is not None:
            if consumer.credit() > 0:
                self._candidates_by_priority[consumer.priority].move_to_end(consumer)
                return consumer
            self._suspend(consumer)
        return None

    def credit(self, most: int) -> int:
        """Return how many more messages the consumers can take in total (their prefetch credit), up to `most`."""
        total = 0
        exhausted = []
        for consumer in self._candidates():
            if (credit := consumer.credit()) <= 0:
                exhausted.append(consumer)
            elif (total := total + credit) >= most:
                break
        for consumer in exhausted:
            self._suspend(consumer)
        return min(total, most)

    def demand(self) -> Demand:
        """Return the highest priority among the consumers that may be able to take a message, and the number of
        consumers with that priority.
        """
        return next(
            (Demand(min(len(level), WEIGHT_MAX), priority) for priority, level in self._candidates_by_priority.items()),
            Demand(),
        )

    def have_enough_in_flight(self) -> bool:
        """Return whether the queue has consumers, and those next in turn have enough unacknowledged messages to stay
        busy if deliveries are briefly delayed.
        """
        sample = self._candidates() if self._candidates_by_priority else self._all_consumers
        return bool(self._all_consumers) and all(consumer.is_busy() for consumer in islice(sample, SAMPLE))


class SingleActiveConsumer(ConsumerRotation):
    """The consumers of a queue with ``x-single-active-consumer``, of which one gets all messages.

    When the active consumer leaves, the oldest one with the highest priority takes over. With `preempts`, as in a
    quorum queue of RabbitMQ, a new consumer with a higher priority also does. The active consumer then gets no more
    messages, and hands over once it has settled those that it has, so that two never work at the same time.
    """

    def __init__(self, *, preempts: bool) -> None:
        super().__init__()
        self._preempts_by_priority = preempts
        self._active: QueueConsumer | None = None
        self._successor: QueueConsumer | None = None
        """The oldest consumer with the highest priority."""

    def add(self, consumer: QueueConsumer) -> None:
        super().add(consumer)
        self._active = self._active or consumer
        if self._successor is None or consumer.priority > self._successor.priority:
            self._successor = consumer

    def remove(self, consumer: QueueConsumer) -> None:
        super().remove(consumer)
        if consumer is self._successor:
            self._successor = max(self._all_consumers, key=attrgetter("priority"), default=None)
        if consumer is self._active:
            self._active = self._successor

    def _active_consumer(self) -> QueueConsumer | None:
        """Return the single active consumer, or None while a consumer of higher priority waits to take over from it."""
        active = self._active
        successor = self._successor
        if (
            self._preempts_by_priority
            and active is not None
            and successor is not None
            and successor.priority > active.priority
        ):
            if active.unsettled:
                return None
            self._active = successor
        return self._active

    def demand(self) -> Demand:
        return Demand(1, self._active.priority if self._preempts_by_priority and self._active is not None else 0)

    def next(self) -> QueueConsumer | None:
        return self._active if self.credit(1) else None

    def credit(self, most: int) -> int:
        consumer = self._active_consumer()
        return 0 if consumer is None else max(0, min(consumer.credit(), most))
