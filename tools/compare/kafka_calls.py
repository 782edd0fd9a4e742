"""Single calls of Kafka's protocol, made with confluent-kafka. Each returns milliseconds of elapsed time."""

from __future__ import annotations

import time

from confluent_kafka import TopicPartition

from tools.compare.clients.kafka_client import Kafka, poll_until_true
from tools.compare.cluster import TIMEOUT_S, Cluster, expect, new_name, value_of

TOPICS = 1_000
RECORDS = 300_000
LATER_LOOKUPS = 20


async def delete_topics(cluster: Cluster) -> tuple[float]:
    """Delete topics that hold a record each, until they are no longer listed. The figure is for one topic."""
    kafka = Kafka(cluster)
    kafka.create_topics(names := [new_name() for _ in range(TOPICS)])
    producer = kafka.producer()
    producer.list_topics(timeout=TIMEOUT_S)
    for name in names:
        producer.produce(name, b"", on_delivery=kafka.note_delivery)
    kafka.flush(producer)
    del producer
    with cluster.measure() as usage:
        for deleted in kafka.admin.delete_topics(names, operation_timeout=TIMEOUT_S).values():
            deleted.result()
        poll_until_true(lambda: kafka.admin.list_topics(timeout=TIMEOUT_S).topics.keys().isdisjoint(names))()
    return (1000 * usage.elapsed_s / TOPICS,)


async def look_up_by_time(cluster: Cluster) -> tuple[float, float]:
    """Return the time of a first lookup near the end of a partition, and that of later ones anywhere."""
    kafka = Kafka(cluster)
    topic, producer = kafka.create_topic(), kafka.producer({"queue.buffering.max.messages": RECORDS})
    first_ms = time.time_ns() // 1_000_000 - RECORDS
    for number in range(RECORDS):
        producer.produce(topic, value_of(number), timestamp=first_ms + number, on_delivery=kafka.note_delivery)
    kafka.flush(producer)

    def look_up(offset: int) -> float:
        began_s = time.perf_counter()
        [found] = consumer.offsets_for_times([TopicPartition(topic, 0, first_ms + offset)], TIMEOUT_S)
        expect(found.offset == offset, f"a lookup found offset {found.offset} instead of {offset}")
        return 1000 * (time.perf_counter() - began_s)

    with kafka.consumer() as consumer:
        consumer.get_watermark_offsets(TopicPartition(topic, 0), TIMEOUT_S)
        first = look_up(RECORDS - 7)
        return first, sum(look_up(number * 7919 % RECORDS) for number in range(1, LATER_LOOKUPS + 1)) / LATER_LOOKUPS
