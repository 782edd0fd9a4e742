"""confluent-kafka, for Kafka and for raftmq's Kafka port."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from functools import cached_property
from itertools import batched
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from tenacity import retry, retry_if_exception_type, retry_if_result, stop_after_delay, wait_fixed

from tools.compare.clients import Client
from tools.compare.cluster import NODES, TIMEOUT_S, Cluster, expect, new_name, value_of

poll_until_true = retry(
    retry=retry_if_result(lambda is_true: not is_true) | retry_if_exception_type(KafkaException),
    wait=wait_fixed(0.02),
    stop=stop_after_delay(TIMEOUT_S),
)


class Kafka:
    """Makes the clients and topics of one cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._servers: dict[str, Any] = {"bootstrap.servers": cluster.bootstrap("kafka")}
        self._failures: list[KafkaError] = []
        self.admin = AdminClient(self._servers)

    def create_topics(self, names: list[str], partitions: int = 1) -> None:
        """Return when all replicas are in sync."""

        def is_in_sync() -> bool:
            topics = self.admin.list_topics(timeout=TIMEOUT_S).topics
            in_sync = [
                len(partition.isrs)
                for name in names
                if name in topics
                for partition in topics[name].partitions.values()
            ]
            return in_sync == [NODES] * (partitions * len(names))

        poll_until_true(lambda: len(self.admin.list_topics(timeout=TIMEOUT_S).brokers) == NODES)()
        wanted = [NewTopic(name, partitions, NODES) for name in names]
        for created in self.admin.create_topics(wanted, operation_timeout=TIMEOUT_S).values():
            created.result()
        poll_until_true(is_in_sync)()

    def create_topic(self, partitions: int = 1) -> str:
        self.create_topics([topic := new_name()], partitions)
        return topic

    def producer(self, settings: dict[str, Any] | None = None) -> Producer:
        return Producer(self._servers | {"acks": "all", "enable.idempotence": True} | (settings or {}))

    @contextmanager
    def consumer(self) -> Iterator[Consumer]:
        """By default, a consumer stops fetching for a second whenever its buffer is full, which flatters raftmq."""
        settings = self._servers | {
            "group.id": new_name(),
            "auto.offset.reset": "earliest",
            "fetch.queue.backoff.ms": 10,
        }
        with closing(Consumer(settings)) as consumer:
            yield consumer

    def send_all(self, producer: Producer, topic: str, values: Iterable[bytes]) -> None:
        for value in values:
            while True:
                try:
                    producer.produce(topic, value, on_delivery=self.note_delivery)
                    break
                except BufferError:
                    producer.poll(0.1)
            producer.poll(0)
        self.flush(producer)

    def note_delivery(self, error: KafkaError | None, _message: object) -> None:
        if error is not None:
            self._failures.append(error)

    def flush(self, producer: Producer) -> None:
        expect(not producer.flush(TIMEOUT_S) and not self._failures, f"records were not sent: {self._failures[:1]}")

    def count(self, topic: str, partitions: int = 1) -> int:
        with self.consumer() as consumer:
            return sum(
                consumer.get_watermark_offsets(TopicPartition(topic, partition), TIMEOUT_S)[1]
                for partition in range(partitions)
            )


@asynccontextmanager
async def connect(cluster: Cluster) -> AsyncIterator[KafkaClient]:
    with closing(KafkaClient(Kafka(cluster))) as client:
        yield client


class KafkaClient(Client):
    def __init__(self, kafka: Kafka) -> None:
        self._kafka = kafka
        self._topic = kafka.create_topic()
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True

    @cached_property
    def _producer(self) -> Producer:
        return self._kafka.producer()

    @cached_property
    def _prompt_producer(self) -> Producer:
        """By default a record waits 5 ms for others, which nobody wants who waits for that record."""
        return self._kafka.producer({"linger.ms": 0})

    @cached_property
    def _polled_producer(self) -> Producer:
        """Callbacks run only within ``poll``, which a thread must call if an event loop waits for them."""
        producer = self._prompt_producer

        def poll() -> None:
            while not self._is_closed:
                producer.poll(0.1)

        threading.Thread(target=poll).start()
        return producer

    async def send_all(self, numbers: range) -> None:
        self._kafka.send_all(self._producer, self._topic, map(value_of, numbers))

    async def send(self, number: int) -> None:
        loop = asyncio.get_running_loop()
        delivered: asyncio.Future[KafkaError | None] = loop.create_future()

        def on_delivery(error: KafkaError | None, _message: object) -> None:
            loop.call_soon_threadsafe(delivered.set_result, error)

        self._polled_producer.produce(self._topic, value_of(number), on_delivery=on_delivery)
        if (error := await delivered) is not None:
            raise KafkaException(error)

    async def send_alone(self, number: int) -> None:
        self._kafka.send_all(self._prompt_producer, self._topic, [value_of(number)])

    def prepare_batches(self, numbers: range) -> Callable[[], Awaitable[None]]:
        messages: Iterator[dict[str, Any]] = ({"value": value_of(number)} for number in numbers)
        batches = list(map(list, batched(messages, 10_000, strict=False)))
        producer = self._producer

        async def send() -> None:
            for batch in batches:
                while producer.produce_batch(self._topic, batch, on_delivery=self._kafka.note_delivery) < len(batch):
                    batch = [message for message in batch if message.pop("_error", None)]  # The buffer was full.
                    producer.poll(0.1)
                producer.poll(0)
            self._kafka.flush(producer)

        return send

    async def count(self) -> int:
        return self._kafka.count(self._topic)

    async def read(self, count: int) -> list[bytes | None]:
        values: list[bytes | None] = []
        with self._kafka.consumer() as consumer:
            consumer.assign([TopicPartition(self._topic, 0, 0)])
            while len(values) < count:
                messages = consumer.consume(min(500, count - len(values)), TIMEOUT_S)
                expect(messages, f"only {len(values)} of {count} records arrived")
                values += [message.value() for message in messages]
        return values
