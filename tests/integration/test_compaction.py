"""Real processes die during log compaction, a node that was down catches up, and all disks end up equal."""

from __future__ import annotations

import asyncio
from functools import partial
from random import Random

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.node.storage.verify import verify
from tests.integration.workload import until

pytestmark = pytest.mark.integration

KEYS = 1_500
RECORDS = 5_000


async def test_replicas_converge_after_nodes_are_killed_during_log_compaction(cluster: LocalCluster) -> None:
    rng = Random(1)
    newest = dict[bytes, bytes]()

    async def write(producer: raftmq.Producer) -> None:
        for _ in range(RECORDS):
            key = b"key %d" % rng.randrange(KEYS)
            value = b"%d" % rng.randrange(10**9) * 8
            newest[key] = value
            await producer.enqueue(value, key)
        await producer.flush()

    async def read(client: raftmq.Client) -> dict[bytes | None, list[bytes | None]]:
        found: dict[bytes | None, list[bytes | None]] = {}
        async with client.consumer("accounts", start="earliest", until="high_watermark") as consumer:
            async for record in consumer:
                found.setdefault(record.key, []).append(record.value)
        return found

    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("accounts", partitions=1, cleanup_policy="compact", min_dirty_percent=0)
        async with client.producer("accounts") as producer:
            for victim in cluster.nodes:
                await write(producer)
                await cluster.kill(NodeId(victim))
                await write(producer)
                await cluster.start(NodeId(victim))
                await cluster.wait_ready()

            async def is_compacted() -> bool:
                found = await read(client)
                assert {key: values[-1] for key, values in found.items()} == newest
                return sum(map(len, found.values())) == KEYS

            await until(is_compacted, 180)

    async def has_finished(node: NodeId) -> bool:
        await cluster.stop(node)
        report = await asyncio.to_thread(verify, cluster.config.node(node).entry.data)
        assert report.has_no_errors, report.findings
        await cluster.start(node)
        await cluster.wait_ready()
        kept = [finding.text for finding in report.findings if finding.text.startswith("compacted")]
        written = 2 * RECORDS * len(cluster.nodes)
        return kept == [f"compacted: {KEYS:,} records are left of those before offset {written:,}"]

    # Each replica compacts at its own pace, so a follower may be stopped before it has caught up with the leader.
    for node in cluster.nodes:
        await until(partial(has_finished, NodeId(node)))
