"""Checks what release 0.6.0 added: a share group, a stream, a consistent-hash exchange and an alert threshold."""

from __future__ import annotations

import asyncio
import collections
import time

import confluent_kafka
import confluent_kafka.admin
import pika

import raftmq
from tests.support.integration.released_archives import HOST, KAFKA, NODE


def amqp() -> pika.BlockingConnection:
    return pika.BlockingConnection(pika.ConnectionParameters(HOST, NODE["amqp_port"]))


def share_group() -> None:
    group = confluent_kafka.admin.ConfigResource(confluent_kafka.admin.ResourceType.GROUP, "sharers")
    client = confluent_kafka.admin.AdminClient({"bootstrap.servers": KAFKA})
    configs = client.describe_configs([group])[group].result(60)
    assert [configs[name].value for name in ("share.record.lock.duration.ms", "share.delivery.count.limit")] == [
        "45000",
        "7",
    ]
    consumer = confluent_kafka.ShareConsumer({"bootstrap.servers": KAFKA, "group.id": "sharers"})
    consumer.subscribe(["shares"])
    found, deadline = [], time.monotonic() + 90
    while len(found) < 5 and time.monotonic() < deadline:
        found += [message.value() for message in consumer.poll(1)]
    consumer.close()
    assert sorted(found) == [b"1", b"3", b"5", b"7", b"9"]


def stream() -> None:
    with amqp() as connection:
        channel, found = connection.channel(), []
        channel.queue_declare("journal", durable=True, arguments={"x-queue-type": "stream", "x-max-age": "10Y"})
        channel.basic_qos(prefetch_count=50)
        for method, _, body in channel.consume(
            "journal", arguments={"x-stream-offset": 10, "x-stream-filter": "odd"}, inactivity_timeout=20
        ):
            if method is None or len(found := [*found, body]) == 5:
                break
        assert found == [b"11", b"13", b"15", b"17", b"19"]


def hash_exchange() -> None:
    with amqp() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for n in range(30):
            channel.basic_publish("spread", f"key-{n}", b"key-%d" % n)
        counts = collections.Counter()
        for queue in ("spread-a", "spread-b"):
            while (body := channel.basic_get(queue, auto_ack=True)[2]) is not None:
                counts[queue, body] += 1
        assert list(counts.values()) == [2] * 30
        channel.exchange_delete("spread")


async def check(client: raftmq.Client) -> None:
    for step in (share_group, stream, hash_exchange):
        await asyncio.to_thread(step)
    group, _ = await client.queues.describe_group("nightly", "batch")
    assert group.settings.alert_after_ms == 86_400_000
    for topic in ("nightly", "shares", "journal", "spread-a", "spread-b"):
        await client.admin.delete_topic(topic)
