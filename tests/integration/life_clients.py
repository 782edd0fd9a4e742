"""An application that keeps sending and receiving numbers through gRPC, Kafka, AMQP and SQS, as the user "billing".

Each round makes new connections with the files as they are then. The program prints a line for each number that was
confirmed or received, and for each error. Its argument is `Settings` as JSON. It stops sending on SIGUSR1.
"""

import asyncio
import json
import os
import signal
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import count

import boto3
import confluent_kafka
import pika
from botocore.config import Config

import raftmq

PAUSE_S = 0.5
WAIT_S = 1
TIMEOUT_S = 60


@dataclass
class Settings:
    hosts: list[str]
    password: str
    key: dict[str, str]
    ca: str
    bundle: str


def report(*words: object) -> None:
    os.write(1, f"{' '.join(map(str, words))}\n".encode())


def use_grpc(settings: Settings, host: str, number: str) -> None:
    async def run() -> None:
        async with raftmq.connect(f"{host}:9401", tls=settings.bundle) as client:
            if number:
                async with client.producer("shop-grpc") as producer:
                    await producer.send(number.encode())
                report("grpc sent", number)
            async with client.queue("shop-grpc", "billing") as worker:
                with suppress(TimeoutError):
                    async with asyncio.timeout(WAIT_S):
                        async for message in worker:
                            report("grpc received", message.value.decode())
                            await message.ack()

    asyncio.run(run())


def use_kafka(settings: Settings, host: str, number: str) -> None:
    config = {
        "bootstrap.servers": f"{host}:9701",
        "security.protocol": "SASL_SSL",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "billing",
        "sasl.password": settings.password,
        "ssl.ca.location": settings.ca,
    }
    if number:
        producer = confluent_kafka.Producer(config)
        results = []
        producer.produce("shop-kafka", number.encode(), on_delivery=lambda error, _: results.append(error))
        producer.flush(TIMEOUT_S)
        assert results == [None], results
        report("kafka sent", number)
    with closing(confluent_kafka.Consumer(config | {"group.id": "audit", "auto.offset.reset": "earliest"})) as consumer:
        consumer.assign([confluent_kafka.TopicPartition("shop-kafka", partition) for partition in range(3)])
        for message in consumer.consume(100, WAIT_S):
            assert not message.error(), message.error()
            report("kafka received", message.value().decode())


def use_amqp(settings: Settings, host: str, number: str) -> None:
    tls = pika.SSLOptions(ssl.create_default_context(cafile=settings.ca), host)
    credentials = pika.PlainCredentials("billing", settings.password)
    parameters = pika.ConnectionParameters(
        host, 9801, "/", credentials, ssl_options=tls, socket_timeout=TIMEOUT_S, stack_timeout=TIMEOUT_S
    )
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("shop-amqp", durable=True)
        if number:
            channel.basic_publish("", "shop-amqp", number.encode(), mandatory=True)
            report("amqp sent", number)
        while (delivery := channel.basic_get("shop-amqp"))[0] is not None:
            report("amqp received", delivery[2].decode())
            channel.basic_ack(delivery[0].delivery_tag)


def use_sqs(settings: Settings, host: str, number: str) -> None:
    once = Config(retries={"total_max_attempts": 1}, proxies={})
    endpoint = f"https://{host}:9901"
    with closing(
        boto3.client("sqs", "us-east-1", endpoint_url=endpoint, verify=settings.ca, config=once, **settings.key)
    ) as sqs:
        url = sqs.create_queue(QueueName="shop-sqs", Attributes={"VisibilityTimeout": "5"})["QueueUrl"]
        if number:
            sqs.send_message(QueueUrl=url, MessageBody=number)
            report("sqs sent", number)
        for message in sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10).get("Messages", ()):
            report("sqs received", message["Body"])
            sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])


def keep_using(use: Callable[[Settings, str, str], None], settings: Settings, is_draining: threading.Event) -> None:
    """Run rounds on each host in turn. A host that refuses connections is skipped, as by a load balancer."""
    for number in count():
        host = settings.hosts[number % len(settings.hosts)]
        if not is_listening(host):
            continue
        try:
            use(settings, host, "" if is_draining.is_set() else str(number))
        except Exception as error:  # noqa: BLE001  the test decides when errors are allowed
            report(use.__name__.removeprefix("use_"), "failed", repr(error).replace("\n", " "))


def is_listening(host: str) -> bool:
    time.sleep(PAUSE_S)
    with suppress(OSError), socket.create_connection((host, 9901), TIMEOUT_S):
        return True
    return False


def main() -> None:
    settings = Settings(**json.loads(sys.argv[1]))
    is_draining = threading.Event()
    signal.signal(signal.SIGUSR1, lambda *_: is_draining.set())
    for use in (use_grpc, use_kafka, use_amqp, use_sqs):
        threading.Thread(target=keep_using, args=(use, settings, is_draining), daemon=True).start()
    threading.Event().wait()


if __name__ == "__main__":
    main()
