"""raftmq's asynchronous client."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import batched

import raftmq
from raftmq.client import NewRecord, Producer, QueueMessage
from raftmq.testing.cluster_launcher import wait_in_sync
from tools.compare.clients import WINDOW, QueueClient
from tools.compare.cluster import Cluster, expect, new_name, value_of

BATCH_RECORDS = 1_900
"""This many records fit the producer's default batch size."""


async def create_topic(client: raftmq.Client, partitions: int = 1) -> str:
    """Return the name of a new topic whose replicas are all in sync."""
    await client.admin.create_topic(topic := new_name(), partitions=partitions)
    await wait_in_sync(client, topic)
    return topic


async def count_records(client: raftmq.Client, topic: str) -> int:
    return sum(partition.high_watermark for partition in await client.list_offsets(topic))


async def expect_drained(client: raftmq.Client, topic: str, group: str) -> None:
    _, partitions = await client.queues.describe_group(topic, group)
    expect(not any(counts.backlog for counts in partitions), "acknowledged messages are still in the queue")


@asynccontextmanager
async def connect(cluster: Cluster) -> AsyncIterator[RaftmqClient]:
    async with raftmq.connect(cluster.bootstrap("grpc")) as client:
        topic = await create_topic(client)
        async with client.producer(topic) as producer:
            yield RaftmqClient(client, topic, producer)


class RaftmqClient(QueueClient):
    def __init__(self, client: raftmq.Client, topic: str, producer: Producer) -> None:
        self._client = client
        self._topic = topic
        self._producer = producer

    async def send_all(self, numbers: range) -> None:
        for number in numbers:
            await self._producer.enqueue(value_of(number))
        await self._producer.flush()

    async def send(self, number: int) -> None:
        await self._producer.send(value_of(number))

    def prepare_batches(self, numbers: range) -> Callable[[], Awaitable[None]]:
        records = (NewRecord(value_of(number)) for number in numbers)
        batches = list(batched(records, BATCH_RECORDS, strict=False))

        async def send() -> None:
            for batch in batches:
                await self._producer.enqueue_batch(batch)
            await self._producer.flush()

        return send

    async def count(self) -> int:
        return await count_records(self._client, self._topic)

    async def read(self, count: int) -> list[bytes | None]:
        async with self._client.consumer(self._topic, start="earliest", until="high_watermark") as consumer:
            return [record.value async for record in consumer]

    async def work(self, count: int) -> list[bytes | None]:
        values: list[bytes | None] = []
        stop = asyncio.Event()

        async def handle(message: QueueMessage) -> None:
            values.append(message.value)
            if len(values) == count:
                stop.set()

        async with self._client.queue(self._topic, "workers", prefetch=WINDOW) as worker:
            await worker.run(handle, concurrency=WINDOW, stop=stop)
        await expect_drained(self._client, self._topic, "workers")
        return values
