"""Tests that long-lived readers recover from a long outage, and from a topic that is deleted and created again."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

import raftmq
from raftmq import errors
from raftmq.client import Client, NewRecord
from raftmq.sim import Cluster

pytestmark = pytest.mark.extended

READERS = {
    "consumer": lambda client: client.consumer("t", start="earliest", unavailable_timeout_ms=3_000),
    "member": lambda client: client.consumer("t", group="g", unavailable_timeout_ms=3_000),
    "worker": lambda client: client.queue("t", "g", unavailable_timeout_ms=3_000),
}


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(nodes=1, seed=1) as made:
        made.create_topic("t", partitions=2)
        yield made


async def send(client: Client, value: bytes) -> None:
    await client.send_once("t", [NewRecord(value, value)], message_id=value.decode())


async def next_value(reader: Any) -> bytes:
    taken = await anext(reader)
    if isinstance(taken, raftmq.QueueMessage):
        await taken.ack()
    elif isinstance(reader, raftmq.GroupConsumer):
        await reader.commit()
    return taken.value


async def next_value_despite_errors(reader: Any) -> bytes:
    while True:
        with suppress(errors.RaftmqError):
            return await next_value(reader)
        await asyncio.sleep(0.5)


@pytest.mark.parametrize("kind", READERS)
def test_reader_goes_on_after_an_outage_that_outlasts_its_timeout(cluster: Cluster, kind: str) -> None:
    client = cluster.run(cluster.client().__aenter__())
    reader = cluster.run(READERS[kind](client).__aenter__())
    cluster.run(send(client, b"before"))
    assert cluster.run(next_value(reader)) == b"before"
    cluster.kill(1)
    with pytest.raises(errors.RaftmqError, check=lambda error: error.retriable):
        cluster.run(next_value(reader))
    cluster.pass_time(40)
    cluster.restart(1)
    cluster.run(send(client, b"after"))
    assert cluster.run(next_value_despite_errors(reader)) == b"after"


@pytest.mark.parametrize("kind", READERS)
@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize("gap_s", [0, 10])
def test_reader_follows_its_recreated_topic(cluster: Cluster, kind: str, partitions: int, gap_s: int) -> None:
    async def work(client: Client) -> None:
        async with client, READERS[kind](client) as reader:
            await send(client, b"old")
            assert await next_value(reader) == b"old"
            reading = asyncio.create_task(next_value_despite_errors(reader))
            await client.admin.delete_topic("t")
            await asyncio.sleep(gap_s)
            await client.admin.create_topic("t", partitions=partitions)
            await client.send_once("t", [NewRecord(b"new")], message_id="new", partition=partitions - 1)
            assert await reading == b"new"
            await send(client, b"newer")
            assert await next_value(reader) == b"newer"

    cluster.run(work(cluster.client()))


def test_table_raises_while_its_topic_is_missing_and_then_serves_the_new_one(cluster: Cluster) -> None:
    async def work(client: Client) -> None:
        async with client:
            await send(client, b"old")
            async with client.table("t") as table:
                changes = table.changes()
                await client.admin.delete_topic("t")
                with pytest.raises(errors.UnknownTopic):
                    await anext(changes)
                await asyncio.sleep(5)
                with pytest.raises(errors.UnknownTopic):
                    len(table)
                await client.admin.create_topic("t", partitions=1)
                await send(client, b"new")
                await asyncio.sleep(5)
                assert dict(table) == {b"new": b"new"}
                assert [await anext(changes), await anext(changes)] == [(b"old", None), (b"new", b"new")]

    cluster.run(work(cluster.client()))
