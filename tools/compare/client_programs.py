"""The first examples of the Python manual with their default settings, and the same with the other brokers' clients.

Each returns the microseconds of one operation: the CPU time of the client and the nodes, and the elapsed time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import islice

import raftmq
import raftmq.blocking
from raftmq.blocking import BlockingMessage
from raftmq.client import QueueMessage
from tools.compare.clients import amqp_client
from tools.compare.clients.kafka_client import Kafka
from tools.compare.clients.raftmq_client import count_records, create_topic, expect_drained
from tools.compare.cluster import TIMEOUT_S, Cluster, expect, expect_each_once, new_name, value_of

RECORDS = 100_000
MESSAGES = 20_000
PUBLISHES = 6_400
PUBLISHERS = 64
TOPICS = 3

Figures = tuple[float, float]


async def _topic_with(cluster: Cluster, records: int, partitions: int = 1) -> str:
    async with raftmq.connect(cluster.bootstrap("grpc")) as client:
        topic = await create_topic(client, partitions)
        async with client.producer(topic) as producer:
            for number in range(records):
                await producer.enqueue(value_of(number))
    return topic


# -- a group member, from its first record on --------------------------------------------------------------------------


async def member(cluster: Cluster) -> Figures:
    topic = await _topic_with(cluster, RECORDS, partitions=3)
    async with (
        raftmq.connect(cluster.bootstrap("grpc")) as client,
        client.consumer(topic, group=new_name(), start="earliest") as consumer,
    ):
        values = [(await anext(consumer)).value]
        with cluster.measure() as usage:
            async for record in consumer:
                values.append(record.value)
                if len(values) == RECORDS:
                    break
    expect_each_once(values, RECORDS)
    return usage.microseconds_each(RECORDS)


async def blocking_member(cluster: Cluster) -> Figures:
    topic = await _topic_with(cluster, RECORDS, partitions=3)
    with (
        raftmq.blocking.connect(cluster.bootstrap("grpc")) as client,
        client.consumer(topic, group=new_name(), start="earliest") as consumer,
    ):
        values = [next(consumer).value]
        with cluster.measure() as usage:
            values += [record.value for record in islice(consumer, RECORDS - 1)]
    expect_each_once(values, RECORDS)
    return usage.microseconds_each(RECORDS)


async def kafka_member(cluster: Cluster) -> Figures:
    kafka = Kafka(cluster)
    topic = kafka.create_topic(partitions=3)
    kafka.send_all(kafka.producer(), topic, map(value_of, range(RECORDS)))
    with kafka.consumer() as consumer:
        consumer.subscribe([topic])
        messages = iter(lambda: consumer.poll(TIMEOUT_S), None)
        values = [next(messages).value()]
        with cluster.measure() as usage:
            values += [message.value() for message in islice(messages, RECORDS - 1)]
    expect_each_once(values, RECORDS)
    return usage.microseconds_each(RECORDS)


# -- a worker, from its start until its acknowledgements are stored ----------------------------------------------------


async def _measure_worker(
    cluster: Cluster, work: Callable[[raftmq.Client, str, list[bytes | None]], Awaitable[None]]
) -> Figures:
    topic = await _topic_with(cluster, MESSAGES)
    values: list[bytes | None] = []
    async with raftmq.connect(cluster.bootstrap("grpc")) as client:
        with cluster.measure() as usage:
            await work(client, topic, values)
        await expect_drained(client, topic, "workers")
    expect_each_once(values, MESSAGES)
    return usage.microseconds_each(MESSAGES)


async def worker_loop(cluster: Cluster) -> Figures:
    async def work(client: raftmq.Client, topic: str, values: list[bytes | None]) -> None:
        async with client.queue(topic, "workers") as worker:
            async for message in worker:
                async with message:
                    values.append(message.value)
                if len(values) == MESSAGES:
                    break

    return await _measure_worker(cluster, work)


async def worker_run(cluster: Cluster) -> Figures:
    async def work(client: raftmq.Client, topic: str, values: list[bytes | None]) -> None:
        stop = asyncio.Event()

        async def handle(message: QueueMessage) -> None:
            values.append(message.value)
            if len(values) == MESSAGES:
                stop.set()

        async with client.queue(topic, "workers") as worker:
            await worker.run(handle, stop=stop)

    return await _measure_worker(cluster, work)


async def blocking_worker_run(cluster: Cluster) -> Figures:
    async def work(_client: raftmq.Client, topic: str, values: list[bytes | None]) -> None:
        def handle(message: BlockingMessage) -> None:
            values.append(message.value)
            if len(values) == MESSAGES:
                message.ack()
                worker.close()

        with client.queue(topic, "workers") as worker:
            worker.run(handle)

    with raftmq.blocking.connect(cluster.bootstrap("grpc")) as client:
        return await _measure_worker(cluster, work)


async def amqp_worker(cluster: Cluster) -> Figures:
    async with amqp_client.connect(cluster) as client:
        await client.send_all(range(MESSAGES))
        with cluster.measure() as usage:
            values = await client.work(MESSAGES)
    expect_each_once(values, MESSAGES)
    return usage.microseconds_each(MESSAGES)


# -- a producer that does not wait for each record ---------------------------------------------------------------------


async def blocking_enqueue(cluster: Cluster) -> Figures:
    topic = await _topic_with(cluster, 0)
    with raftmq.blocking.connect(cluster.bootstrap("grpc")) as client, client.producer(topic) as producer:
        producer.send(b"")
        with cluster.measure() as usage:
            for number in range(RECORDS):
                producer.enqueue(value_of(number))
            producer.flush()
        expect(producer.send(b"").offset == RECORDS + 1, "records are missing")
    return usage.microseconds_each(RECORDS)


async def kafka_enqueue(cluster: Cluster) -> Figures:
    kafka = Kafka(cluster)
    topic, producer = kafka.create_topic(), kafka.producer()
    kafka.send_all(producer, topic, [b""])
    with cluster.measure() as usage:
        kafka.send_all(producer, topic, map(value_of, range(RECORDS)))
    expect(kafka.count(topic) == RECORDS + 1, "records are missing")
    return usage.microseconds_each(RECORDS)


# -- tasks that each wait for their publish to a topic exchange --------------------------------------------------------


async def _measure_publishers(cluster: Cluster, publish: Callable[[int], Awaitable[object]]) -> Figures:
    async def publish_share(first: int) -> None:
        for number in range(first, PUBLISHES, PUBLISHERS):
            await publish(number)

    with cluster.measure() as usage:
        await asyncio.gather(*map(publish_share, range(PUBLISHERS)))
    return usage.microseconds_each(PUBLISHES)


async def publishers(cluster: Cluster) -> Figures:
    async with raftmq.connect(cluster.bootstrap("grpc")) as client:
        topics = [await create_topic(client) for _ in range(TOPICS)]
        await client.exchanges.declare(exchange := new_name(), "topic")
        for topic in topics:
            await client.exchanges.bind(exchange, topic=topic, routing_key="*")
        figures = await _measure_publishers(
            cluster, lambda number: client.publish(exchange, value_of(number), routing_key="orders")
        )
        expect([await count_records(client, topic) for topic in topics] == [PUBLISHES] * TOPICS, "records are missing")
    return figures


async def amqp_publishers(cluster: Cluster) -> Figures:
    async with amqp_client.connect(cluster, topic_queues=TOPICS) as client:
        figures = await _measure_publishers(cluster, client.send)
        expect(await client.count() == PUBLISHES, "messages are missing")
    return figures
