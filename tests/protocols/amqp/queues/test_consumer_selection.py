"""Which consumer of a queue gets the next message, and what it costs to find it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from raftmq.protocols.amqp.queues.consumer_selection import SAMPLE, ConsumerRotation, Demand, SingleActiveConsumer
from raftmq.protocols.amqp.queues.queued_message import Message


@dataclass(eq=False)
class Consumer:
    prefetch: int = 1
    priority: int = 0
    unsettled: int = 0
    looked_at: int = 0
    is_exclusive = False

    def credit(self) -> int:
        self.looked_at += 1
        return self.prefetch - self.unsettled

    def is_busy(self) -> bool:
        self.looked_at += 1
        return True

    def deliver(self, messages: Sequence[Message]) -> None: ...

    def on_queue_deleted(self) -> None: ...


def with_consumers(rotation: ConsumerRotation, *consumers: Consumer) -> ConsumerRotation:
    for consumer in consumers:
        rotation.add(consumer)
    return rotation


def deliver(rotation: ConsumerRotation, count: int) -> list[object]:
    """Return the consumer of each message, or None if it has to wait."""
    chosen = []
    for _ in range(count):
        chosen.append(consumer := rotation.next())
        if isinstance(consumer, Consumer):
            consumer.unsettled += 1
    return chosen


def test_consumers_take_turns_within_the_highest_priority_that_has_credit() -> None:
    low = Consumer()
    first = Consumer(2, priority=1)
    second = Consumer(1, priority=1)
    rotation = with_consumers(ConsumerRotation(), low, first, second)
    assert (rotation.credit(100), rotation.demand()) == (4, Demand(2, 1))
    assert deliver(rotation, 5) == [first, second, first, low, None]
    low.unsettled = second.unsettled = 0
    rotation.remove(second)
    rotation.resume(second)
    rotation.resume(low)
    assert deliver(rotation, 2) == [low, None]


def test_consumer_selection_does_not_scan_busy_consumers() -> None:
    consumers = [Consumer() for _ in range(3_000)]
    rotation = with_consumers(ConsumerRotation(), *consumers)
    deliver(rotation, len(consumers) + 1)
    before = sum(one.looked_at for one in consumers)
    finished = consumers[1_500]
    finished.unsettled = 0
    rotation.resume(finished)
    assert (rotation.credit(800), deliver(rotation, 2), rotation.have_enough_in_flight()) == (1, [finished, None], True)
    assert sum(one.looked_at for one in consumers) - before <= SAMPLE + 3


def test_highest_priority_consumer_takes_over_when_the_single_active_consumer_leaves() -> None:
    active = Consumer(9)
    low = Consumer(9)
    high = Consumer(9, priority=5)
    later = Consumer(9, priority=5)
    rotation = with_consumers(SingleActiveConsumer(preempts=False), active, low, high, later)
    assert deliver(rotation, 2) == [active, active]
    rotation.remove(active)
    assert deliver(rotation, 2) == [high, high]


def test_higher_priority_consumer_takes_over_once_the_single_active_consumer_has_acked_everything() -> None:
    active = Consumer(9)
    high = Consumer(9, priority=5)
    rotation = with_consumers(SingleActiveConsumer(preempts=True), active)
    assert deliver(rotation, 1) == [active]
    rotation.add(high)
    assert deliver(rotation, 1) == [None]
    active.unsettled = 0
    assert (deliver(rotation, 1), rotation.demand()) == ([high], Demand(1, 5))
