"""Dead letters as RabbitMQ's programs know them: published to their queue's exchange, with its story in ``x-death``.

Of a queue that lasts, a dead letter stays parked until all queues have it that it goes to: at least once. While its
exchange is missing, or a queue is too long for it, it waits there, where people can see it. One that no binding fits is
dropped, as any message is. A queue in memory has no place where it could wait.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.errors import UnknownExchange
from raftmq.node.broker.queues.dead_letters import Carrier, DeadLetter
from raftmq.protocols.amqp.context import Parts
from raftmq.protocols.amqp.declarations import DEFAULT_EXCHANGE, GROUP, Declared, own_name
from raftmq.protocols.amqp.envelopes import Envelope, route_of
from raftmq.protocols.amqp.errors import Refusal
from raftmq.protocols.amqp.fields import Timestamp
from raftmq.protocols.amqp.queue import Message, Receipt
from raftmq.protocols.amqp.records import envelope_of
from raftmq.protocols.amqp.routing import Route, Routes
from raftmq.protocols.amqp.topics import REJECTED, declared_of

_REASONS = {"EXPIRED": "expired", "OVERFLOWED": "maxlen", "TOO_MANY_DELIVERIES": "delivery_limit"}
"""Of parked messages; for all others somebody has rejected it."""


def dead(envelope: Envelope, queue: str, reason: str, exchange: str, key: str | None) -> tuple[Envelope, list[str]]:
    """The envelope of a dead letter, and its further routing keys. `key` None: it keeps those that it had."""
    copies = envelope.headers.get("CC")
    keys = [one for one in copies if isinstance(one, str)] if isinstance(copies, list) else []
    death: dict[str, Any] = {
        "count": 1, "reason": reason, "queue": queue, "time": Timestamp(time.time()), "exchange": envelope.exchange,
        "routing-keys": [envelope.key, *keys],
    }  # fmt: skip
    if (expiration := envelope.properties.get("expiration")) is not None:
        death["original-expiration"] = expiration.decode()
    others = []
    for before in _deaths(envelope):
        if (before.get("queue"), before.get("reason")) != (queue, reason):
            others.append(before)
        elif isinstance(count := before.get("count"), int) and 0 <= count < 2**62:
            death = before | {"count": count + 1}
    told = {"reason": reason, "queue": queue, "exchange": envelope.exchange}
    headers: dict[str, Any] = {"x-death": [death, *others]}
    if "x-first-death-reason" not in envelope.headers:
        headers |= {f"x-first-death-{name}": value for name, value in told.items()}
    headers |= {f"x-last-death-{name}": value for name, value in told.items()}
    if key is not None:
        headers["CC"], keys = None, []
    route = route_of(exchange, envelope.raw_key if key is None else key)
    return envelope.changed(route, headers, expiration=None), keys


def _deaths(envelope: Envelope) -> list[dict[str, Any]]:
    """The newest first."""
    deaths = envelope.headers.get("x-death")
    return [death for death in deaths if isinstance(death, dict)] if isinstance(deaths, list) else []


def closes_circle(envelope: Envelope, queue: str) -> bool:
    """Whether a dead letter has died in `queue` before, and was not rejected since: it would go round for ever."""
    for death in _deaths(envelope):
        if death.get("reason") == REJECTED:
            return False
        if death.get("queue") == queue:
            return True
    return False


class DeadLetterRoutes:
    def __init__(self, parts: Parts, routes: Routes) -> None:
        self._parts = parts
        self._routes = routes
        self._waiting: deque[tuple[Envelope, list[str], bytes]] = deque()
        """A dead letter may make the next one at once, through any number of queues: not by calls in each other."""

    def bury(self, declared: Declared, message: Message, reason: str) -> None:
        """Takes what a queue in memory has given up."""
        exchange = declared.arguments.get("x-dead-letter-exchange")
        if exchange is None:
            self._parts.messages["dropped"] += 1
            return
        key = declared.arguments.get("x-dead-letter-routing-key")
        self._waiting.append((*dead(message.envelope, declared.name, reason, exchange, key), message.body))
        if len(self._waiting) > 1:
            return
        while self._waiting:
            envelope, keys, body = self._waiting[0]
            size = len(body) + envelope.size
            self._parts.take(size)
            self._put(self._routes.at_once(envelope, keys) or Route(()), envelope, body, Receipt(self._ended, size))
            self._waiting.popleft()

    def _ended(self, receipt: Receipt) -> None:
        self._parts.take(-receipt.size)
        self._parts.messages["dropped"] += receipt.error is not None

    def _put(self, route: Route, envelope: Envelope, body: bytes, receipt: Receipt) -> None:
        targets = [target for target in route.targets if not closes_circle(envelope, target.declared.name)]
        self._parts.messages["dead_lettered" if targets else "dropped"] += 1
        for target in targets:
            target.put(envelope, body, receipt, route.delay_ms(envelope))
        receipt.done()

    def carrier(self, topic: TopicRecord, group: QueueGroupRecord) -> Carrier | None:
        """For ``DeadLetters``: what sends those of a topic, if it was declared as a queue."""
        return partial(self._carry, topic, group) if group.name == GROUP and topic.settings.amqp_settings else None

    async def _carry(self, topic: TopicRecord, group: QueueGroupRecord, letters: Sequence[DeadLetter]) -> list[bool]:
        declared, exchange = declared_of(topic), group.settings.dead_letter_exchange
        # The group's settings count, which an operator may have changed; the declaration knows how they are spelled.
        spelled = declared.arguments.get("x-dead-letter-exchange", exchange)
        exchange = "" if exchange == DEFAULT_EXCHANGE else spelled if own_name(spelled) == exchange else exchange
        key = group.settings.dead_letter_routing_key or None
        if key is None and declared.arguments.get("x-dead-letter-routing-key") == "":
            key = ""
        outcomes: list[asyncio.Future[bool]] = []
        with suppress(Refusal):
            for letter in letters:
                original = envelope_of(letter.record, declared.name)
                envelope, keys = dead(original, declared.name, _REASONS.get(letter.reason, REJECTED), exchange, key)
                route = self._routes.at_once(envelope, keys) or await self._routes.surely(envelope, keys)
                if route.refusal or (route.fills_memory and self._parts.is_memory_full):
                    break
                outcomes.append(asyncio.get_running_loop().create_future())
                self._put(route, envelope, letter.record.value, Receipt(partial(_tell, outcomes[-1])))
        if not outcomes and exchange and own_name(exchange) not in self._parts.cluster.image.exchanges:
            raise UnknownExchange(f"there is no exchange {exchange!r}")
        return [await outcome for outcome in outcomes] + [False] * (len(letters) - len(outcomes))


def _tell(outcome: asyncio.Future[bool], receipt: Receipt) -> None:
    if not outcome.done():
        outcome.set_result(receipt.error is None)
