"""The part of ``make test`` that runs on three real nodes: the usual client of each protocol sends and receives.

Keep it short, and independent of the machine's speed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing

import boto3
import confluent_kafka
import pika
import pytest
from botocore.config import Config

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.config import ClusterConfig
from raftmq.testing.cluster_launcher import HOST, entry
from tests.integration.clusters import end, free_ports

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated"),
    pytest.mark.quick,
]

TIMEOUT_S = 240


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    folder = tmp_path_factory.mktemp("smoke")
    ports = iter(free_ports(18))
    entries = tuple(
        entry(node, folder, (client, peer, http), kafka_port=kafka, amqp_port=amqp, sqs_port=sqs)
        for node, (client, peer, http, kafka, amqp, sqs) in enumerate(zip(*[ports] * 6, strict=True), start=1)
    )
    cluster = LocalCluster(ClusterConfig(cluster="smoke", nodes=entries))

    async def start() -> None:
        await cluster.start_all()
        await cluster.wait_ready(timeout=TIMEOUT_S)

    try:
        asyncio.run(start())
        yield cluster
    finally:
        asyncio.run(end(cluster))


def test_kafka_client_produces_and_consumes_a_record(nodes: LocalCluster) -> None:
    with raftmq.blocking.connect(nodes.bootstrap) as client:
        client.sync.admin.create_topic("clicks", partitions=1, timeout_ms=TIMEOUT_S * 1000)
    settings = {"bootstrap.servers": f"{HOST}:{nodes.config.nodes[0].kafka_port}"}
    producer = confluent_kafka.Producer(settings | {"enable.idempotence": True})
    producer.produce("clicks", b"click")
    assert producer.flush(TIMEOUT_S) == 0
    with closing(confluent_kafka.Consumer(settings | {"group.id": "all", "auto.offset.reset": "earliest"})) as consumer:
        consumer.subscribe(["clicks"])
        while (message := consumer.poll(1)) is None or message.error():
            pass
        assert (message.offset(), message.value()) == (0, b"click")


def test_amqp_client_publishes_and_consumes_a_message(nodes: LocalCluster) -> None:
    timeouts = {"socket_timeout": TIMEOUT_S, "stack_timeout": TIMEOUT_S, "heartbeat": 0}
    with pika.BlockingConnection(pika.ConnectionParameters(HOST, nodes.config.nodes[1].amqp_port, **timeouts)) as amqp:
        channel = amqp.channel()
        channel.confirm_delivery()
        channel.queue_declare("jobs", durable=True)
        channel.basic_publish("", "jobs", b"job", mandatory=True)
        delivery, _, body = next(channel.consume("jobs"))
        channel.basic_ack(delivery.delivery_tag)
    assert body == b"job"


def test_sqs_client_sends_and_receives_a_message(nodes: LocalCluster) -> None:
    sqs = boto3.client(
        "sqs",
        endpoint_url=f"http://{HOST}:{nodes.config.nodes[2].sqs_port}",
        region_name="us-east-1",
        aws_access_key_id="unused",
        aws_secret_access_key="unused",
        config=Config(proxies={}, defaults_mode="legacy", read_timeout=TIMEOUT_S),
    )
    with closing(sqs):
        queue = sqs.create_queue(QueueName="mails")["QueueUrl"]
        sqs.send_message(QueueUrl=queue, MessageBody="mail")
        while not (messages := sqs.receive_message(QueueUrl=queue, WaitTimeSeconds=20).get("Messages")):
            pass
        sqs.delete_message(QueueUrl=queue, ReceiptHandle=messages[0]["ReceiptHandle"])
    assert messages[0]["Body"] == "mail"


async def test_grpc_client_produces_and_consumes_across_a_leader_kill(nodes: LocalCluster) -> None:
    async with raftmq.connect(nodes.bootstrap) as client:
        await client.admin.create_topic("orders", partitions=1, timeout_ms=TIMEOUT_S * 1000)
        async with client.producer("orders", delivery_timeout_ms=TIMEOUT_S * 1000) as producer:
            await producer.send(b"before")
            victim = (await client.admin.describe_topic("orders")).partitions[0].leader or nodes.nodes[0]
            await nodes.kill(victim)
            try:
                await producer.send(b"after")
                async with client.consumer("orders", start="earliest") as consumer:
                    assert [(await anext(consumer)).value for _ in range(2)] == [b"before", b"after"]
            finally:
                await nodes.start(victim)
                await nodes.wait_ready(timeout=TIMEOUT_S)
