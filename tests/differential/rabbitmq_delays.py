"""Generates seeded random sequences in which queues and bindings change while a delayed message waits.

RabbitMQ's delayed exchange is a plugin that the reference broker need not have. The plugin routes a message when it is
due, like an exchange of its ``x-delayed-type``. So the reference gets such an exchange, and gets the message after the
changes: see ``Delayed``.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any

from pamqp.commands import Basic, Exchange, Queue

from tests.differential.rabbitmq_session import Call, DeclareDelayed, Delayed, Operation, Publish, Session, View

ROUNDS = 3
KEYS = ("eu", "us")


class DelayGenerator:
    """Has the interface of ``rabbitmq_sequences.Generator``. The queue "witness" gets every message, so the brokers
    agree only when the message has been routed.
    """

    confirms = True

    def __init__(self, seed: int, prefix: str, delay_ms: int) -> None:
        rng = self._rng = Random(seed)
        self.queues = *self._changing, self._witness = [f"{prefix}-{name}" for name in ("a", "b@host", "witness")]
        self._exchange = f"{prefix}-later"
        self._kind = rng.choice(("direct", "topic", "fanout"))
        self._delay_ms = delay_ms
        kinds = ({}, {"auto_delete": True}, {"arguments": {"x-queue-type": "quorum"}})
        self._declarations = {
            name: Queue.Declare(queue=name, durable=True, **rng.choice(kinds)) for name in self.queues
        }

    def expires_soon(self, queue: str) -> bool:
        return False

    def parks_dead_letters(self, queue: str) -> bool:
        return False

    def comparable(self, view: View) -> View:
        return View(view.reply, view.events, {name: one and (one[0], 0) for name, one in view.queues.items()})

    def clean_up(self) -> list[Any]:
        return [*(Queue.Delete(queue=name) for name in self.queues), Exchange.Delete(exchange=self._exchange)]

    def set_up(self) -> Iterator[Operation]:
        yield DeclareDelayed(self._exchange, self._kind)
        yield from map(Call, self._declarations.values())
        for queue, key in (*((self._witness, key) for key in KEYS), (self._changing[0], KEYS[0])):
            yield Call(Queue.Bind(queue=queue, exchange=self._exchange, routing_key=key))

    def operations(self, reference: Session, other: Session) -> Iterator[Operation]:
        rng = self._rng
        for number in range(ROUNDS):
            copies = {name: [rng.choice(KEYS)] for name in ("CC", "BCC") if rng.random() < 0.2}
            properties = {"headers": {"x-delay": self._delay_ms, **copies}}
            publish = Publish(self._exchange, rng.choice(KEYS), [b"%d" % number], False, properties)
            yield Delayed(publish, [Call(method) for _ in range(2) for method in self._change()])
        for queue in self.queues:
            yield Call(Basic.Consume(queue=queue, consumer_tag=f"rest-of-{queue}", no_ack=True))

    def _change(self) -> list[Any]:
        queue = self._rng.choice(self._changing)
        binding = {"queue": queue, "exchange": self._exchange, "routing_key": self._rng.choice(KEYS)}
        restart = [Queue.Delete(queue=queue), self._declarations[queue], Queue.Bind(**binding)]
        return self._rng.choice(([Queue.Bind(**binding)], [Queue.Unbind(**binding)], restart))
