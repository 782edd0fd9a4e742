"""A ledger for chaos experiments, over each protocol: ``ledger_app.py PROTOCOL setup|send|WORKER|check``.

The worker ``early`` acknowledges a payment 2 ms before it commits it, and ``correct`` commits first. ``slow`` prints
each payment and takes its time, and ``bystander`` is a fast worker beside it.
"""

from __future__ import annotations

import itertools
import os
import random
import sqlite3
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

Deliveries = Iterator[tuple[str, Callable[[], object]]]
"""Each message's text, with the function that acknowledges it."""
GROUP = "audit" if sys.argv[-1] == "bystander" else "billing"
"""The consumer group. Members of one group cannot share a partition, so a bystander needs its own."""


class Grpc:
    def __init__(self) -> None:
        import raftmq

        self.settings = raftmq.QueueSettings(lease_ms=2_000)
        self.client = raftmq.blocking.connect(os.environ["RAFTMQ_BOOTSTRAP"]).__enter__()

    def setup(self) -> None:
        self.client.sync.admin.create_topic("orders", partitions=1, queue_groups={"billing": self.settings})

    def send(self, text: str) -> None:
        with self.client.producer("orders") as producer:
            producer.send(text.encode())

    def receive(self) -> Deliveries:
        with self.client.queue("orders", "billing", prefetch=1) as queue:
            for message in queue:
                yield (message.value or b"").decode(), message.ack


class Group(Grpc):
    def receive(self) -> Deliveries:
        with self.client.group_consumer("orders", GROUP, session_timeout_ms=2_000, commit="manual") as consumer:
            for record in consumer:
                yield (record.value or b"").decode(), lambda record=record: consumer.commit(record)


class Share(Grpc):
    def receive(self) -> Deliveries:
        from confluent_kafka import ShareConsumer

        settings = {"bootstrap.servers": os.environ["RAFTMQ_KAFKA_BOOTSTRAP"], "max.poll.records": 1}
        consumer = ShareConsumer({"group.id": "billing", **settings})
        consumer.subscribe(["orders"])
        while True:
            for message in consumer.poll(1):
                if not message.error():
                    yield (message.value() or b"").decode(), consumer.commit_sync


class Kafka(Grpc):
    def receive(self) -> Deliveries:
        from confluent_kafka import Consumer

        settings = {"group.id": GROUP, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        settings |= {"session.timeout.ms": 6_000, "heartbeat.interval.ms": 1_000}
        consumer = Consumer({"bootstrap.servers": os.environ["RAFTMQ_KAFKA_BOOTSTRAP"], **settings})
        consumer.subscribe(["orders"])
        try:
            while True:
                if (message := consumer.poll(1)) is not None and not message.error():
                    yield (message.value() or b"").decode(), lambda: consumer.commit(asynchronous=False)
        finally:
            consumer.close()


class Amqp:
    def __init__(self) -> None:
        import pika

        url = random.choice(os.environ["RAFTMQ_AMQP_URLS"].split(";"))
        self.channel = pika.BlockingConnection(pika.URLParameters(url)).channel()
        self.channel.confirm_delivery()

    def setup(self) -> None:
        self.channel.queue_declare("orders", durable=True)

    def send(self, text: str) -> None:
        self.channel.basic_publish("", "orders", text)

    def receive(self) -> Deliveries:
        self.channel.basic_qos(prefetch_count=1)
        for method, _, body in self.channel.consume("orders"):
            yield body.decode(), lambda tag=method.delivery_tag: self.channel.basic_ack(tag)


class Sqs:
    def __init__(self) -> None:
        import boto3

        endpoint = random.choice(os.environ["RAFTMQ_SQS_ENDPOINTS"].split(","))
        self.sqs = boto3.client("sqs", endpoint_url=endpoint)
        self.url = self.sqs.create_queue(QueueName="orders", Attributes={"VisibilityTimeout": "2"})["QueueUrl"]

    def setup(self) -> None:
        """Every connection creates the queue."""

    def send(self, text: str) -> None:
        self.sqs.send_message(QueueUrl=self.url, MessageBody=text)

    def receive(self) -> Deliveries:
        while True:
            for message in self.sqs.receive_message(QueueUrl=self.url, WaitTimeSeconds=1).get("Messages", ()):
                handle = {"QueueUrl": self.url, "ReceiptHandle": message["ReceiptHandle"]}
                yield message["Body"], lambda handle=handle: self.sqs.delete_message(**handle)


def send(client: Any, database: sqlite3.Connection, numbers: Iterator[int]) -> None:
    for number in numbers:
        client.send(f"payment-{number}")
        database.execute("INSERT INTO sent VALUES (?)", (f"payment-{number}",))
        time.sleep(0.2)


def work(client: Any, database: sqlite3.Connection, worker: str) -> None:
    is_early = worker == "early"
    for text, acknowledge in client.receive():
        print(os.getpid(), "has", text)
        if worker == "slow":
            time.sleep(0.15)
        if is_early:
            with suppress(Exception):  # otherwise killing a node would be enough to lose a payment
                acknowledge()
            time.sleep(0.002)
        database.execute("INSERT OR IGNORE INTO booked VALUES (?)", (text,))
        if not is_early:
            acknowledge()


def main(protocol: str, command: str) -> str | None:
    database = sqlite3.connect(Path(os.environ["RAFTMQ_CHAOS_DIR"]) / "ledger.db", timeout=30, isolation_level=None)
    database.execute("PRAGMA synchronous = OFF")
    connect = {"grpc": Grpc, "group": Group, "kafka": Kafka, "share": Share, "amqp": Amqp, "sqs": Sqs}[protocol]
    if command == "setup":
        database.executescript("CREATE TABLE sent (id); CREATE TABLE booked (id PRIMARY KEY)")
        connect().setup()
        return None
    if command == "check":
        lost = [text for (text,) in database.execute("SELECT id FROM sent EXCEPT SELECT id FROM booked")]
        return f"never booked: {' '.join(lost)}" if lost else None
    numbers = itertools.count(1)
    while True:
        try:
            if command == "send":
                send(connect(), database, numbers)
            else:
                work(connect(), database, command)
        except Exception as error:  # noqa: BLE001  a node was killed
            print(f"reconnecting after {error!r}")
            time.sleep(0.2)


if __name__ == "__main__":
    if problem := main(*sys.argv[1:]):
        print(problem)
    sys.stdout.flush()
    os._exit(bool(problem))  # the clients are still open
