"""Tests how a consumer group starts to read."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.client import Client
from raftmq.testing.sim import Cluster

pytestmark = pytest.mark.extended

PARTITIONS = 3


async def fill(client: Client) -> None:
    async with client:
        await client.admin.create_topic("orders", partitions=PARTITIONS, replication_factor=1)
        async with client.producer("orders") as producer:
            for partition in range(PARTITIONS):
                await producer.send(b"", partition=partition)


def test_leaderless_partition_does_not_block_a_new_consumer_group() -> None:
    """The group's start offset in that partition is unknown, but the other partitions must still be read."""
    seen: set[int] = set()

    async def read(client: Client) -> None:
        async with client, client.consumer("orders", group="billing") as consumer:
            async for record in consumer:
                seen.add(record.partition)

    with Cluster(seed=7) as cluster:
        cluster.run(fill(cluster.client()))
        dead = cluster.leader("orders", 0)
        cluster.kill(dead)
        reading: asyncio.Task[None] = cluster.spawn(read(cluster.client()))
        cluster.until(lambda: seen == {1, 2})
        cluster.restart(dead)
        cluster.until(lambda: seen == {0, 1, 2})
        reading.cancel()
