"""The AMQP workload: pika publishers with confirms and consumers with acknowledgements.

Each client stays with one node until its connection is lost or its time is up (see ``node_choice``). The
clients record the same history as raftmq's own clients, and the same properties apply.

AMQP exposes neither offsets nor leases. A message is therefore identified by its unique value, and a lease by the
delivery count. AMQP does not confirm acknowledgements either, so one counts as durable once a later ``queue.declare``
of its queue, or ``channel.close``, has been answered.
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

from raftmq.protocols.amqp.declarations import GROUP, Declaration, to_queue_group_settings
from raftmq.testing.chaos.experiment import AmqpClients
from raftmq.testing.chaos.workloads.node_choice import NodeChoice
from raftmq.testing.chaos.workloads.shared_state import BACK_OFF_S, TICK_S, LoadContext, decode, encode
from raftmq.testing.chaos.workloads.work_queue import WatchedQueue

ARGUMENTS = {"x-queue-type": "quorum"}
"""A quorum queue reports the delivery count of its messages."""
UNCONFIRMED_MAX = 500
CONNECT_S = 2.0
HOLD_S = 0.3
"""How long a consumer holds its messages before it settles them, so that faults hit unacknowledged messages."""
PUT_BACK = 0.1
_Held = tuple[int, dict[str, object]]
"""A delivery tag, and the fields that identify the delivery in the history."""


def why_unavailable(*, tls: bool) -> str:
    """Return why this workload cannot run here, or an empty string if it can."""
    if tls:
        return "this workload does not support TLS"
    return "" if find_spec("pika") else "this workload needs the package pika: pip install pika"


def label(topic: str) -> str:
    """Return the settings that make a topic match the queue that these clients declare."""
    return Declaration(topic, arguments=ARGUMENTS).label


def start(plan: AmqpClients, load: LoadContext, number: int, seed: int) -> None:
    logging.getLogger("pika").setLevel(logging.CRITICAL)  # node failures are expected here
    for i in range(plan.publishers):
        rng = random.Random(f"{seed}/{number}/p{i}")
        node = NodeChoice(load.amqp_addresses, i, plan.publishers)
        publisher = _Publisher(plan, load, f"publisher-{number + 1}.{i + 1}", node, rng)
        load.start(f"amqp-publish-{number}-{i}", publisher.run())
    if plan.consumers:
        queue = WatchedQueue(load, GROUP)
        load.start_worker_task(f"amqp-consume-{number}", _consume(plan, queue, number, seed))


async def _consume(plan: AmqpClients, queue: WatchedQueue, number: int, seed: int) -> None:
    # Create the queue as a declaration would, except that the log keeps acknowledged messages for the final read.
    await queue.create(replace(to_queue_group_settings(Declaration(queue.load.topic)), retention="log"), by_value=True)
    async with asyncio.TaskGroup() as consumers:
        for i in range(plan.consumers):
            rng = random.Random(f"{seed}/{number}/c{i}")
            node = NodeChoice(queue.load.amqp_addresses, i, plan.consumers)
            consumers.create_task(_Consumer(plan, queue.load, f"consumer-{number + 1}.{i + 1}", node, rng).run())


class _Lost(Exception):
    """The connection or its channel was lost."""


class _Connection:
    """A connection with one channel, which makes pika's callbacks awaitable."""

    def __init__(self, address: tuple[str, int]) -> None:
        from pika import ConnectionParameters
        from pika.adapters.asyncio_connection import AsyncioConnection

        self._lost_future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._opened: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._channel_closed_future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self.channel: Any = None
        self._connection: Any = AsyncioConnection(
            ConnectionParameters(*address, socket_timeout=CONNECT_S, stack_timeout=CONNECT_S),
            on_open_callback=self._opened.set_result,
            on_open_error_callback=self._mark_lost,
            on_close_callback=self._mark_lost,
            custom_ioloop=asyncio.get_running_loop(),
        )

    def _mark_lost(self, _what: object, why: object) -> None:
        if not self._lost_future.done():
            self._lost_future.set_result(why)

    def _on_channel_closed(self, channel: object, why: object) -> None:
        from pika.exceptions import ChannelClosedByClient

        if isinstance(why, ChannelClosedByClient):
            self._channel_closed_future.set_result(None)
        self._mark_lost(channel, why)

    def check(self) -> None:
        """Raise _Lost if the connection or its channel is gone."""
        if self._lost_future.done():
            raise _Lost(repr(self._lost_future.result()))

    async def _await_unless_lost(self, answer: asyncio.Future[Any]) -> Any:
        await asyncio.wait({answer, self._lost_future}, return_when=asyncio.FIRST_COMPLETED)
        if not answer.done():
            self.check()
        return answer.result()

    async def ask(
        self, method: Callable[..., object], *arguments: object, by: str = "callback", **named: object
    ) -> Any:
        """Send a method and return the node's reply. Raises _Lost if the connection fails."""
        self.check()
        answer = asyncio.get_running_loop().create_future()
        method(*arguments, **named, **{by: answer.set_result})
        return await self._await_unless_lost(answer)

    async def open(self) -> None:
        await self._await_unless_lost(self._opened)
        self.channel = await self.ask(self._connection.channel, by="on_open_callback")
        self.channel.add_on_close_callback(self._on_channel_closed)

    async def close(self) -> None:
        """Close the channel and wait for the node's reply. Raises _Lost if the connection fails."""
        self.check()
        self.channel.close()
        await self._await_unless_lost(self._channel_closed_future)

    def drop(self) -> None:
        if self._connection.is_open:
            self._connection.close()


@dataclass
class _AmqpClient:
    plan: AmqpClients
    load: LoadContext
    name: str
    node: NodeChoice[tuple[str, int]]
    rng: random.Random

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[_Connection]:
        """Yield a connection to this client's node. Raises _Lost if it fails."""
        line = _Connection(self.node.address)
        try:
            with self.load.attempt(self.name):
                await line.open()
                await self._declare_queue(line)
            yield line
            self.node.rotate_starting_node()
        finally:
            line.drop()

    async def _declare_queue(self, line: _Connection) -> None:
        await line.ask(line.channel.queue_declare, self.load.topic, durable=True, arguments=ARGUMENTS)

    def _connection_deadline(self) -> float:
        return asyncio.get_running_loop().time() + self.plan.life_ms / 1000 * self.rng.uniform(0.5, 1.5)

    async def _on_connection_lost(self, name: str, error: _Lost) -> None:
        self.load.recorder.write("died", client=name, error="CONNECTION_LOST", message=str(error)[:200])
        self.node.move_to_next_node()
        await asyncio.sleep(BACK_OFF_S)


class _Publisher(_AmqpClient):
    """A publisher. Each connection counts as a new client, because AMQP guarantees order only within a channel."""

    async def run(self) -> None:
        for name in self.load.producer_names(self.name):
            unconfirmed: dict[int, int] = {}
            try:
                async with self._connect() as line:
                    await self._publish(line, name, unconfirmed)
            except _Lost as error:
                while unconfirmed:
                    self.load.recorder.settle("send", unconfirmed.popitem()[1], "info", error="CONNECTION_LOST")
                await self._on_connection_lost(name, error)

    async def _publish(self, line: _Connection, name: str, unconfirmed: dict[int, int]) -> None:
        """Publish messages. `unconfirmed` maps their sequence numbers to their operations."""
        from pika import BasicProperties

        load = self.load
        recorder = self.load.recorder

        def on_confirm(frame: Any) -> None:
            confirmation = frame.method
            tags = (
                [tag for tag in unconfirmed if tag <= confirmation.delivery_tag]
                if confirmation.multiple
                else [confirmation.delivery_tag]
            )
            for tag in tags:
                if confirmation.NAME == "Basic.Ack":
                    recorder.settle("send", unconfirmed.pop(tag), "ok", offset=-1)
                else:
                    recorder.settle("send", unconfirmed.pop(tag), "info", error="NACK")

        await line.ask(line.channel.confirm_delivery, on_confirm)
        tags, ends, persistent = itertools.count(1), self._connection_deadline(), BasicProperties(delivery_mode=2)
        async for count in load.batches_due(self.plan.rate / self.plan.publishers):
            line.check()
            for _ in range(min(count, UNCONFIRMED_MAX - len(unconfirmed))):
                value = recorder.new_value()
                op = recorder.record_invocation("send", client=name, partition=load.partition_name(0), values=[value])
                unconfirmed[next(tags)] = op
                line.channel.basic_publish("", load.topic, encode(value, self.plan.value_bytes), persistent)
            if asyncio.get_running_loop().time() > ends:
                break
        while unconfirmed:
            line.check()
            await asyncio.sleep(TICK_S)


class _Consumer(_AmqpClient):
    async def run(self) -> None:
        while True:
            try:
                async with self._connect() as line:
                    await self._consume(line)
            except _Lost as error:
                await self._on_connection_lost(self.name, error)

    async def _consume(self, line: _Connection) -> None:
        load = self.load
        ends = self._connection_deadline()
        held: list[_Held] = []
        with load.attempt(self.name):
            await line.ask(line.channel.basic_qos, prefetch_count=self.plan.prefetch)
            await line.ask(line.channel.basic_consume, load.topic, lambda _, *message: self._on_message(held, *message))
        is_last = False
        while not is_last:
            await asyncio.sleep(TICK_S if load.stopping.is_set() else HOLD_S)
            line.check()
            is_last = asyncio.get_running_loop().time() > ends
            operations, held[:] = self._ack_or_requeue(line, held), []
            outcome = "info"
            try:
                # It also asks if it has settled nothing, which tells an empty queue from one that is out of reach.
                with load.attempt(self.name):
                    await (line.close() if is_last else self._declare_queue(line))
                outcome = "ok"
            finally:
                for op in operations:
                    load.recorder.settle("verdict", op, outcome)

    def _on_message(self, held: list[_Held], delivery: Any, properties: Any, body: bytes) -> None:
        recorder = self.load.recorder
        value = decode(body)
        attempt = (properties.headers or {}).get("x-delivery-count", 0) + 1
        partition = self.load.partition_name(0)
        about = {"queue": GROUP, "client": self.name, "partition": partition, "offset": value, "lease": attempt}
        recorder.counts["deliver ok"] += 1
        recorder.write("deliver", **about, attempt=attempt, failures=0, value=value, key="", left=0)
        held.append((delivery.delivery_tag, about))

    def _ack_or_requeue(self, line: _Connection, held: Sequence[_Held]) -> list[int]:
        """Acknowledge or requeue the messages, and return the history's operation numbers for the acknowledgements.

        For a requeued message, the only guarantee is that it is redelivered.
        """
        operations = []
        for tag, about in held:
            if self.rng.random() < PUT_BACK and not self.load.stopping.is_set():
                line.channel.basic_nack(tag, requeue=True)
            else:
                operations.append(self.load.recorder.record_invocation("verdict", **about, verdict="ack", results=[]))
                line.channel.basic_ack(tag)
        return operations
