"""Small applications that publish to a queue and consume from it, over each protocol of a simulated cluster."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from pamqp.commands import Basic

from raftmq import NewRecord
from raftmq.client import Client
from raftmq.settings import QueueSettings
from tests.support.protocols.simulated import FrontEndCluster


class Delivery(NamedTuple):
    body: bytes
    acknowledge: Callable[[], Awaitable[Any]]
    fail: Callable[[], Awaitable[Any]]
    reject: Callable[[], Awaitable[Any]] | None = None


Receive = Callable[[], Awaitable[Delivery]]


class Application:
    """One queue's publisher and consumers. Its gRPC consumers are those of the Python client."""

    group = "grpc"

    def __init__(self, cluster: FrontEndCluster, client: Client, name: str) -> None:
        self.cluster = cluster
        self.client = client
        self.name = name

    async def create(self, stack: AsyncExitStack) -> None:
        settings = QueueSettings(attempts_max=0, backoff_max_ms=5_000)
        await self.client.admin.create_topic(self.name, partitions=1, queue_groups={self.group: settings})
        self._producer = await stack.enter_async_context(self.client.producer(self.name))

    async def alter(self, **changes: Any) -> None:
        (found,) = await self.client.queues.list_groups(self.name)
        await self.client.queues.set_group(self.name, self.group, replace(found.settings, **changes))

    async def send(self, bodies: list[bytes], delay_s: int) -> None:
        if delay_s:
            for body in bodies:
                await self._producer.send(body, deliver_after_ms=1000 * delay_s)
        else:
            await self._producer.send_batch([NewRecord(body) for body in bodies], 0)

    async def crash(self) -> None:
        """Take a message and vanish."""
        await self.client.queues.receive(self.name, self.group, 1)

    @asynccontextmanager
    async def consumer(self, prefetch: int) -> AsyncIterator[Receive]:
        """Connect a consumer. With a `prefetch` of 0, it takes as many messages as its protocol allows."""
        async with self.client.queue(self.name, self.group, prefetch=prefetch or 128) as worker:

            async def receive() -> Delivery:
                message = await anext(aiter(worker))
                return Delivery(message.value, message.ack, message.retry)

            yield receive


class AmqpApplication(Application):
    group = "amqp"
    is_durable = True

    async def create(self, stack: AsyncExitStack) -> None:
        self._publisher = await stack.enter_async_context(self.cluster.amqp(1))
        await self._publisher.declare(self.name, lasts=self.is_durable)

    async def send(self, bodies: list[bytes], delay_s: int) -> None:
        if not delay_s:
            return await self._publisher.publish(self.name, *bodies)
        await self._publisher.exchange("later", "x-delayed-message", arguments={"x-delayed-type": "direct"})
        await self._publisher.bind(self.name, "later", self.name)
        return await self._publisher.publish(self.name, *bodies, exchange="later", headers={"x-delay": 1000 * delay_s})

    async def crash(self) -> None:
        async with self.consumer(1) as receive:
            await receive()

    @asynccontextmanager
    async def consumer(self, prefetch: int) -> AsyncIterator[Receive]:
        async with self.cluster.amqp(1) as connection:
            await connection.consume(self.name, prefetch)

            async def send(method: Any) -> None:
                connection.send(method)

            async def receive() -> Delivery:
                one = await connection.delivery()
                methods = Basic.Ack(one.tag), Basic.Reject(one.tag, True), Basic.Reject(one.tag, False)
                return Delivery(one.body, *(partial(send, method) for method in methods))

            yield receive


class TransientApplication(AmqpApplication):
    is_durable = False


class SqsApplication(Application):
    """Like common SQS frameworks, its consumers extend the visibility timeout of the messages that they hold."""

    group = "sqs"

    async def create(self, stack: AsyncExitStack) -> None:
        self._sender = await stack.enter_async_context(self.cluster.sqs(1))
        await self._sender.create(self.name)

    async def send(self, bodies: list[bytes], delay_s: int) -> None:
        await self._sender.send(self.name, *map(bytes.decode, bodies), DelaySeconds=delay_s)

    async def crash(self) -> None:
        async with self.cluster.sqs(1) as sqs:
            await sqs.receive(self.name, most=1, wait=20)

    @asynccontextmanager
    async def consumer(self, prefetch: int) -> AsyncIterator[Receive]:
        held: dict[str, dict[str, Any]] = {}
        buffered: deque[dict[str, Any]] = deque()
        async with self.cluster.sqs(1) as sqs:

            async def extend() -> None:
                while True:
                    await asyncio.sleep(20)
                    if held:
                        entries = [
                            {"Id": str(n), "ReceiptHandle": one, "VisibilityTimeout": 30} for n, one in enumerate(held)
                        ]
                        async with self.cluster.sqs(1) as other:
                            await other.ask("ChangeMessageVisibilityBatch", self.name, Entries=entries)

            async def settle(message: dict[str, Any], is_done: bool) -> None:
                del held[message["ReceiptHandle"]]
                async with self.cluster.sqs(1) as other:
                    await (other.delete(self.name, message) if is_done else other.hide(self.name, message, 3))

            async def receive() -> Delivery:
                while not buffered:
                    buffered.extend(await sqs.receive(self.name, most=prefetch or 10, wait=20))
                    held.update((one["ReceiptHandle"], one) for one in buffered)
                message = buffered.popleft()
                return Delivery(
                    message["Body"].encode(), partial(settle, message, True), partial(settle, message, False)
                )

            extending = asyncio.create_task(extend())
            try:
                yield receive
            finally:
                extending.cancel()


APPLICATIONS = {"grpc": Application, "amqp": AmqpApplication, "transient": TransientApplication, "sqs": SqsApplication}
