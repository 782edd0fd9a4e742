"""Retention removes old records from the compacted segment of a topic that both compacts and deletes."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftmq.client import Client
from raftmq.node.partition.compaction import expiry
from raftmq.testing.sim import Cluster

pytestmark = pytest.mark.extended


async def offsets(client: Client) -> list[int]:
    async with client.consumer("prices", start="earliest", until="high_watermark") as consumer:
        return [record.offset async for record in consumer]


def test_retention_scan_of_a_compacted_segment_resumes_at_the_oldest_record_it_last_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise every check would pass the deleted rows of all replaced records again."""
    oldest_record = expiry.oldest_record_offset
    begins = []

    def recorded(*args: Any, **options: Any) -> Any:
        begins.append(options["begin"])
        return oldest_record(*args, **options)

    monkeypatch.setattr(expiry, "oldest_record_offset", recorded)

    async def scenario(client: Client) -> None:
        async with client:
            await client.admin.create_topic(
                "prices", partitions=1, cleanup_policy="compact_delete", min_dirty_percent=0, retention_ms=40_000
            )
            async with client.producer("prices") as producer:
                for key in b"abcabcd":
                    await producer.send(b"price", bytes([key]))
            await asyncio.sleep(30)
            assert await offsets(client) == [3, 4, 5, 6]
            assert begins[-1] == 3
            await asyncio.sleep(30)
            assert await offsets(client) == []

    with Cluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario(cluster.client()), limit_s=120)
