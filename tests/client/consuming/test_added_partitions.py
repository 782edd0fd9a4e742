"""Partitions are added to a topic that is in use. No client has to be reopened, and no record is missed."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from raftmq.client import Client, Consumer
from raftmq.errors import UnknownPartition
from tests.support.client.cluster import Cluster, Fault
from tests.support.client.consumer import fill, take

pytestmark = pytest.mark.extended


async def test_a_producer_spreads_keys_over_the_new_partitions(cluster: Cluster, client: Client) -> None:
    cluster.create("t", partitions=1)
    async with client.producer("t") as producer:
        await producer.send(b"0", key=b"0")
        added = cluster.alter("t", partitions=4)[2:]
        for number in range(1, 200):
            await producer.send(b"%d" % number, key=b"%d" % number)
            if all(partition.end for partition in added):
                break
        assert all(partition.end for partition in added)
        assert (await producer.send(b"x", partition=3)).partition == 3
    values = [value for partition in cluster.topics["t"] for value in partition.values()]
    assert sorted(values) == sorted([b"x", *(b"%d" % sent for sent in range(number + 1))])


async def test_client_discovers_a_new_partition_that_it_addresses_explicitly(cluster: Cluster, client: Client) -> None:
    cluster.create("t", partitions=1)
    async with client.producer("t") as producer:
        cluster.alter("t", partitions=2)
        for _ in range(1_000):
            with suppress(UnknownPartition):
                await producer.send(b"x", partition=1)
                break
            await asyncio.sleep(0.01)
    assert cluster.topics["t"][1].values() == [b"x"]
    cluster.alter("t", partitions=3)
    async with client.consumer("t", partitions=[2], start="earliest", until="high_watermark") as consumer:
        assert [record async for record in consumer] == []


@pytest.mark.parametrize("start", ["latest", "earliest"])
async def test_consumer_reads_added_partitions_from_their_first_record(
    cluster: Cluster, client: Client, start: str
) -> None:
    cluster.create("t", partitions=1)
    consumer: Consumer
    async with client.consumer("t", start=start) as consumer:  # type: ignore[arg-type]
        [second] = cluster.alter("t", partitions=2)[-1:]
        fill(second, 2)
        cluster.script("Fetch", *[Fault(refuse=UnknownPartition("a node that has yet to hear of it"))] * 3)
        cluster.pass_time(31)  # the long poll of the first partition ends
        assert await take(consumer, 6) == second.values()
        assert consumer.partitions == (0, 1)


async def test_consumer_from_latest_skips_existing_records_of_a_partition_missing_from_cached_metadata(
    cluster: Cluster, client: Client
) -> None:
    """The client's metadata dates from when the topic had one partition."""
    [first] = cluster.create("t", partitions=1)
    await client.list_offsets("t")
    [second] = cluster.alter("t", partitions=2)[-1:]
    fill(second, 2)
    async with client.consumer("t", start="latest") as consumer:
        fill(first, 1)
        assert await take(consumer, 3) == first.values()


async def test_consumer_with_explicit_partitions_or_a_stop_position_ignores_partitions_added_later(
    cluster: Cluster, client: Client
) -> None:
    [first] = cluster.create("t", partitions=1)
    fill(first, 1)
    async with (
        client.consumer("t", start="earliest", partitions=[0]) as certain,
        client.consumer("t", start="earliest", until="high_watermark") as ending,
    ):
        cluster.alter("t", partitions=2)
        async with client.consumer("t", start="latest") as other:  # which refreshes the metadata
            assert other.partitions == (0, 1)
        await asyncio.sleep(0)
        assert (certain.partitions, ending.partitions) == ((0,), (0,))
        assert [record.value async for record in ending] == first.values()
