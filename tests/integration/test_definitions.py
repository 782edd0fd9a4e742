"""The manual's definitions file on a real node, at start and through the command, with a default retention."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
from pathlib import Path

import pika
import pytest
from confluent_kafka.admin import AdminClient, NewTopic

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.config import load
from raftmq.testing import cluster_launcher
from tests.integration.clusters import free_ports
from tests.integration.workload import until_logged

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated")]

MANUAL = (Path(__file__).parents[2] / "docs" / "operate/configuration.md").read_text()
(EXAMPLE,) = re.findall(r"```yaml\n(topics:.*?)```", MANUAL, re.DOTALL)
CONFIG = """
cluster: defined
definitions: definitions.yml
defaults: {{retention_ms: 5000}}
nodes: [{{id: 1, client_port: {}, peer_port: {}, http_port: {}, kafka_port: {}, amqp_port: {}, data: n1}}]
"""


def _apply(folder: Path, *options: str) -> tuple[int, dict[str, str]]:
    """Return the exit code, and the state of each resource that is not unchanged."""
    command = [sys.executable, "-m", "raftmq", "definitions", "apply", "definitions.yml", "--json", *options]
    done = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, check=False)
    rows = json.loads(done.stdout)
    return done.returncode, {row["resource"]: row["state"] for row in rows if row["state"] != "unchanged"}


def _use_through_amqp_and_kafka(amqp_port: int, kafka_port: int) -> None:
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", amqp_port)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.exchange_declare("events", "topic", durable=True)
        channel.basic_publish("events", "order.paid", b"one")
        declared = channel.queue_declare("emails", durable=True, arguments={"x-message-ttl": 60_000})
        assert declared.method.message_count == 1
    admin = AdminClient({"bootstrap.servers": f"127.0.0.1:{kafka_port}"})
    topics = [NewTopic("kafka-plain", 1), NewTopic("kafka-forever", 1, config={"retention.ms": "-1"})]
    for created in admin.create_topics(topics).values():
        created.result()


async def test_definitions_file_creates_missing_resources_and_never_alters_existing_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BILLING_PASSWORD", "correct horse battery")
    *_, kafka_port, amqp_port = ports = free_ports(5)
    (file := tmp_path / "cluster.yml").write_text(CONFIG.format(*ports))
    (definitions := tmp_path / "definitions.yml").write_text(EXAMPLE)
    async with cluster_launcher.running_cluster(LocalCluster(load(file), config_file=file)) as cluster:
        await until_logged(cluster, cluster.nodes[0], lambda log: "definitions applied" in log)
        await asyncio.to_thread(_use_through_amqp_and_kafka, amqp_port, kafka_port)

        changed = EXAMPLE.replace("30d", "1s").replace("queues: ", "  audit:\n  huge: {replicas: 3}\nqueues: ")
        definitions.write_text(changed)
        expected = {"topic orders": "different", "topic audit": "missing", "topic huge": "missing"}
        assert await asyncio.to_thread(_apply, tmp_path, "--dry-run") == (4, expected)
        expected |= {"topic audit": "created", "topic huge": "failed"}
        assert await asyncio.to_thread(_apply, tmp_path) == (4, expected)

        async with raftmq.connect(cluster.bootstrap, user="billing", password="correct horse battery") as client:
            assert await client.users.who_am_i() == "billing"
            await client.admin.create_topic("forever", retention_ms=0)
            assert {topic.name: topic.retention_ms for topic in await client.admin.list_topics()} == {
                "orders": 30 * 86_400_000,
                "audit": 5_000,
                "kafka-plain": 5_000,
                **dict.fromkeys(("orders-failed", "emails", "forever", "kafka-forever"), 0),
            }
            assert (await client.admin.list_rules("billing")).rules
