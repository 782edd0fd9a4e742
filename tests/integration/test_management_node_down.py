"""RabbitMQ's management API while a node is down."""

from __future__ import annotations

from typing import Any

import aiohttp
import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from tests.protocols.amqp.client import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_management_api_reports_a_leaderless_queue_as_down_instead_of_empty(cluster: LocalCluster) -> None:
    async with raftmq.connect(cluster.bootstrap) as client:
        for name, replicas in (("replicated", 3), ("single", 1)):
            topic = await client.admin.create_topic(
                name, partitions=1, replication_factor=replicas, queue_groups={"amqp": raftmq.QueueSettings()}
            )
            async with client.producer(name) as producer:
                await producer.send(b"job")
    (holder,) = topic.partitions[0].replicas
    port = next(node.http_port for node in cluster.config.nodes if node.id != holder)
    await cluster.kill(holder)

    async def get(path: str) -> tuple[int, Any]:
        async with aiohttp.ClientSession() as session, session.get(f"http://127.0.0.1:{port}/api/{path}") as response:
            return response.status, await response.json()

    async def has_failed_over() -> bool:
        rows = (await get("queues"))[1]
        return [(row["state"], row.get("messages")) for row in rows] == [("running", 1), ("down", None)]

    await until(has_failed_over)
    statuses = {
        "queues/%2F/single": 503,
        "queues?page=1&name=single": 503,
        "health/checks/node-is-quorum-critical": 503,
    }
    assert {path: (await get(path))[0] for path in statuses} == statuses
