"""pika on asyncio, with publisher confirms and quorum queues. RabbitMQ lets the node lead on which a queue is declared.

aio-pika would take ten times the CPU time for each message.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count, takewhile
from typing import Any

import pika
from pika.adapters.asyncio_connection import AsyncioConnection

from tools.compare.clients import WINDOW, QueueClient
from tools.compare.cluster import Cluster, expect, new_name, value_of

UNCONFIRMED_MAX = 4_000
"""This is also the limit of nats-py."""
_PERSISTENT = pika.BasicProperties(delivery_mode=2)


async def _call(method: Callable[..., object], *arguments: object, hook: str = "callback", **options: object) -> Any:
    """Call a method of pika, and return what it passes to the callback that is named `hook`."""
    done: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    method(*arguments, **options, **{hook: lambda result, *_: done.set_result(result)})
    return await done


@asynccontextmanager
async def connect(cluster: Cluster, topic_queues: int = 0) -> AsyncIterator[AmqpClient]:
    """With `topic_queues`, messages go through a topic exchange to that many queues, and the first one is read."""
    parameters = pika.URLParameters(f"amqp://{cluster.addresses['amqp'][0]}?heartbeat=0")
    connection = await _call(AsyncioConnection, parameters, hook="on_open_callback")
    channel = await _call(connection.channel, hook="on_open_callback")
    queues = [new_name() for _ in range(topic_queues or 1)]
    exchange = new_name() if topic_queues else ""
    if exchange:
        await _call(channel.exchange_declare, exchange, "topic", durable=True)
    for queue in queues:
        await _call(channel.queue_declare, queue, durable=True, arguments={"x-queue-type": "quorum"})
        if exchange:
            await _call(channel.queue_bind, queue, exchange, "*")
    client = AmqpClient(channel, exchange, queues[0])
    await _call(channel.confirm_delivery, client.on_confirm)
    try:
        yield client
    finally:
        connection.close()


class AmqpClient(QueueClient):
    def __init__(self, channel: Any, exchange: str, queue: str) -> None:
        self.queue = queue
        self._channel = channel
        self._exchange = exchange
        self._tags = count(1)
        self._unconfirmed: dict[int, asyncio.Future[None]] = {}

    def on_confirm(self, frame: Any) -> None:
        method = frame.method
        last = method.delivery_tag
        for tag in list(takewhile(last.__ge__, self._unconfirmed)) if method.multiple else [last]:
            confirmed = self._unconfirmed.pop(tag)
            if isinstance(method, pika.spec.Basic.Ack):
                confirmed.set_result(None)
            else:
                confirmed.set_exception(RuntimeError("the broker has rejected a message"))

    def _publish(self, number: int) -> asyncio.Future[None]:
        self._channel.basic_publish(self._exchange, self.queue, value_of(number), _PERSISTENT)
        confirmed = self._unconfirmed[next(self._tags)] = asyncio.get_running_loop().create_future()
        return confirmed

    async def send_all(self, numbers: range) -> None:
        confirms = []
        for number in numbers:
            confirms.append(self._publish(number))
            if len(self._unconfirmed) >= UNCONFIRMED_MAX:
                await confirms[-UNCONFIRMED_MAX]
        await asyncio.gather(*confirms)

    async def send(self, number: int) -> None:
        await self._publish(number)

    async def count(self) -> int:
        await asyncio.sleep(1)  # A queue reports its depth a moment late.
        return await self._count_ready()

    async def _count_ready(self) -> int:
        return int((await _call(self._channel.queue_declare, self.queue, passive=True)).method.message_count)

    async def read(self, count: int) -> list[bytes | None]:
        return await self._consume(count, prefetch=0)

    async def work(self, count: int) -> list[bytes | None]:
        values = await self._consume(count, prefetch=WINDOW)
        expect(not await self._count_ready(), "acknowledged messages are still in the queue")
        return values

    async def _consume(self, count: int, prefetch: int) -> list[bytes | None]:
        """Without a `prefetch`, messages are not acknowledged. Closing the channel returns any that are left over."""
        channel = await _call(self._channel.connection.channel, hook="on_open_callback")
        await _call(channel.basic_qos, prefetch_count=prefetch)
        values: list[bytes | None] = []

        def on_message(_channel: object, method: Any, _properties: object, value: bytes) -> None:
            values.append(value)
            if prefetch:
                channel.basic_ack(method.delivery_tag)
            if len(values) == count:
                channel.close()

        channel.basic_consume(self.queue, on_message, auto_ack=not prefetch)
        await _call(channel.add_on_close_callback)
        return values
