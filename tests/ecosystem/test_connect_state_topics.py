"""The requests that a Kafka Connect worker makes for its state topics each time it starts."""

from __future__ import annotations

import asyncio

import pytest
from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic, ResourceType

from raftmq.cli.local_cluster import LocalCluster
from tests.ecosystem.programs import WAIT_S, read, settings, write

pytestmark = pytest.mark.integration

PARTITIONS = {"connect-configs": 1, "connect-offsets": 3, "connect-status": 2}


def start(cluster: LocalCluster) -> tuple[set[int | None], dict[str, dict[str, str]]]:
    """Act like a starting worker. Return the errors from creating its topics, and each topic's latest value per key."""
    admin = AdminClient(settings(cluster))
    compacted = {"cleanup.policy": "compact"}
    wanted = [NewTopic(topic, count, 3, config=compacted) for topic, count in PARTITIONS.items()]
    refused = [made.exception(WAIT_S) for made in admin.create_topics(wanted).values()]
    asked = [ConfigResource(ResourceType.TOPIC, topic) for topic in PARTITIONS]
    policies = [
        described.result(WAIT_S)["cleanup.policy"].value for described in admin.describe_configs(asked).values()
    ]
    assert set(policies) == {"compact"}
    found = {topic: {m.key().decode(): m.value().decode() for m in read(cluster, topic)} for topic in PARTITIONS}
    return {error and error.args[0].code() for error in refused}, found


async def test_kafka_connect_state_topics_are_created_once_and_keep_the_latest_values(cluster: LocalCluster) -> None:
    assert await asyncio.to_thread(start, cluster) == ({None}, {topic: {} for topic in PARTITIONS})
    for topic in PARTITIONS:
        records = [(f"{key}", f"{value} {key}") for value in ("old", "new") for key in range(50)]
        await asyncio.to_thread(write, cluster, topic, records)
    kept = {f"{key}": f"new {key}" for key in range(50)}
    assert await asyncio.to_thread(start, cluster) == (
        {KafkaError.TOPIC_ALREADY_EXISTS},
        dict.fromkeys(PARTITIONS, kept),
    )
