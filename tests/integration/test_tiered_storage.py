"""Clients of all four protocols read a topic whose records are in a real S3 server."""

from __future__ import annotations

import asyncio
import secrets
from pathlib import Path

import boto3
import pika
import pytest
from aiohttp import ClientSession
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.config.models import TieredStorage
from raftmq.errors import PreconditionFailed
from raftmq.node.backup import offline_reader
from raftmq.server.observe.metrics import CATALOGUE
from raftmq.testing.cluster_launcher import HOST, entry, make_config_for_nodes, running_cluster
from raftmq.testing.seaweedfs import BUCKET, READER_KEY_ID, SeaweedFs
from tests.cli.conftest import Command, raftmq_command
from tests.integration.clusters import free_ports
from tests.support.integration.kafka import configure_group, settle, share_consumer

__all__ = ["raftmq_command"]
pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated")]

TOPIC = "orders"
VALUES = [b"%02000d" % number for number in range(40)]


def create_through_kafka(port: int) -> None:
    admin = AdminClient({"bootstrap.servers": f"{HOST}:{port}", "enable.metrics.push": False})
    config = {"remote.storage.enable": "true", "local.retention.bytes": "4000"}
    admin.create_topics([NewTopic(TOPIC, 1, config=config)])[TOPIC].result()


def read_kafka(port: int) -> list[bytes]:
    consumer = Consumer({"bootstrap.servers": f"{HOST}:{port}", "group.id": "g", "enable.metrics.push": False})
    try:
        consumer.assign([TopicPartition(TOPIC, 0, 0)])
        return [message.value() for message in consumer.consume(len(VALUES), timeout=40)]
    finally:
        consumer.close()


def read_share_group(port: int) -> list[bytes]:
    connection = {"bootstrap.servers": f"{HOST}:{port}"}
    configure_group(connection, "shared", {"share.auto.offset.reset": "earliest"})
    with share_consumer(connection, "shared", TOPIC) as consumer:
        return sorted(message.value() for message in settle(consumer, len(VALUES)))


def read_amqp(port: int) -> list[bytes]:
    with pika.BlockingConnection(pika.ConnectionParameters(HOST, port)) as connection:
        channel = connection.channel()
        found = []
        channel.queue_declare(TOPIC, durable=True)
        for method, _, body in channel.consume(TOPIC):
            assert not method.redelivered
            channel.basic_ack(method.delivery_tag)
            found.append(body)
            if len(found) == len(VALUES):
                break
        return found


def read_sqs(port: int) -> list[bytes]:
    keys = {"aws_access_key_id": "any", "aws_secret_access_key": "any"}
    sqs = boto3.client("sqs", endpoint_url=f"http://{HOST}:{port}", region_name="us-east-1", **keys)
    found = []
    url = sqs.create_queue(QueueName=TOPIC)["QueueUrl"]
    while len(found) < len(VALUES):
        for message in sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, WaitTimeSeconds=5).get("Messages", []):
            found.append(message["Body"].encode())
            sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
    sqs.close()
    return found


async def test_every_protocol_reads_records_evicted_to_tiered_storage(
    seaweedfs: SeaweedFs, raftmq_command: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in seaweedfs.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"{seaweedfs.endpoint}/overridden")
    tiered = TieredStorage(
        url=f"s3://{BUCKET}/{secrets.token_hex(4)}", endpoint=seaweedfs.endpoint, segment_bytes=10_000, cache_bytes=0
    )
    *ports, kafka, amqp, sqs = free_ports(6)
    node = entry(1, tmp_path, tuple(ports), kafka_port=kafka, amqp_port=amqp, sqs_port=sqs)
    cluster = LocalCluster(make_config_for_nodes("tiered", (node,)).model_copy(update={"tiered_storage": tiered}))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", READER_KEY_ID)
    async with running_cluster(cluster), raftmq.connect(cluster.bootstrap) as client:
        refused = await raftmq_command("topic", "create", TOPIC, "--tiered", "--bootstrap", cluster.bootstrap)
        assert refused.code
        assert "AccessDenied" in refused.err

        async def restart() -> None:
            await cluster.stop(node.id)
            await cluster.start(node.id)
            await cluster.wait_ready()

        monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.options.access_key_id)
        await restart()
        await asyncio.to_thread(create_through_kafka, node.kafka_port)
        async with client.producer(TOPIC) as producer:
            for value in VALUES:
                await producer.send(value)
        while (size := await client.monitoring.topic_size(TOPIC)) is None or size.local_bytes > 25_000:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await restart()

        assert await asyncio.to_thread(read_kafka, node.kafka_port) == VALUES
        async with client.consumer(TOPIC, start="earliest", until="high_watermark") as consumer:
            assert [record.value async for record in consumer] == VALUES
        assert await asyncio.to_thread(read_share_group, node.kafka_port) == VALUES
        assert await asyncio.to_thread(read_amqp, node.amqp_port) == VALUES
        assert await asyncio.to_thread(read_sqs, node.sqs_port) == VALUES

        described = (
            await raftmq_command("topic", "describe", TOPIC, "--bootstrap", cluster.bootstrap, "--json")
        ).document
        assert described["remote_bytes"] > 55_000
        async with ClientSession() as http, http.get(f"http://{HOST}:{node.http_port}/metrics") as response:
            metrics = dict(line.rsplit(" ", 1) for line in (await response.text()).splitlines() if line[:1] == "r")
        assert {one.name for one in CATALOGUE if "_tier_" in one.name} <= {name.split("{")[0] for name in metrics}
        assert float(metrics["raftmq_tier_read_bytes_total"]) > 2 * 55_000
        assert float(metrics[f'raftmq_tier_remote_bytes{{topic="{TOPIC}"}}']) >= described["remote_bytes"]

        await client.admin.alter_topic(TOPIC, tiered=False, local_retention_bytes=0)
        turned_off = await raftmq_command("topic", "describe", TOPIC, "--bootstrap", cluster.bootstrap, "--json")
        assert turned_off.document["remote_bytes"] >= described["remote_bytes"]

    with offline_reader.open_data_directory(node.data) as disk, pytest.raises(PreconditionFailed):
        await anext(disk.read_state(1, 0, 0))  # The disk alone lacks the evicted records.
