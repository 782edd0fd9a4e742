"""The coordinator of a Kafka consumer group is killed while records are produced."""

from __future__ import annotations

import asyncio
import threading
import time
from functools import partial

import pytest
from confluent_kafka import Consumer
from confluent_kafka.admin import AdminClient

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from tests.integration.workload import until
from tests.support.integration.kafka import WAIT_S, produce, settings

pytestmark = [pytest.mark.integration, pytest.mark.slow]
COUNT = 2_000


def read(cluster: LocalCluster, name: str, protocol: str, found: list[int], is_over: threading.Event) -> None:
    """Read and commit until `found` has all records."""
    options = {"auto_offset_reset": "earliest", "group_id": name, "enable_auto_commit": False}
    consumer = Consumer(settings(cluster, group_protocol=protocol, **options))
    consumer.subscribe([name])
    until_s = time.monotonic() + 2 * WAIT_S
    try:
        while len(found) < COUNT and time.monotonic() < until_s and not is_over.is_set():
            if messages := [each for each in consumer.consume(100, timeout=0.2) if each.error() is None]:
                found += [int(message.value()) for message in messages]
                consumer.commit(asynchronous=False)
    finally:
        consumer.close()


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_kafka_consumer_reads_each_record_once_when_the_coordinator_is_killed(
    cluster: LocalCluster, protocol: str
) -> None:
    found: list[int] = []
    is_over = threading.Event()
    name = f"dies-{protocol}"
    admin = AdminClient(settings(cluster))
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic(name, partitions=3)
        await asyncio.to_thread(produce, cluster, name, COUNT // 2)
        reading = asyncio.create_task(asyncio.to_thread(read, cluster, name, protocol, found, is_over))
        try:
            await until(partial(_has_read, found))
            described = admin.describe_consumer_groups([name])[name]
            coordinator = NodeId((await asyncio.to_thread(described.result, WAIT_S)).coordinator.id)
            await cluster.kill(coordinator)
            await asyncio.to_thread(produce, cluster, name, COUNT // 2)
            await reading
            await cluster.start(coordinator)
            await cluster.wait_ready()
        finally:
            is_over.set()
            await asyncio.wait({reading})
    assert sorted(found) == sorted([*range(COUNT // 2)] * 2), "each once"


async def _has_read(found: list[int]) -> bool:
    return bool(found)
