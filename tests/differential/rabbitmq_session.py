"""One broker's side of a differential sequence: it performs operations, and reports everything that a client sees."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from pamqp.commands import Basic, Channel, Exchange, Queue
from pamqp.frame import marshal

from tests.protocols.amqp.client import Client, Closed, Message

Address = tuple[str, int]
Handle = tuple[str, int]
"""Identifies a delivery at both brokers: its consumer tag or queue, and its position among the deliveries of that.
Delivery tags cannot, because the order of deliveries from different queues is not defined."""


@dataclass(frozen=True)
class Call:
    """A method that has a reply."""

    method: Any


@dataclass(frozen=True)
class Publish:
    """One or more messages, which are sent without a pause."""

    exchange: str
    key: str
    bodies: Sequence[bytes]
    mandatory: bool
    properties: dict[str, Any]


@dataclass(frozen=True)
class Settle:
    """An ack, nack or reject. Without a `handle`, it names a delivery tag that does not exist."""

    method: type
    handle: Handle | None
    flags: dict[str, bool]


@dataclass(frozen=True)
class Reopen:
    """The client closes its channel or its connection, and opens a new one."""

    connection: bool


@dataclass(frozen=True)
class DeclareDelayed:
    """A delayed exchange. The reference gets an ordinary exchange of the same `kind`."""

    name: str
    kind: str


@dataclass(frozen=True)
class Delayed:
    """A message with ``x-delay``, and the calls made while it waits. The reference gets the message after them."""

    publish: Publish
    meanwhile: Sequence[Call]


class TooSlow(Exception):
    """A delayed message was due before the calls that should precede that had returned."""


Operation = Call | Publish | Settle | Reopen | DeclareDelayed | Delayed


@dataclass
class View:
    """What a client has seen since the start of an operation."""

    reply: Any = None
    events: dict[str, list[Any]] = field(default_factory=dict)
    """Deliveries and cancellations by consumer tag, and returned messages."""
    queues: dict[str, tuple[int, int] | None] = field(default_factory=dict)
    """The message and consumer count of each queue, or None if it does not exist."""


class CountingClient(Client):
    """Also counts queues, each on a channel of its own, because counting a missing queue closes the channel."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, queues: Sequence[str]) -> None:
        super().__init__(reader, writer)
        self._queues = dict(enumerate(queues, start=2))
        self._closed = list(self._queues)
        self._counts: dict[str, tuple[int, int] | None] = {}
        declares = (marshal(Queue.Declare(queue=name, passive=True), number) for number, name in self._queues.items())
        self._request = b"".join((*declares, marshal(Channel.Flow(active=True), 1)))

    async def counts(self) -> dict[str, tuple[int, int] | None]:
        """Count all queues in one round trip, in which the first channel also receives what is on its way."""
        self.writer.write(b"".join(marshal(Channel.Open(), number) for number in self._closed) + self._request)
        self._closed = []
        self._counts = {}
        await self.expect(Channel.FlowOk)
        while len(self._counts) < len(self._queues):
            await self.expect(_Counted)
        return self._counts

    async def nacked(self, count: int) -> list[int]:
        """Wait for the confirms of the last `count` messages, in any order. Return the positions of the nacked ones."""
        first = self.published - count + 1
        waiting = set(range(first, first + count))
        nacked = []
        while waiting:
            confirm = (await self.expect(_Confirm)).frame
            last = confirm.delivery_tag
            tags = {tag for tag in waiting if tag == last or (confirm.multiple and tag < last)}
            waiting -= tags
            nacked += tags if isinstance(confirm, Basic.Nack) else ()
        return sorted(tag - first for tag in nacked)

    async def _frame(self) -> tuple[Any, bytes]:
        found, data = await super()._frame()
        number = int.from_bytes(data[1:3], "big")
        if isinstance(found, Basic.Ack | Basic.Nack):
            return _Confirm(found), data
        if number not in self._queues:
            return found, data
        if isinstance(found, Channel.Close):
            assert found.reply_code == 404, found.reply_text
            self.send(Channel.CloseOk(), number)
            self._closed.append(number)
            self._counts[self._queues[number]] = None
        elif isinstance(found, Queue.DeclareOk):
            self._counts[self._queues[number]] = found.message_count, found.consumer_count
        return (_Counted(), data) if len(self._counts) == len(self._queues) else await self._frame()


@dataclass(frozen=True)
class _Confirm:
    """Hides a confirm from `Client`, which expects them in order as raftmq sends them."""

    frame: Basic.Ack | Basic.Nack


class _Counted:
    """Stands for the last reply to ``CountingClient.counts``."""


class Session:
    """A client that performs operations on one channel, and watches `queues`."""

    def __init__(self, address: Address, queues: Sequence[str], *, confirms: bool, is_reference: bool) -> None:
        self._is_reference = is_reference
        self._address = address
        self._queues = queues
        self._confirms = confirms
        self.view = View()
        self.tags: dict[Handle, int] = {}
        """The delivery tags of the current channel."""
        self.messages: dict[Handle, Message] = {}
        self._counts: dict[str, int] = {}

    async def open(self) -> None:
        self._client = CountingClient(*await asyncio.open_connection(*self._address), self._queues)
        self._client.confirms = self._confirms
        await self._client.open("guest", "guest")

    async def close(self, clean_up: Sequence[Any] = ()) -> None:
        try:
            for method in clean_up:
                await self._client.call(method)
        finally:
            self._client.writer.close()
            with suppress(OSError):
                await self._client.writer.wait_closed()

    async def perform(self, operation: Operation) -> None:
        self.view = View()
        try:
            self.view.reply = await self._perform(operation)
        except Closed as closed:
            self.view.reply = ("connection.close" if closed.connection else "channel.close", closed.code)
            self._collect()
            self.tags.clear()
            if closed.connection:
                await self._reconnect()

    async def _reconnect(self) -> None:
        await self.close()
        await self.open()

    async def _perform(self, operation: Operation) -> Any:
        client = self._client
        match operation:
            case Call(method):
                reply = await client.call(method)
                return self._delivered(method.queue, reply) if isinstance(reply, Message) else _shown(reply)
            case Publish(exchange, key, bodies, mandatory, properties):
                for body in bodies:
                    client.begin_publish(key, body, exchange, mandatory=mandatory, **properties)
                if self._confirms:
                    return {"nacked": await client.nacked(len(bodies))}
                await self._round_trip()
            case Settle(method, handle, flags):
                client.send(method(9_999 if handle is None else self.tags[handle], **flags))
                await self._round_trip()
            case Reopen(connection):
                await (client.close() if connection else client.call(Channel.Close(200, "", 0, 0)))
                self._collect()
                self.tags.clear()
                await (self._reconnect() if connection else client.open_channel())
            case DeclareDelayed(name, kind) if self._is_reference:
                await client.call(Exchange.Declare(exchange=name, exchange_type=kind))
            case DeclareDelayed(name, kind):
                await client.exchange(name, "x-delayed-message", arguments={"x-delayed-type": kind})
            case Delayed(publish, meanwhile):
                return await self._delayed(publish, meanwhile)
        return None

    async def _delayed(self, publish: Publish, meanwhile: Sequence[Call]) -> list[Any]:
        if self._is_reference:
            return [*[await self._perform(call) for call in meanwhile], await self._perform(publish)]
        now = asyncio.get_running_loop().time
        due_s = now() + publish.properties["headers"]["x-delay"] / 1000
        confirms = await self._perform(publish)
        replies = [await self._perform(call) for call in meanwhile]
        if now() >= due_s:
            raise TooSlow
        return [*replies, confirms]

    async def _round_trip(self) -> None:
        await self._client.call(Channel.Flow(active=True))

    async def observe(self) -> View:
        """Count the queues, collect what has arrived, and return a copy of the view."""
        queues = self.view.queues = await self._client.counts()
        self._collect()
        return View(self.view.reply, {source: events[:] for source, events in self.view.events.items()}, queues)

    def _collect(self) -> None:
        while self._client.unasked:
            event = self._client.unasked.popleft()
            if isinstance(event, _Counted):
                continue
            if not isinstance(event, Message):
                source = event.consumer_tag
                shown = _shown(event)
            elif isinstance(event.method, Basic.Return):
                source = "returned"
                shown = _shown_message(event)
            else:
                source = event.method.consumer_tag
                shown = self._delivered(source, event)
            self.view.events.setdefault(source, []).append(shown)

    def _delivered(self, source: str, message: Message) -> dict[str, Any]:
        position = self._counts[source] = self._counts.get(source, 0) + 1
        self.tags[source, position], self.messages[source, position] = message.tag, message
        return _shown_message(message)


def _shown(method: Any) -> dict[str, Any]:
    """Return the fields of a method, without those that each broker chooses."""
    fields = {name: value for name, value in method if name != "delivery_tag"}
    if fields.get("queue", "").startswith("amq.gen-"):
        del fields["queue"]
    return {"method": method.name} | fields


def _shown_message(message: Message) -> dict[str, Any]:
    """Return a message without the times of its deaths. A dead letter's ``CC`` header is a documented difference."""
    properties = {name: value for name, value in message.properties if value not in (None, "")}
    deaths = properties.get("headers", {}).get("x-death")
    if deaths is not None:
        timeless = [death | {"time": None} for death in deaths]
        properties["headers"] = properties["headers"] | {"x-death": timeless, "CC": None}
    return _shown(message.method) | properties | {"body": message.body}
