"""Generates seeded random sequences of AMQP operations.

    direct, topic, fanout or headers exchanges ──> queue "a" ──dead letters──> queue "dead" ──dead letters──> "a"
                                               └─> queue "b"

The generator avoids two kinds of operations. One has results that depend on timing in RabbitMQ itself, such as two
sources that fill one queue at the same moment. The other meets a difference that docs/build/rabbitmq.md names. A
comment that begins with "Documented" marks each of those.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from random import Random
from typing import Any

from pamqp.commands import Basic, Confirm, Exchange, Queue, Tx

from tests.differential.rabbitmq_session import Call, Handle, Operation, Publish, Reopen, Session, Settle, View

STEPS = 30
SHORT_TTL_MS = 1
KEYS = ("", "eu", "eu.new", "us.new", "C#.jobs", "eu.new.big")
PATTERNS = (*KEYS, "#", "*", "eu.*", "#.new", "eu.#", "*.*", "eu.*new")
HEADER_VALUES = ("x", "y", "", 1, True, None, 1.5, ["x"])
ODD_ARGUMENTS: tuple[dict[str, Any], ...] = (
    {"x-message-ttl": -1},
    {"x-message-ttl": "60000"},
    {"x-message-ttl": 60_000.0},
    {"x-expires": 0},
    {"x-expires": 3_600_000},
    {"x-max-length": -1},
    {"x-max-length": "5"},
    {"x-max-length-bytes": True},
    {"x-max-priority": 256},
    {"x-overflow": "spill"},
    {"x-queue-type": "classic"},
    {"x-single-active-consumer": "true"},
    {"x-single-active-consumer": False},
    {"x-dead-letter-exchange": 5},
    {"x-consumer-timeout": 7_200_000},
    {"x-description": "orders"},
    {"note": {"team": "shop"}},
)


def _is_limited(arguments: dict[str, Any]) -> bool:
    return "x-max-length" in arguments or "x-max-length-bytes" in arguments


def _drops_head(arguments: dict[str, Any]) -> bool:
    is_quorum = arguments.get("x-queue-type") == "quorum"  # It is never given "reject-publish".
    return _is_limited(arguments) and (is_quorum or arguments.get("x-overflow", "drop-head") == "drop-head")


class Generator:
    """Chooses each operation by the seed and by what the clients have seen so far. Names begin with `prefix`."""

    def __init__(self, seed: int, prefix: str) -> None:
        rng = self._rng = Random(seed)
        self.confirms = rng.random() < 0.6
        self.queues = self._a, self._b, self._dead = [f"{prefix}-{name}" for name in ("a", "b@host", "dead")]
        self._exchanges = {f"{prefix}-x{n}": rng.choice(("direct", "topic", "fanout", "headers")) for n in range(2)}
        self._dead_exchange = f"{prefix}-dlx"
        self._missing = f"{prefix}-missing"
        self._declarations: dict[str, Queue.Declare] = {}
        for name in self.queues:
            self._declarations[name] = self._queue_declaration(name)
        self._exchange_declarations = {name: self._exchange_declaration(name) for name in self._exchanges}
        self._bindings: list[dict[str, Any]] = []
        self._consumers: dict[str, Basic.Consume] = {}
        self._queue_of = {name: name for name in self.queues}
        """The queue of each source of deliveries."""
        self._no_ack: set[str] = set()
        self._settled: set[Handle] = set()
        self._uncommitted: list[Operation] | None = None
        """What the open transaction has done. It is None if the channel is not transactional."""
        self._settled_before: set[Handle] = set()
        self._prefetch = 0
        self._numbers = 0

    # -- what the test needs to know ---------------------------------------------------------------------------------

    def expires_soon(self, queue: str) -> bool:
        return self._arguments(queue).get("x-message-ttl") == SHORT_TTL_MS

    def comparable(self, view: View) -> View:
        """Leave out the consumer count of quorum queues, in which RabbitMQ includes some cancelled consumers."""
        queues = {name: one and (one[0], 0 if self._is_quorum(name) else one[1]) for name, one in view.queues.items()}
        reply = view.reply
        if isinstance(reply, dict) and reply.get("queue") in queues and self._is_quorum(reply["queue"]):
            reply = reply | {"consumer_count": 0}
        return View(reply, view.events, queues)

    def parks_dead_letters(self, queue: str) -> bool:
        declaration = self._declarations[queue]
        is_durable = declaration.durable and not declaration.exclusive
        return is_durable and "x-dead-letter-exchange" in declaration.arguments

    def clean_up(self) -> list[Any]:
        exchanges = [Exchange.Delete(exchange=name) for name in (*self._exchanges, self._dead_exchange)]
        return [*(Queue.Delete(queue=name) for name in self.queues), *exchanges]

    def set_up(self) -> Iterator[Operation]:
        yield Call(Exchange.Declare(exchange=self._dead_exchange, exchange_type="fanout"))
        yield from map(Call, (*self._exchange_declarations.values(), *self._declarations.values()))
        yield Call(Queue.Bind(queue=self._dead, exchange=self._dead_exchange))
        for _ in range(3):
            yield self._bind()

    def operations(self, reference: Session, other: Session) -> Iterator[Operation]:
        """Yield operations. The caller performs each in both sessions before it asks for the next."""
        self._sessions = reference, other
        weights: dict[Callable[[], Operation | None], int] = {
            self._publish: 30,
            self._republish: 3,
            self._get: 12,
            self._consume: 7,
            self._settle: 24,
            self._qos: 4,
            self._cancel: 2,
            self._recover: 2,
            self._transaction: 0 if self.confirms else 10,
            self._bind: 3,
            self._unbind: 2,
            self._declare: 4,
            self._purge: 2,
            self._delete: 2,
            self._reopen: 2,
            self._mistake: 3,
        }
        for operation in self._priorities():
            yield operation
            self._note(operation, reference.view)
        for _ in range(STEPS):
            operation = None
            while operation is None:
                operation = self._rng.choices(list(weights), list(weights.values()))[0]()
            yield operation
            self._note(operation, reference.view)
        yield Reopen(connection=False)
        for queue in self.queues:
            if (reference.view.queues[queue] or (0, 0))[0]:
                yield Call(Basic.Consume(queue=queue, consumer_tag=f"rest-of-{queue}", no_ack=True))

    def _note(self, operation: Operation, view: View) -> None:
        method = operation.method if isinstance(operation, Call) else None
        if isinstance(operation, Reopen) or isinstance(view.reply, tuple):
            self._consumers = {}
            self._uncommitted = None
            self._prefetch = 0
        elif isinstance(method, Basic.Qos):
            self._prefetch = method.prefetch_count
        elif isinstance(method, Basic.Consume):
            self._consumers[method.consumer_tag] = method
        elif isinstance(method, Basic.Cancel):
            self._consumers.pop(method.consumer_tag, None)
        elif isinstance(method, Basic.Get) and method.no_ack and "body" in view.reply:
            self._settled.add(max(handle for handle in self._sessions[0].tags if handle[0] == method.queue))
        elif isinstance(operation, Publish | Settle) and self._uncommitted is not None:
            self._uncommitted.append(operation)
        self._consumers = {tag: one for tag, one in self._consumers.items() if view.queues[one.queue] is not None}

    # -- declarations ------------------------------------------------------------------------------------------------

    def _chance(self, probability: float) -> bool:
        return self._rng.random() < probability

    def _arguments(self, queue: str) -> dict[str, Any]:
        return self._declarations[queue].arguments

    def _is_quorum(self, queue: str) -> bool:
        return self._arguments(queue).get("x-queue-type") == "quorum"

    def _queue_declaration(self, name: str) -> Queue.Declare:
        rng = self._rng
        arguments = dict[str, Any]()
        kind = rng.choices(("durable", "quorum", "transient", "exclusive", "auto_delete"), (10, 3, 3, 2, 2))[0]
        if kind == "quorum" and name == self._dead and self._is_quorum(self._a):
            kind = "durable"  # Documented: a dead letter does not keep the delivery count of a quorum queue.
        if kind == "quorum":
            arguments["x-queue-type"] = "quorum"
            if self._chance(0.5):
                arguments["x-delivery-limit"] = rng.randrange(3)
        elif self._chance(0.3):
            arguments["x-max-priority"] = rng.choice((1, 3, 5, 10, 255))
        if self._chance(0.4):
            arguments |= rng.choice(({"x-max-length": rng.randrange(5)}, {"x-max-length-bytes": rng.randrange(60)}))
            # Documented: a full queue does not make a durable one drop its dead letters, and a limit is exact also
            # in a quorum queue.
            if name != self._dead and kind != "quorum":
                policies = ("drop-head", "reject-publish", "reject-publish-dlx")
                arguments["x-overflow"] = rng.choice(policies)
            elif name != self._dead and self._chance(0.5):
                arguments["x-overflow"] = "reject-publish-dlx"
        # Documented: a durable queue drops its oldest message, of any priority.
        if kind in ("durable", "auto_delete") and _drops_head(arguments):
            arguments.pop("x-max-priority", None)
        if name == self._a and self._chance(0.7):
            by_name = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": self._dead}
            arguments |= by_name if self._chance(0.4) else {"x-dead-letter-exchange": self._dead_exchange}
        if name == self._dead and self._chance(0.3) and not self._is_quorum(self._a):  # As above, for a cycle.
            arguments |= {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": self._a}
        if self._chance(0.2):
            is_short = name == self._a and not _is_limited(arguments)
            arguments["x-message-ttl"] = SHORT_TTL_MS if is_short else 600_000
        if self._chance(0.15):
            arguments["x-single-active-consumer"] = True
        flags = {"exclusive": kind == "exclusive", "auto_delete": kind == "auto_delete"}
        return Queue.Declare(queue=name, durable=kind != "transient", arguments=arguments, **flags)

    def _exchange_declaration(self, name: str) -> Exchange.Declare:
        first, second = self._exchanges
        return Exchange.Declare(
            exchange=name,
            exchange_type=self._exchanges[name],
            durable=self._chance(0.7),
            auto_delete=self._chance(0.1),
            internal=name == second and self._chance(0.1),
            arguments={"alternate-exchange": second} if name == first and self._chance(0.3) else {},
        )

    def _declare(self) -> Operation:
        rng = self._rng
        if self._chance(0.3):
            name = rng.choice(list(self._exchanges))
            return Call(self._exchange_declarations[name])
        return Call(self._declarations[rng.choice(self.queues)])

    def _bind(self) -> Operation:
        rng = self._rng
        source = rng.choice(list(self._exchanges))
        binding: dict[str, Any] = {"routing_key": rng.choice(PATTERNS if self._exchanges[source] == "topic" else KEYS)}
        if self._exchanges[source] == "headers" or self._chance(0.1):
            match = rng.choice(("all", "any", "all-with-x", "any-with-x", None))
            binding["arguments"] = self._headers() | ({"x-match": match} if match else {})
        if self._chance(0.2):
            binding |= {"source": source, "destination": rng.choice(list(self._exchanges))}
        else:
            binding |= {"exchange": source, "queue": rng.choice((self._a, self._b))}
        self._bindings.append(binding)
        return Call((Queue if "queue" in binding else Exchange).Bind(**binding))

    def _unbind(self) -> Operation:
        binding = self._rng.choice(self._bindings)
        if self._chance(0.2):
            binding = binding | {"routing_key": self._rng.choice(KEYS)}
        return Call((Queue if "queue" in binding else Exchange).Unbind(**binding))

    def _purge(self) -> Operation:
        return Call(Queue.Purge(queue=self._rng.choice(self.queues)))

    def _delete(self) -> Operation | None:
        if self._uncommitted:  # Documented: a commit does not fail because a queue is gone.
            return None
        if self._chance(0.3):
            return Call(Exchange.Delete(exchange=self._rng.choice(list(self._exchanges)), if_unused=self._chance(0.5)))
        queue = self._rng.choice(self.queues)
        # Documented: a quorum queue supports everything that a classic one does.
        flags = {} if self._is_quorum(queue) else {"if_unused": self._chance(0.4), "if_empty": self._chance(0.4)}
        return Call(Queue.Delete(queue=queue, **flags))

    # -- publishing --------------------------------------------------------------------------------------------------

    def _headers(self) -> dict[str, Any]:
        names = self._rng.sample(("p", "q", "x-r"), self._rng.randrange(3))
        return {name: self._rng.choice(HEADER_VALUES) for name in names}

    def _properties(self, keys: tuple[str, ...]) -> dict[str, Any]:
        rng = self._rng
        headers = self._headers() | {name: [rng.choice(keys)] for name in ("CC", "BCC") if self._chance(0.07)}
        choices = {
            "headers": headers,
            # Documented: a quorum queue counts its turns differently, so only ``_priorities`` sends it high ones.
            "priority": rng.choice((0, 1, 2, 4) if any(map(self._is_quorum, self.queues)) else (0, 1, 2, 9, 10, 200)),
            "delivery_mode": rng.choice((1, 2)),
            "content_type": "text/plain",
            "correlation_id": "c-7",
            "reply_to": "replies",
            "message_id": "m-1",
            "timestamp": datetime(2026, 1, 2, tzinfo=UTC),
            "expiration": "600000",
            "user_id": "guest",
        }
        return {name: value for name, value in choices.items() if self._chance(0.7 if name == "headers" else 0.4)}

    def _body(self) -> bytes:
        self._numbers += 1
        return (b"%d" % self._numbers).ljust(self._rng.choice((3, 10, 25)), b".")

    def _has_cycle(self) -> bool:
        return "x-dead-letter-exchange" in self._arguments(self._dead)

    def _may_add_to_transaction(self) -> bool:
        """Several operations that take effect together race with the dead letters and deliveries that they cause."""
        return not self._uncommitted or not (self._consumers or self._has_cycle())

    def _publish(self) -> Operation | None:
        rng = self._rng
        if not self._may_add_to_transaction():
            return None
        exchange = rng.choice(("", "", *self._exchanges))
        keys = KEYS if exchange else (self._a, self._a, self._a, self._b, self._b, self._missing)
        bodies = [self._body() for _ in range(1 if self._has_cycle() else rng.choice((1, 1, 2, 5)))]
        return Publish(exchange, rng.choice(keys), bodies, self._chance(0.4), self._properties(keys))

    def _priorities(self) -> Iterator[Operation]:
        """Fill each new quorum queue with messages of both priorities, and empty it.

        Documented: the brokers count the turns of normal messages differently. They agree while each turn of a new
        queue finds a normal message at its head.
        """
        rng = self._rng
        for queue in filter(self._is_quorum, self.queues):
            if _is_limited(self._arguments(queue)) or self.expires_soon(queue) or self._is_single(queue):
                continue
            priorities = [*rng.choices((0, 1, 4), k=2), *rng.choices((0, 4, 5, 9, 200), k=5)]
            for priority in priorities:
                yield Publish("", queue, [self._body()], False, {"priority": priority})
            for _ in priorities:
                yield Call(Basic.Get(queue=queue, no_ack=True))

    def _republish(self) -> Operation | None:
        """Publish a received message again with all its properties, as a program that retries does."""
        messages = self._sessions[0].messages
        if not messages or not self._may_add_to_transaction():
            return None
        dead = [handle for handle in sorted(messages) if self._queue_of[handle[0]] == self._dead]
        message = messages[self._rng.choice(dead or sorted(messages))]
        if (message.properties.priority or 0) > 4 and any(map(self._is_quorum, self.queues)):
            return None  # Documented: a quorum queue counts its turns differently.
        return Publish("", self._a, [self._body()], False, dict(iter(message.properties)))

    def _transaction(self) -> Operation:
        if self._uncommitted is None:
            self._uncommitted, self._settled_before = [], set(self._settled)
            return Call(Tx.Select())
        commits = self._chance(0.75)
        if commits:
            self._settled_before = set(self._settled)
        else:
            self._settled = set(self._settled_before)
        self._uncommitted = []
        return Call(Tx.Commit() if commits else Tx.Rollback())

    # -- consuming ---------------------------------------------------------------------------------------------------

    def _is_single(self, queue: str) -> bool:
        return "x-single-active-consumer" in self._arguments(queue)

    def _has_consumers(self, queue: str) -> bool:
        return any(one.queue == queue for one in self._consumers.values())

    def _holders(self, queue: str) -> set[str]:
        """Return the sources that have unacknowledged messages of a queue, including those of a transaction."""
        settled = self._settled if self._uncommitted is None else self._settled_before
        sources = {handle[0] for handle in self._sessions[0].tags if self._needs_ack(handle) and handle not in settled}
        return {source for source in sources if self._queue_of[source] == queue}

    def _may_add_reader(self, queue: str) -> bool:
        """Documented: a requeued message regains its position, which in RabbitMQ's quorum queues it does not. So they
        have at most one unacknowledged message here."""
        if not self._is_quorum(queue):
            return True
        if self._has_consumers(queue):
            return self._is_single(queue)
        return not self._holders(queue)

    def _may_requeue(self, queue: str) -> bool:
        """Documented: a consumer with credit gets a requeued message before a length limit drops it."""
        return not (self._has_consumers(queue) and _drops_head(self._arguments(queue)))

    def _get(self) -> Operation | None:
        view = self._sessions[0].view
        filled = [queue for queue in self.queues if (view.queues[queue] or (0, 0))[0]]
        queue = self._rng.choice(filled if filled and self._chance(0.9) else self.queues)
        if self._is_single(queue) and (self._is_quorum(queue) or self._has_consumers(queue)):
            # Documented: basic.get counts as a further consumer.
            return None
        if not self._may_add_reader(queue):
            return None
        return Call(Basic.Get(queue=queue, no_ack=self._uncommitted is None and self._chance(0.2)))

    def _qos(self) -> Operation:
        return Call(Basic.Qos(prefetch_count=self._rng.choice((0, 1, 1, 2, 3))))

    def _consume(self) -> Operation | None:
        queue = self._rng.choice(self.queues)
        if self.expires_soon(queue) or self._uncommitted or not self._may_add_reader(queue):
            return None
        if self._is_quorum(queue) and self._prefetch != 1:
            return Call(Basic.Qos(prefetch_count=1))
        self._numbers += 1
        tag = f"consumer-{self._numbers}"
        no_ack = not self._is_quorum(queue) and self._chance(0.2)
        self._queue_of[tag] = queue
        if no_ack:
            self._no_ack.add(tag)
        arguments = {"x-priority": self._rng.randrange(-1, 3)} if self._chance(0.4) else {}
        exclusive = not self._is_quorum(queue) and not self._is_single(queue) and self._chance(0.1)
        return Call(Basic.Consume(0, queue, tag, no_ack=no_ack, exclusive=exclusive, arguments=arguments))

    def _cancel(self) -> Operation | None:
        if self._uncommitted:  # It might delete an auto-delete queue.
            return None
        tags = [
            tag
            for tag, one in self._consumers.items()
            if not self._is_quorum(one.queue) or not self._holders(one.queue)
        ]
        return Call(Basic.Cancel(self._rng.choice(tags or ["unknown"])))

    def _needs_ack(self, handle: Handle) -> bool:
        return handle[0] not in self._no_ack

    def _unsettled(self, session: Session) -> list[Handle]:
        """Return the unacknowledged deliveries in the order of their tags."""
        handles = [handle for handle in session.tags if self._needs_ack(handle) and handle not in self._settled]
        return sorted(handles, key=session.tags.__getitem__)

    def _settle(self) -> Operation | None:
        rng = self._rng
        ours, theirs = map(self._unsettled, self._sessions)
        if not ours or not self._may_add_to_transaction():
            return None
        handle = rng.choice(sorted(ours))
        method = rng.choice((Basic.Ack, Basic.Nack, Basic.Nack, Basic.Reject))
        flags = (
            {}
            if method is Basic.Ack
            else {"requeue": self._chance(0.5) and self._may_requeue(self._queue_of[handle[0]])}
        )
        settled = ours[: ours.index(handle) + 1]
        is_multiple = self._chance(0.4)
        is_unambiguous = settled == theirs[: len(settled)] and len({source for source, _ in settled}) == 1
        if is_multiple and method is not Basic.Reject and is_unambiguous and not self._has_cycle():
            flags["multiple"] = True
        self._settled.update(settled if "multiple" in flags else [handle])
        return Settle(method, handle, flags)

    def _recover(self) -> Operation | None:
        if self._uncommitted is not None or not all(map(self._may_requeue, self.queues)):
            return None
        if any(self._has_consumers(queue) and len(self._holders(queue)) > 1 for queue in self.queues):
            return None  # RabbitMQ redelivers some messages before it has requeued all.
        self._settled.update(self._sessions[0].tags)
        return Call(Basic.Recover(requeue=True))

    # -- closing, and errors -----------------------------------------------------------------------------------------

    def _reopen(self) -> Operation:
        return Reopen(connection=self._chance(0.4))

    def _mistake(self) -> Operation | None:
        """Return an operation that usually closes the channel or the connection."""
        rng = self._rng
        queue = rng.choice(self.queues)
        exchange = rng.choice(list(self._exchanges))
        redeclared = dict(iter(self._declarations[queue]))
        change = rng.choice(({"x-max-length": 99}, {"x-message-ttl": 999_999}, {"x-dead-letter-exchange": "other"}))
        flag = rng.choice(("durable", "exclusive", "auto_delete"))
        exchange_flag = rng.choice(("durable", "internal", "auto_delete"))
        is_there = self._sessions[0].view.queues[queue] is not None and not self._is_quorum(queue)
        choices: list[Operation | None] = [
            Call(Queue.Declare(**redeclared | {"arguments": redeclared["arguments"] | change})) if is_there else None,
            Call(Queue.Declare(**redeclared | {flag: not redeclared[flag]})) if is_there else None,
            *(Call(Queue.Declare(exclusive=True, arguments=one)) for one in rng.sample(ODD_ARGUMENTS, 6)),
            Call(Queue.Declare(queue=self._missing, passive=True)),
            Call(Queue.Declare(queue="amq.mine")),
            Call(Queue.Bind(queue=queue, exchange=rng.choice(("", self._missing)))),
            Call(Queue.Bind(queue=self._missing, exchange=exchange)),
            Call(Queue.Bind(queue=self._b, exchange="amq.match", arguments={"x-match": "some"})),
            Call(Queue.Unbind(queue=self._missing, exchange=rng.choice(("", exchange)))),
            Call(Queue.Purge(queue=self._missing)),
            Call(Queue.Delete(queue=self._missing)),
            Call(Exchange.Declare(exchange=self._dead_exchange, exchange_type=rng.choice(("direct", "spiral")))),
            Call(Exchange.Declare(exchange=self._dead_exchange, exchange_type="fanout", **{exchange_flag: True})),
            Call(Exchange.Declare(exchange=rng.choice((self._missing, "amq.topic", "")), passive=True)),
            Call(Exchange.Declare(exchange=rng.choice(("amq.mine", "amq.direct", "")), durable=self._chance(0.5))),
            Call(Exchange.Delete(exchange=rng.choice((self._missing, "amq.direct", "")))),
            Call(Exchange.Bind(destination=self._missing, source=exchange)),
            Call(Basic.Get(queue=self._missing)),
            Call(Basic.Consume(queue=self._missing)),
            Call(Basic.Consume(queue=queue, arguments={"x-priority": "high"})),
            *(Call(Basic.Consume(queue=queue, consumer_tag=tag)) for tag in list(self._consumers)[:1]),
            Call(Basic.Qos(prefetch_size=1)),
            Call(Basic.Recover(requeue=False)),
            Call(Tx.Select() if self.confirms else Confirm.Select()) if self.confirms or self._uncommitted else None,
            Call(rng.choice((Tx.Commit(), Tx.Rollback()))) if self._uncommitted is None else None,
            Settle(rng.choice((Basic.Ack, Basic.Nack, Basic.Reject)), None, {}),
            Settle(Basic.Ack, None, {"multiple": True}),
            Publish(self._missing, "", [b""], False, {}),
            Publish("", self._b, [b""], False, rng.choice(({"user_id": "admin"}, {"expiration": "soon"}))),
            Publish("", self._b, [b""], False, {"headers": {rng.choice(("CC", "BCC")): self._a}}),
        ]
        return rng.choice(choices)
