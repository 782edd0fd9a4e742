"""Generates seeded random sequences for streams and for the consistent-hash exchange.

Both generators have the interface of ``rabbitmq_sequences.Generator``. RabbitMQ needs its plugin
``rabbitmq_consistent_hash_exchange``. Invalid intervals begin with a digit, because RabbitMQ has an internal error for
any other.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from random import Random
from typing import Any

from pamqp.commands import Basic, Channel, Exchange, Queue

from tests.differential.rabbitmq_session import Call, Operation, Publish, Session, Settle, View

STREAM = {"x-queue-type": "stream"}
ARGUMENTS = (
    *({"x-max-age": age} for age in ("7D", "1Y", "2M", "90m", "3h", "900s", "0s", "7d", "7", "1h ", 5)),
    *({"x-max-length-bytes": size} for size in (10**9, 0, -1, "5")),
    {"x-stream-max-segment-size-bytes": 10**6}, {"x-stream-filter-size-bytes": 32}, {"x-initial-cluster-size": 1},
    {"x-queue-leader-locator": "balanced"}, {"x-unknown": 1}, {"x-message-ttl": 1_000}, {"x-expires": 10**6},
    {"x-max-length": 5}, {"x-overflow": "drop-head"}, {"x-max-priority": 2}, {"x-delivery-limit": 3},
    {"x-dead-letter-exchange": "amq.direct"}, {"x-single-active-consumer": True},
)  # fmt: skip
REGIONS = ("eu", "us", "asia")
STEPS = 25
POLLS_MAX = 2_000


class _Generator:
    confirms = True
    queues: list[str]

    def __init__(self, seed: int, prefix: str) -> None:
        self._rng = Random(seed)
        self._exchange = f"{prefix}-exchange"

    def expires_soon(self, queue: str) -> bool:
        return False

    def parks_dead_letters(self, queue: str) -> bool:
        return False

    def clean_up(self) -> list[Any]:
        return [*(Queue.Delete(queue=name) for name in self.queues), Exchange.Delete(exchange=self._exchange)]


class StreamGenerator(_Generator):
    """Makes the requests that may fail first, because closing a channel would race with its deliveries. Each message is
    confirmed before the next, so that it is a chunk of its own in RabbitMQ, which ``last`` and filters depend on.
    """

    def __init__(self, seed: int, prefix: str) -> None:
        super().__init__(seed, prefix)
        self.queues = self._stream, self._spare = [f"{prefix}-stream@host", f"{prefix}-spare"]
        self._published = 0
        self._settled: set[tuple[str, int]] = set()

    def comparable(self, view: View) -> View:
        """RabbitMQ updates the message count of a stream only every few seconds, and does not count its consumers."""
        reply = view.reply
        if isinstance(reply, dict):
            reply = {name: value for name, value in reply.items() if not name.endswith("_count")}
        return View(reply, view.events, {name: one and (0, 0) for name, one in view.queues.items()})

    def set_up(self) -> Iterator[Operation]:
        yield Call(Queue.Declare(queue=self._stream, durable=True, arguments=STREAM))
        yield Call(Exchange.Declare(exchange=self._exchange, exchange_type="fanout"))
        yield Call(Queue.Bind(queue=self._stream, exchange=self._exchange))

    def operations(self, reference: Session, other: Session) -> Iterator[Operation]:
        rng = self._rng
        tags = list[str]()
        for _ in range(6):
            yield from map(Call, self._doubtful())
        for _ in range(STEPS):
            if (choice := rng.random()) < 0.5:
                yield self._publish(rng.choice((None, *REGIONS)))
            elif choice < 0.7:
                tags.append(f"consumer-{len(tags)}")
                yield Call(Basic.Qos(prefetch_count=rng.choice((1, 2, 50))))
                yield Call(Basic.Consume(queue=self._stream, consumer_tag=tags[-1], arguments=self._subscription()))
            else:
                yield from self._settle(reference)
        for _ in range(3):
            yield self._publish(REGIONS[0])
        for _ in range(POLLS_MAX):
            last = b"%d" % (self._published - 1)
            if {tag for (tag, _), message in reference.messages.items() if message.body == last} == set(tags):
                return
            yield from self._settle(reference)
        raise AssertionError("a consumer does not reach the end of the stream")

    def _doubtful(self) -> list[Any]:
        rng = self._rng
        stream = self._stream
        spare = self._spare
        flags = rng.choice(({"durable": False}, {"exclusive": True}, {"auto_delete": True}, *[{}] * 9))
        limits = rng.choice(({"x-max-age": "1h"}, {"x-max-length-bytes": 10**9}, {"x-queue-type": "quorum"}))
        invalid = rng.choice(({"x-stream-offset": "1 day"}, {"x-stream-offset": "0s"}, {"x-priority": 1}))
        return rng.choice((
            *[[Queue.Declare(queue=spare, **{"durable": True, **flags}, arguments=STREAM | rng.choice(ARGUMENTS)),
               Queue.Delete(queue=spare)]] * 8,
            [Queue.Declare(queue=stream, durable=True, arguments=rng.choice(({}, STREAM, STREAM | limits)))],
            [Queue.Declare(queue=spare, durable=True), Queue.Declare(queue=spare, durable=True, arguments=STREAM),
             Basic.Consume(queue=spare, arguments={"x-stream-offset": "first"}), Queue.Delete(queue=spare)],
            [Queue.Declare(durable=True, arguments=STREAM)],
            [Basic.Get(queue=stream)],
            [Queue.Purge(queue=stream)],
            [Basic.Qos(prefetch_count=0), Basic.Consume(queue=stream, no_ack=rng.random() < 0.5)],
            [Basic.Qos(prefetch_count=1), Basic.Consume(queue=stream, no_ack=True)],
            [Basic.Qos(prefetch_count=1), Basic.Consume(queue=stream, arguments=invalid)],
        ))  # fmt: skip

    def _publish(self, region: str | None) -> Publish:
        rng = self._rng
        self._published = self._published + 1
        properties: dict[str, Any] = rng.choice((
            {}, {"delivery_mode": 2, "message_id": "m", "correlation_id": "c"}, {"expiration": "1", "priority": 3},
            {"content_type": "text/plain", "headers": {"tenant": "a", "attempt": 2}},
        ))  # fmt: skip
        properties.setdefault("delivery_mode", 1)  # RabbitMQ's streams would add it
        if region is not None:
            properties["headers"] = {**properties.get("headers", {}), "x-stream-filter-value": region}
        exchange, key = rng.choice((("", self._stream), (self._exchange, "key")))
        return Publish(exchange, key, [b"%d" % (self._published - 1)], False, properties)

    def _subscription(self) -> dict[str, Any]:
        rng = self._rng
        offset = rng.randint(0, self._published + 2)
        times = (datetime(year, 1, 1, tzinfo=UTC) for year in (2001, 2100))
        start = rng.choice((None, "first", "last", "next", offset, offset, self._published + 2, "1h", *times))
        arguments = {} if start is None else {"x-stream-offset": start}
        if rng.random() < 0.3:
            arguments["x-stream-filter"] = rng.choice((REGIONS[0], list(REGIONS[:2])))
            arguments["x-stream-match-unfiltered"] = rng.random() < 0.5
        return arguments

    def _settle(self, reference: Session) -> Iterator[Operation]:
        """Settle a random delivery, or make a round trip if there is none."""
        if not (waiting := [handle for handle in reference.tags if handle not in self._settled]):
            yield Call(Channel.Flow(active=True))
            return
        self._settled.add(handle := self._rng.choice(sorted(waiting)))
        method = self._rng.choice((Basic.Ack, Basic.Ack, Basic.Nack, Basic.Reject))
        yield Settle(method, handle, {} if method is Basic.Ack else {"requeue": self._rng.random() < 0.5})


class HashGenerator(_Generator):
    """The brokers use different hash functions. So all messages of a sequence have the same hashed value, and the
    message counts are compared in sorted order.
    """

    def __init__(self, seed: int, prefix: str) -> None:
        super().__init__(seed, prefix)
        self.queues = [f"{prefix}-{name}" for name in "abc"]
        self._arguments = self._rng.choice((
            {}, {"hash-header": "tenant"}, {"hash-header": "missing"},
            *({"hash-property": name} for name in ("message_id", "correlation_id", "timestamp")),
        ))  # fmt: skip

    def comparable(self, view: View) -> View:
        return View(view.reply, view.events, dict(zip(self.queues, sorted(view.queues.values()), strict=True)))

    def set_up(self) -> Iterator[Operation]:
        for name in self.queues:
            yield Call(Queue.Declare(queue=name, durable=True, auto_delete=self._rng.random() < 0.5))

    def operations(self, reference: Session, other: Session) -> Iterator[Operation]:
        rng = self._rng
        exchange = self._exchange
        invalid = rng.choice(({"hash-property": "type"}, {"hash-header": "tenant", "hash-property": "message_id"}))
        for arguments in (invalid, self._arguments, self._arguments):
            yield Call(Exchange.Declare(exchange=exchange, exchange_type="x-consistent-hash", arguments=arguments))
        yield Publish(exchange, "key", [b"unroutable"], True, {})
        for _ in range(6):
            weight = rng.choice(("1", "2", "20", "007", "0", "-1", "", "one", "1.5", "#", " 1"))
            yield Call(Queue.Bind(queue=rng.choice(self.queues), exchange=exchange, routing_key=weight))
        for number in range(8):
            text = {name: "same" if name in self._arguments.values() else f"{number}" for name in _TEXTS}
            second = 0 if "timestamp" in self._arguments.values() else number
            properties = {
                "headers": {"tenant": text.pop("tenant"), "CC": [f"copy-{number}"]},
                "timestamp": datetime(2020, 1, 1, 0, 0, second, tzinfo=UTC),
            }
            yield Publish(exchange, f"{number}" if self._arguments else "same", [b"routed"], True, properties | text)


_TEXTS = ("tenant", "message_id", "correlation_id")
