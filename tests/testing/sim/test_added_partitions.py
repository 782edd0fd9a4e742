"""A topic gets more partitions while nodes are cut off and die: open readers miss nothing, and get nothing twice."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine

import pytest

from raftmq.client import Client
from raftmq.testing.sim import Cluster

pytestmark = pytest.mark.extended

Seen = dict[int, list[int]]
"""Offsets by partition, in the order in which a reader got them."""


async def produce(client: Client, sent: list[int], stopping: asyncio.Event) -> None:
    """Fifty keys, one after the other; `sent` counts the records of each partition."""
    async with client, client.producer("orders") as producer:
        number = 0
        while not stopping.is_set():
            receipt = await producer.send(b"%d" % number, key=b"%d" % (number % 50))
            sent.append(receipt.partition)
            number += 1


async def read(client: Client, seen: Seen) -> None:
    async with client, client.consumer("orders", start="latest") as consumer:
        async for record in consumer:
            seen[record.partition].append(record.offset)


async def share(client: Client, seen: Seen) -> None:
    async with client, client.consumer("orders", group="billing", start="latest") as consumer:
        async for record in consumer:
            seen[record.partition].append(record.offset)


async def grow(client: Client, partitions: int) -> None:
    async with client:
        topic = await client.admin.alter_topic("orders", partitions=partitions, timeout_ms=60_000)
        assert len(topic.partitions) == partitions


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_consumers_miss_no_record_when_partitions_are_added_under_faults(seed: int) -> None:
    alone = defaultdict[int, list[int]](list)
    shared = defaultdict[int, list[int]](list)
    readers: list[tuple[Callable[[Client, Seen], Coroutine[None, None, None]], Seen]] = [
        (read, alone), (share, shared), (share, shared)
    ]  # fmt: skip
    sent: list[int] = []
    with Cluster(seed=seed) as cluster:
        cluster.create_topic("orders", 2)
        reading = [cluster.spawn(reader(cluster.client(), seen)) for reader, seen in readers]
        cluster.pass_time(5)
        stopping = asyncio.Event()
        producing = cluster.spawn(produce(cluster.client(), sent, stopping))
        cluster.until(lambda: len(sent) > 50)

        cut = cluster.leader("orders")
        cluster.isolate(cut)
        cluster.pass_time(3)
        cluster.heal()
        growing = cluster.spawn(grow(cluster.client(), 5))
        cluster.kill(cut)
        cluster.wait(growing)
        cluster.until(lambda: len(set(sent)) == 5)
        stopping.set()
        cluster.wait(producing)

        ends = {partition: sent.count(partition) for partition in range(5)}
        whole = {partition: list(range(end)) for partition, end in ends.items()}
        cluster.until(lambda: all(ends == {key: len(set(seen[key])) for key in ends} for seen in (alone, shared)))
        assert alone == whole
        assert {partition: sorted(set(offsets)) for partition, offsets in shared.items()} == whole
        assert not any(task.done() for task in reading)
        for task in reading:
            task.cancel()
