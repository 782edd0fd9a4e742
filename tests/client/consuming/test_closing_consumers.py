"""Tests closing a consumer from a task other than the one that reads from it."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.client import Client
from raftmq.client.blocking import BlockingGroupConsumer
from raftmq.client.blocking.loop_thread import LoopThread
from tests.client.fake_group import Coordinator, PartitionListener, consumer
from tests.support.client.cluster import Cluster

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("records")]


async def test_closing_a_consumer_ends_a_pending_read(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    async with client.consumer("t", start="latest", max_wait_ms=60_000) as reader:
        waiting = asyncio.ensure_future(anext(reader, None))
        await cluster.called("Fetch", 1)
        await reader.close()
        assert await waiting is None


async def test_closing_a_group_consumer_ends_a_pending_read() -> None:
    for in_batches in (False, True):
        async with consumer(Coordinator(), PartitionListener()) as member:
            await anext(member)
            member.pause()
            waiting = asyncio.ensure_future(anext(member.batches() if in_batches else member, None))
            await asyncio.sleep(0)
            await member.close()
            assert await waiting is None


async def test_closing_a_blocking_group_consumer_ends_its_iteration() -> None:
    def main() -> None:
        thread = LoopThread()
        try:
            with BlockingGroupConsumer(thread, consumer(Coordinator(), PartitionListener())) as member:
                next(member)
            assert list(member) == []
        finally:
            thread.stop()

    await asyncio.to_thread(main)


async def test_cancelled_consumer_close_still_stops_all_fetchers(cluster: Cluster, client: Client) -> None:
    cluster.create("t", partitions=3)
    async with client.consumer("t", start="latest", max_wait_ms=60_000) as reader:
        fetching = [task for task in asyncio.all_tasks() if task.get_name().startswith("raftmq-consumer-")]
        assert len(fetching) == 3
        closing = asyncio.create_task(reader.close())
        await asyncio.sleep(0)
        closing.cancel()
        await asyncio.wait([closing])
        assert all(task.done() or task.cancelling() for task in fetching)


async def test_group_consumer_can_be_reopened_after_closing() -> None:
    member = consumer(Coordinator(), PartitionListener())
    for _ in range(2):
        async with member:
            await anext(member)
