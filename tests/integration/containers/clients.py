"""Sends and receives through gRPC, Kafka, AMQP and SQS as the user "admin", and logs in to the console.

The argument is `Settings` as JSON. Each run adds a record to every partition of two topics, and expects those of all
earlier runs to be there still.
"""

import asyncio
import json
import ssl
import sys
import urllib.request
from dataclasses import dataclass

import boto3
import confluent_kafka
import pika

import raftmq

PARTITIONS = 3


@dataclass
class Settings:
    runs: list[str]
    """The names of all runs so far. The last one is this run."""
    password: str
    key: dict[str, str]
    grpc: str
    kafka: str
    amqp: str
    sqs: str
    console: str = ""
    ca: str | None = None
    certificate: str | None = None
    """A client certificate with its key, for a gRPC port that requires one."""

    @property
    def scheme(self) -> str:
        return "https" if self.ca else "http"

    @property
    def expected(self) -> set[tuple[int, bytes]]:
        return {(partition, run.encode()) for partition in range(PARTITIONS) for run in self.runs}


async def use_grpc(settings: Settings) -> None:
    tls = raftmq.Tls(settings.ca, settings.certificate, settings.certificate) if settings.ca else None
    async with raftmq.connect(settings.grpc, tls=tls, user="admin", password=settings.password) as client:
        for topic in ("by-grpc", "by-kafka"):
            await client.admin.create_topic(topic, partitions=PARTITIONS, exist_ok=True)
        async with client.producer("by-grpc") as producer:
            for partition in range(PARTITIONS):
                await producer.send(settings.runs[-1].encode(), partition=partition)
        missing = settings.expected
        async with client.consumer("by-grpc", start="earliest") as consumer:
            async for record in consumer:
                missing.discard((record.partition, record.value))
                if not missing:
                    break


def use_kafka(settings: Settings) -> None:
    config = {
        "bootstrap.servers": settings.kafka,
        "security.protocol": "SASL_SSL" if settings.ca else "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "admin",
        "sasl.password": settings.password,
    } | ({"ssl.ca.location": settings.ca} if settings.ca else {})
    producer = confluent_kafka.Producer(config)
    for partition in range(PARTITIONS):
        producer.produce("by-kafka", settings.runs[-1].encode(), partition=partition)
    assert producer.flush(90) == 0, "Kafka records were not acknowledged"
    consumer = confluent_kafka.Consumer(config | {"group.id": settings.runs[-1], "auto.offset.reset": "earliest"})
    consumer.subscribe(["by-kafka"])
    missing = settings.expected
    while missing:
        message = consumer.poll(90)
        assert message is not None, f"Kafka records are missing: {missing}"
        missing.discard((message.partition(), message.value()))
    consumer.close()


def use_amqp(settings: Settings) -> None:
    host, port = settings.amqp.split(":")
    tls = pika.SSLOptions(ssl.create_default_context(cafile=settings.ca), host) if settings.ca else None
    credentials = pika.PlainCredentials("admin", settings.password)
    with pika.BlockingConnection(pika.ConnectionParameters(host, port, "/", credentials, ssl_options=tls)) as link:
        channel = link.channel()
        channel.confirm_delivery()
        channel.queue_declare("by-amqp", durable=True)
        channel.basic_publish("", "by-amqp", settings.runs[-1].encode())
        delivery, _, body = next(channel.consume("by-amqp", inactivity_timeout=90))
        assert body == settings.runs[-1].encode(), body
        channel.basic_ack(delivery.delivery_tag)


def use_sqs(settings: Settings) -> None:
    endpoint = f"{settings.scheme}://{settings.sqs}"
    sqs = boto3.client("sqs", "us-east-1", endpoint_url=endpoint, verify=settings.ca, **settings.key)
    url = sqs.create_queue(QueueName="by-sqs")["QueueUrl"]
    sqs.send_message(QueueUrl=url, MessageBody=settings.runs[-1])
    (message,) = sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"]
    assert message["Body"] == settings.runs[-1], message
    sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])


def use_console(settings: Settings) -> None:
    tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=settings.ca))
    browser = urllib.request.build_opener(tls, urllib.request.HTTPCookieProcessor())

    def post(path: str, **fields: str) -> dict[str, object]:
        url = f"{settings.scheme}://{settings.console}/api/{path}"
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(url, json.dumps(fields).encode(), headers)
        answer: dict[str, object] = json.load(browser.open(request))
        return answer

    assert b"<script" in browser.open(f"{settings.scheme}://{settings.console}/").read()
    assert post("session")["needsLogin"]
    post("login", user="admin", password=settings.password)
    assert "by-kafka" in str(post("Admin/ListTopics"))


def main() -> None:
    settings = Settings(**json.loads(sys.argv[1]))
    asyncio.run(use_grpc(settings))
    use_kafka(settings)
    use_amqp(settings)
    use_sqs(settings)
    if settings.console:
        use_console(settings)


if __name__ == "__main__":
    main()
