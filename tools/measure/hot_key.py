"""Measures how fast an ordered queue delivers the messages of one key: ``python -m tools.measure.hot_key``."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client, NewRecord, QueueMessage, connect
from raftmq.settings import QueueSettings
from raftmq.testing.cluster_launcher import configuration, running_cluster, wait_in_sync

LOADS = {1: 500, 10: 3_000, 100: 10_000}
"""The number of messages for each value of `key_run_max`."""
MESSAGE = NewRecord(bytes(200), key=b"hot")


async def messages_per_s(client: Client, key_run_max: int, count: int) -> float:
    topic = f"runs-of-{key_run_max}"
    await client.admin.create_topic(topic, partitions=1, queue_groups={"work": QueueSettings(ordered_by_key=True)})
    await wait_in_sync(client, topic)
    async with client.producer(topic) as producer:
        for _ in range(count // 100):
            await producer.send_batch([MESSAGE] * 100, partition=0)
    handled_at: list[float] = []
    stop = asyncio.Event()

    async def handle(_: QueueMessage) -> None:
        handled_at.append(time.monotonic())
        if len(handled_at) == count:
            stop.set()

    async with client.queue(topic, "work", key_run_max=key_run_max) as worker:
        await worker.run(handle, stop=stop)
    return (count - 1) / (handled_at[-1] - handled_at[0])


async def main(folder: Path) -> None:
    nodes = LocalCluster(configuration("hot-key", folder))
    async with running_cluster(nodes), connect(nodes.bootstrap) as client:
        for key_run_max, count in LOADS.items():
            print(f"key_run_max={key_run_max}: {await messages_per_s(client, key_run_max, count):,.0f} messages/s")


if __name__ == "__main__":
    with TemporaryDirectory() as name:
        asyncio.run(main(Path(name)))
