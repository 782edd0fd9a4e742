"""Stores what the newest releases have added to the formats on disk, and checks it after an upgrade."""

from __future__ import annotations

import asyncio
from collections import Counter

import confluent_kafka
import pika
from confluent_kafka import admin

import raftmq
from raftmq.config import NodeEntry

ALERT_AFTER_MS = 86_400_000
RECORDS = 10
SHARE_CONFIGS = {
    "share.auto.offset.reset": "earliest",
    "share.record.lock.duration.ms": "45000",
    "share.delivery.count.limit": "7",
}
STREAM = {"x-queue-type": "stream", "x-max-age": "10Y"}
HASHED_QUEUES = {"spread-a": "1", "spread-b": "2"}
FACTORS = {"raised": (1, 3), "lowered": (3, 1)}
"""The replication factors of two topics before and after a change, which needs cluster version 16."""


async def fill(client: raftmq.Client, node: NodeEntry, cluster_version: int) -> None:
    groups = {"batch": raftmq.QueueSettings(alert_after_ms=ALERT_AFTER_MS)}
    await client.admin.create_topic("nightly", partitions=1, queue_groups=groups)
    await client.admin.create_topic("shares", partitions=1)
    await _produce(client, "shares")
    await asyncio.to_thread(_fill_share_group, node)
    await asyncio.to_thread(_fill_amqp, node)
    for topic, (before, after) in FACTORS.items() if cluster_version >= 16 else ():
        groups = {"pdf:render": raftmq.QueueSettings()}
        await client.admin.create_topic(topic, partitions=2, replication_factor=before, queue_groups=groups)
        await _produce(client, topic)
        operation = await client.cluster.change_replication_factor(topic, after)
        await client.cluster.wait(operation.operation_id, timeout_ms=120_000)


async def check(client: raftmq.Client, node: NodeEntry, cluster_version: int) -> None:
    """Assert that everything is there which `fill` stored at `cluster_version`. This consumes some of it."""
    group, _ = await client.queues.describe_group("nightly", "batch")
    assert group.settings.alert_after_ms == ALERT_AFTER_MS
    await asyncio.to_thread(_check_share_group, node)
    await asyncio.to_thread(_check_amqp, node)
    for topic, (_, after) in FACTORS.items() if cluster_version >= 16 else ():
        async with client.consumer(topic, start="earliest", until="high_watermark") as consumer:
            assert sorted([int(record.value) async for record in consumer]) == list(range(RECORDS))
        partitions = (await client.admin.describe_topic(topic)).partitions
        assert [len(partition.replicas) for partition in partitions] == [after, after]
        await client.queues.describe_group(topic, "pdf:render")


async def _produce(client: raftmq.Client, topic: str) -> None:
    async with client.producer(topic) as producer:
        await producer.send_batch([raftmq.NewRecord(b"%d" % number) for number in range(RECORDS)])


def _kafka_settings(node: NodeEntry) -> dict[str, str]:
    return {"bootstrap.servers": f"{node.host}:{node.kafka_port}"}


def _join_share_group(node: NodeEntry) -> confluent_kafka.ShareConsumer:
    settings = _kafka_settings(node) | {"group.id": "sharers", "share.acknowledgement.mode": "explicit"}
    consumer = confluent_kafka.ShareConsumer(settings)
    consumer.subscribe(["shares"])
    return consumer


def _poll(consumer: confluent_kafka.ShareConsumer) -> list[confluent_kafka.Message]:
    for _ in range(90):
        if messages := list(consumer.poll(1)):
            return messages
    raise TimeoutError("the share group delivered nothing")


def _fill_share_group(node: NodeEntry) -> None:
    """Accept the even records, and release the odd ones."""
    operation = admin.AlterConfigOpType.SET
    entries = [admin.ConfigEntry(name, value, incremental_operation=operation) for name, value in SHARE_CONFIGS.items()]
    group = admin.ConfigResource(admin.ResourceType.GROUP, "sharers", incremental_configs=entries)
    client = admin.AdminClient(_kafka_settings(node))
    client.incremental_alter_configs([group])[group].result(60)
    consumer = _join_share_group(node)
    messages = _poll(consumer)
    assert len(messages) == RECORDS
    verdicts = confluent_kafka.AcknowledgeType
    for message in messages:
        consumer.acknowledge(message, verdicts.RELEASE if message.offset() % 2 else verdicts.ACCEPT)
    consumer.commit_sync(60)
    consumer.close()


def _check_share_group(node: NodeEntry) -> None:
    group = admin.ConfigResource(admin.ResourceType.GROUP, "sharers")
    client = admin.AdminClient(_kafka_settings(node))
    configs = client.describe_configs([group])[group].result(60)
    assert {name: configs[name].value for name in SHARE_CONFIGS} == SHARE_CONFIGS
    consumer = _join_share_group(node)
    values: list[int] = []
    while len(values) < RECORDS // 2:
        for message in _poll(consumer):
            values.append(int(message.value()))
            consumer.acknowledge(message, confluent_kafka.AcknowledgeType.ACCEPT)
    consumer.close()
    assert sorted(values) == list(range(1, RECORDS, 2))


def _connect_amqp(node: NodeEntry) -> pika.BlockingConnection:
    return pika.BlockingConnection(pika.ConnectionParameters(node.host, node.amqp_port))


def _publish_keys(channel: pika.adapters.blocking_connection.BlockingChannel) -> None:
    for number in range(RECORDS):
        channel.basic_publish("spread", f"key-{number}", b"%d" % number, pika.BasicProperties(delivery_mode=2))


def _fill_amqp(node: NodeEntry) -> None:
    with _connect_amqp(node) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("journal", durable=True, arguments=STREAM)
        for number in range(RECORDS):
            headers = {"x-stream-filter-value": "odd" if number % 2 else "even"}
            channel.basic_publish("", "journal", b"%d" % number, pika.BasicProperties(headers=headers))
        channel.exchange_declare("spread", "x-consistent-hash", durable=True)
        for queue, weight in HASHED_QUEUES.items():
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "spread", weight)
        _publish_keys(channel)


def _check_amqp(node: NodeEntry) -> None:
    with _connect_amqp(node) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        _publish_keys(channel)
        counts: Counter[tuple[str, bytes]] = Counter()
        for queue in HASHED_QUEUES:
            while (body := channel.basic_get(queue, auto_ack=True)[2]) is not None:
                counts[queue, body] += 1
        assert list(counts.values()) == [2] * RECORDS, "each key must still reach the queue that it reached before"

        channel.queue_declare("journal", durable=True, arguments=STREAM)
        channel.basic_qos(prefetch_count=RECORDS)
        arguments = {"x-stream-offset": 4, "x-stream-filter": "odd"}
        deliveries = channel.consume("journal", arguments=arguments, inactivity_timeout=60)
        assert [next(deliveries)[2] for _ in range(3)] == [b"5", b"7", b"9"]
