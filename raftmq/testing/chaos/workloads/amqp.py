"""Programs that were written for RabbitMQ: publishers with confirms and consumers with acknowledgements, through pika.
Each stays with one node until its connection is lost, or its time is over, and then connects to the next.

They write the same kinds of lines into the history as raftmq's own clients, and the same properties judge them. AMQP
tells neither offsets nor leases. So a message is known by its value, which is never published twice, and a lease by how
often the message was delivered before. Nor does it answer an acknowledgement: one is known to be safe when a later
``queue.declare`` of its queue, or ``channel.close``, was answered.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from importlib.util import find_spec
from typing import Any

from raftmq.protocols.amqp.declarations import GROUP, Declaration, group_settings
from raftmq.testing.chaos.experiment import AmqpClients
from raftmq.testing.chaos.workloads.base import BACK_OFF_S, TICK_S, Load, decode, encode
from raftmq.testing.chaos.workloads.work_queue import WatchedQueue

ARGUMENTS = {"x-queue-type": "quorum"}
"""Of that type a message says how often it was delivered."""
UNCONFIRMED_MAX = 500
CONNECT_S = 2.0
HOLD_S = 0.3
"""How long a consumer has its messages before it settles them: so that faults find it with some."""
PUT_BACK = 0.1
_Held = tuple[int, dict[str, object]]
"""A delivery's tag, and what the history knows it by."""


def why_unavailable(*, tls: bool) -> str:
    """Why this workload cannot run here; empty: it can."""
    if tls:
        return "it speaks plain text only"
    return "" if find_spec("pika") else "it needs the package pika: pip install 'raftmq[chaos]'"


def label(topic: str) -> str:
    """What makes a topic the queue that these programs declare."""
    return Declaration(topic, arguments=ARGUMENTS).label


def start(plan: AmqpClients, load: Load, number: int, seed: int) -> None:
    logging.getLogger("pika").setLevel(logging.CRITICAL)  # nodes die here, which is no news
    for i in range(plan.publishers):
        publisher = _Publisher(plan, load, f"publisher-{number + 1}.{i + 1}", i, random.Random(f"{seed}/{number}/p{i}"))
        load.start(f"amqp-publish-{number}-{i}", publisher.run())
    if plan.consumers:
        queue = WatchedQueue(load, GROUP)
        load.start_working(f"amqp-consume-{number}", _consume(plan, queue, number, seed))


async def _consume(plan: AmqpClients, queue: WatchedQueue, number: int, seed: int) -> None:
    # As a declaration would make it, but that the log keeps what is done: the last reading needs it.
    await queue.make(replace(group_settings(Declaration(queue.load.topic)), retention="log"), by_value=True)
    async with asyncio.TaskGroup() as consumers:
        for i in range(plan.consumers):
            rng = random.Random(f"{seed}/{number}/c{i}")
            consumers.create_task(_Consumer(plan, queue.load, f"consumer-{number + 1}.{i + 1}", i, rng).run())


class _Lost(Exception):
    """The connection, or its channel."""


class _Line:
    """A connection with one channel. What pika tells by callbacks can be awaited here."""

    def __init__(self, address: tuple[str, int]) -> None:
        from pika import ConnectionParameters
        from pika.adapters.asyncio_connection import AsyncioConnection

        self._lost: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._opened: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._closed: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self.channel: Any = None
        self._connection: Any = AsyncioConnection(
            ConnectionParameters(*address, socket_timeout=CONNECT_S, stack_timeout=CONNECT_S),
            on_open_callback=self._opened.set_result, on_open_error_callback=self._lose, on_close_callback=self._lose,
            custom_ioloop=asyncio.get_running_loop(),
        )  # fmt: skip

    def _lose(self, _what: object, why: object) -> None:
        if not self._lost.done():
            self._lost.set_result(why)

    def _on_channel_closed(self, channel: object, why: object) -> None:
        from pika.exceptions import ChannelClosedByClient

        if isinstance(why, ChannelClosedByClient):
            self._closed.set_result(None)
        self._lose(channel, why)

    def check(self) -> None:
        """Raises _Lost."""
        if self._lost.done():
            raise _Lost(repr(self._lost.result()))

    async def _await(self, answer: asyncio.Future[Any]) -> Any:
        await asyncio.wait({answer, self._lost}, return_when=asyncio.FIRST_COMPLETED)
        if not answer.done():
            self.check()
        return answer.result()

    async def ask(
        self, method: Callable[..., object], *arguments: object, by: str = "callback", **named: object
    ) -> Any:
        """What the node answers. Raises _Lost."""
        self.check()
        answer = asyncio.get_running_loop().create_future()
        method(*arguments, **named, **{by: answer.set_result})
        return await self._await(answer)

    async def open(self) -> None:
        await self._await(self._opened)
        self.channel = await self.ask(self._connection.channel, by="on_open_callback")
        self.channel.add_on_close_callback(self._on_channel_closed)

    async def close(self) -> None:
        """Return when the node has answered the end of the channel. Raises _Lost."""
        self.check()
        self.channel.close()
        await self._await(self._closed)

    def drop(self) -> None:
        if self._connection.is_open:
            self._connection.close()


@dataclass
class _Program:
    plan: AmqpClients
    load: Load
    name: str
    turn: int
    """Counts the nodes that it has connected to, from its own first one."""
    rng: random.Random

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[_Line]:
        """Raises _Lost."""
        addresses = self.load.amqp_addresses
        line = _Line(addresses[self.turn % len(addresses)])
        self.turn += 1
        try:
            await line.open()
            await self._declare(line)
            yield line
        finally:
            line.drop()

    async def _declare(self, line: _Line) -> None:
        await line.ask(line.channel.queue_declare, self.load.topic, durable=True, arguments=ARGUMENTS)

    def _end_of_life(self) -> float:
        return asyncio.get_running_loop().time() + self.plan.life_ms / 1000 * self.rng.uniform(0.5, 1.5)

    async def _lost(self, name: str, error: _Lost) -> None:
        self.load.recorder.write("died", client=name, error="CONNECTION_LOST", message=str(error)[:200])
        await asyncio.sleep(BACK_OFF_S)


class _Publisher(_Program):
    """Each connection is another client to the checks: AMQP promises an order only within a channel."""

    async def run(self) -> None:
        for name in self.load.lives(self.name):
            unconfirmed: dict[int, int] = {}
            try:
                async with self._connected() as line:
                    await self._publish(line, name, unconfirmed)
            except _Lost as error:
                while unconfirmed:
                    self.load.recorder.settle("send", unconfirmed.popitem()[1], "info", error="CONNECTION_LOST")
                await self._lost(name, error)

    async def _publish(self, line: _Line, name: str, unconfirmed: dict[int, int]) -> None:
        """`unconfirmed`: operations, by the numbers of their messages."""
        from pika import BasicProperties

        load, recorder = self.load, self.load.recorder

        def confirmed(frame: Any) -> None:
            told = frame.method
            tags = [tag for tag in unconfirmed if tag <= told.delivery_tag] if told.multiple else [told.delivery_tag]
            for tag in tags:
                if told.NAME == "Basic.Ack":
                    recorder.settle("send", unconfirmed.pop(tag), "ok", offset=-1)
                else:
                    recorder.settle("send", unconfirmed.pop(tag), "info", error="NACK")

        await line.ask(line.channel.confirm_delivery, confirmed)
        tags, ends, persistent = itertools.count(1), self._end_of_life(), BasicProperties(delivery_mode=2)
        async for count in load.batches_due(self.plan.rate / self.plan.publishers):
            line.check()
            for _ in range(min(count, UNCONFIRMED_MAX - len(unconfirmed))):
                value = recorder.new_value()
                op = recorder.invoke("send", client=name, partition=load.partition_name(0), values=[value])
                unconfirmed[next(tags)] = op
                line.channel.basic_publish("", load.topic, encode(value, self.plan.value_bytes), persistent)
            if asyncio.get_running_loop().time() > ends:
                break
        while unconfirmed:
            line.check()
            await asyncio.sleep(TICK_S)


class _Consumer(_Program):
    async def run(self) -> None:
        while True:
            try:
                async with self._connected() as line:
                    await self._consume(line)
            except _Lost as error:
                await self._lost(self.name, error)

    async def _consume(self, line: _Line) -> None:
        load, ends = self.load, self._end_of_life()
        held: list[_Held] = []
        await line.ask(line.channel.basic_qos, prefetch_count=self.plan.prefetch)
        await line.ask(line.channel.basic_consume, load.topic, lambda _, *message: self._take(held, *message))
        is_last = False
        while not is_last:
            await asyncio.sleep(TICK_S if load.stopping.is_set() else HOLD_S)
            line.check()
            is_last = asyncio.get_running_loop().time() > ends
            said, held[:] = self._settle(line, held), []
            outcome = "info"
            try:
                if is_last:
                    await line.close()
                elif said:
                    await self._declare(line)
                outcome = "ok"
            finally:
                for op in said:
                    load.recorder.settle("verdict", op, outcome)

    def _take(self, held: list[_Held], told: Any, properties: Any, body: bytes) -> None:
        recorder, value = self.load.recorder, decode(body)
        attempt = (properties.headers or {}).get("x-delivery-count", 0) + 1
        partition = self.load.partition_name(0)
        about = {"queue": GROUP, "client": self.name, "partition": partition, "offset": value, "lease": attempt}
        recorder.counts["deliver ok"] += 1
        recorder.write("deliver", **about, attempt=attempt, failures=0, value=value, key="", left=0)
        held.append((told.delivery_tag, about))

    def _settle(self, line: _Line, held: Sequence[_Held]) -> list[int]:
        """The operations of those that are acknowledged. Of one that is put back nothing is promised but that it comes
        again."""
        said = []
        for tag, about in held:
            if self.rng.random() < PUT_BACK and not self.load.stopping.is_set():
                line.channel.basic_nack(tag, requeue=True)
            else:
                said.append(self.load.recorder.invoke("verdict", **about, verdict="ack", results=[]))
                line.channel.basic_ack(tag)
        return said
