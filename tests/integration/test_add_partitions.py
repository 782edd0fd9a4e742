"""A topic gets more partitions under load. No client is reopened, and each record is read once."""

from __future__ import annotations

import asyncio
import threading
from collections import defaultdict
from collections.abc import AsyncIterable, Awaitable, Callable
from contextlib import AsyncExitStack

import pytest
from confluent_kafka import Consumer as KafkaConsumer

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from tests.integration.workload import until
from tests.support.integration.kafka import settings

pytestmark = pytest.mark.integration

TOPIC = "growing"
BEFORE = 2
AFTER = 6


class Reading:
    """Offsets in the order in which a reader, or all members of a group, got them, by partition."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.seen: dict[int, list[int]] = defaultdict(list)

    @property
    def count(self) -> int:
        return sum(map(len, list(self.seen.values())))

    async def read(self, records: AsyncIterable[raftmq.ConsumedRecord]) -> None:
        async for record in records:
            self.seen[record.partition].append(record.offset)

    async def work(self, worker: raftmq.QueueWorker) -> None:
        async for message in worker:
            async with message:
                self.seen[message.partition].append(message.offset)

    def poll(self, cluster: LocalCluster, stopping: threading.Event) -> None:
        """Consume with a Kafka client."""
        options = {
            "group.id": "kafka",
            "auto.offset.reset": "latest",
            "auto.commit.interval.ms": 100,
            "topic.metadata.refresh.interval.ms": 500,
        }
        consumer = KafkaConsumer(settings(cluster) | options)
        consumer.subscribe([TOPIC])
        try:
            while not stopping.is_set():
                message = consumer.poll(0.1)
                if message is not None and message.error() is None:
                    self.seen[message.partition()].append(message.offset())
        finally:
            consumer.close()


async def test_each_record_is_read_once_when_partitions_are_added_under_load(cluster: LocalCluster) -> None:
    async with raftmq.connect(cluster.bootstrap) as client, AsyncExitStack() as stack:
        await client.admin.create_topic(TOPIC, partitions=BEFORE)
        await client.groups.commit_offsets("kafka", {(TOPIC, partition): 0 for partition in range(BEFORE)})
        producer = await stack.enter_async_context((await _connect(stack, cluster)).producer(TOPIC))
        alone, group, queue, kafka = readings = [Reading(name) for name in ("alone", "group", "queue", "kafka")]
        tasks = await _open(stack, cluster, alone, group, queue)
        stopping = threading.Event()
        polling = asyncio.create_task(asyncio.to_thread(kafka.poll, cluster, stopping))
        sent = 0

        async def send(count: int) -> None:
            nonlocal sent
            for number in range(sent, sent + count):
                await producer.enqueue(b"%d" % number, key=b"%d" % (number % 200))
            sent += count
            await producer.flush()

        def all_read() -> Callable[[], Awaitable[bool]]:
            async def have_read() -> bool:
                broken = [task for task in (*tasks, polling) if task.done()]
                assert not broken, broken
                return all(reading.count >= sent for reading in readings)

            return have_read

        try:
            await send(400)
            await until(all_read())
            growing = asyncio.create_task(client.admin.alter_topic(TOPIC, partitions=AFTER))
            while not growing.done():
                await send(50)
            assert len((await growing).partitions) == AFTER
            while not await _all_partitions_have_records(client):
                await send(50)
            await until(all_read())
        finally:
            stopping.set()
            await asyncio.gather(polling, return_exceptions=True)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        ends = {bounds.partition: list(range(bounds.high_watermark)) for bounds in await client.list_offsets(TOPIC)}
        for reading in (alone, group, kafka):
            assert reading.seen == ends, reading.name
        assert {partition: sorted(offsets) for partition, offsets in queue.seen.items()} == ends
        assert sum(map(len, ends.values())) == sent


async def _connect(stack: AsyncExitStack, cluster: LocalCluster) -> raftmq.Client:
    """A separate client, so that it does not learn of new partitions through another one."""
    return await stack.enter_async_context(raftmq.connect(cluster.bootstrap))


async def _open(
    stack: AsyncExitStack, cluster: LocalCluster, alone: Reading, group: Reading, queue: Reading
) -> list[asyncio.Task[None]]:
    """Start all readers at the end of the topic, which is empty."""
    reader = await stack.enter_async_context((await _connect(stack, cluster)).consumer(TOPIC, start="latest"))
    tasks = [asyncio.create_task(alone.read(reader))]
    for _ in range(2):
        member = (await _connect(stack, cluster)).consumer(TOPIC, group="group", start="latest")
        tasks.append(asyncio.create_task(group.read(await stack.enter_async_context(member))))
    for _ in range(2):
        worker = (await _connect(stack, cluster)).queue(TOPIC, "workers")
        tasks.append(asyncio.create_task(queue.work(await stack.enter_async_context(worker))))
    return tasks


async def _all_partitions_have_records(client: raftmq.Client) -> bool:
    return all(bounds.high_watermark for bounds in await client.list_offsets(TOPIC))
