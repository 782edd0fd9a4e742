"""Tests an open producer or consumer whose topic is deleted and recreated by another client."""

from __future__ import annotations

import pytest

from raftmq import errors
from raftmq.client import Client
from raftmq.client.consuming.consumer import Start
from raftmq.core.records.batch import partition_for_key
from tests.clock import LoopClock
from tests.support.client.cluster import Cluster, Fault, Partition

pytestmark = pytest.mark.extended

KEY = b"k1"
LIMIT_MS = 20_000
"""The timeout that ends a test in which the client never notices the new topic."""


def recreate(cluster: Cluster, partitions: int = 1) -> list[Partition]:
    cluster.delete("t")
    return cluster.create("t", partitions)


async def test_producer_hashes_keys_over_the_partitions_of_a_recreated_topic(cluster: Cluster, client: Client) -> None:
    """The new topic's leader epochs restart, so its leaders must not be mistaken for deposed ones."""
    cluster.create("t", leader=2)
    cluster.move_leader("t", 0, 1)
    async with client.producer("t", delivery_timeout_ms=LIMIT_MS) as producer:
        for value in (b"a", b"b"):
            await producer.send(value, key=KEY)
        now = recreate(cluster, partitions=4)
        receipts = [await producer.send(value, key=KEY) for value in (b"c", b"d", b"e")]
    home = partition_for_key(KEY, 4)
    assert [receipt.partition for receipt in receipts] == [0, home, home]
    assert home, "or the test would say nothing"
    assert (now[0].values(), now[home].values()) == ([b"c"], [b"d", b"e"])


async def test_batch_with_a_lost_response_is_resent_to_the_recreated_topic(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    async with client.producer("t", delivery_timeout_ms=LIMIT_MS) as producer:
        await producer.send(b"a")
        cluster.script("Produce", Fault(lose_answer=True), Fault(first=lambda: recreate(cluster)))
        assert (await producer.send(b"b")).offset == 0
    assert cluster.topics["t"][0].values() == [b"b"]


async def test_send_to_a_partition_missing_from_the_recreated_topic_raises(cluster: Cluster, client: Client) -> None:
    cluster.create("t", partitions=2)
    async with client.producer("t", delivery_timeout_ms=LIMIT_MS) as producer:
        await producer.send(b"a", partition=1)
        cluster.script("Produce", Fault(first=lambda: recreate(cluster)))
        for value in (b"in flight", b"later"):
            with pytest.raises(errors.UnknownPartition):
                await producer.send(value, partition=1)
        assert [(await producer.send(b"b")).partition for _ in range(2)] == [0, 0]


async def test_producer_resets_its_sequence_to_0_after_unknown_producer_errors_make_a_send_time_out(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    """A leader that seems to be deposed is retried until the record times out. The next record starts over."""
    cluster.create("t", leader=2)
    cluster.move_leader("t", 0, 1)
    async with client.producer("t", delivery_timeout_ms=60_000) as producer:
        await producer.send(b"a")
        await producer.send(b"b")
        stale = errors.UnknownProducer("no state", metadata={"leader_epoch": "1"})
        cluster.script("Produce", *[Fault(refuse=stale, first=clock.at_call(3, 61))] * 3)
        with pytest.raises(errors.RaftmqError):
            await producer.send(b"c")
        assert (await producer.send(b"d")).offset == 2
    assert cluster.topics["t"][0].batches[-1].header.first_sequence == 0


async def test_open_consumer_raises_when_its_topic_is_recreated(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    async with client.producer("t") as producer, client.consumer("t", start="earliest") as consumer:
        await producer.send(b"a")
        assert (await anext(consumer)).value == b"a"
        (now,) = recreate(cluster)
        for value in (b"b", b"c"):
            await producer.send(value)
        assert now.values() == [b"b", b"c"]
        with pytest.raises(errors.UnknownTopic):
            await anext(consumer)


@pytest.mark.parametrize("start", [0, "earliest"])
async def test_new_consumer_reads_all_partitions_of_a_recreated_topic(
    cluster: Cluster, client: Client, start: Start
) -> None:
    """The client still has the old topic in its metadata cache."""
    cluster.create("t")
    async with client.consumer("t", start=start):
        pass
    recreate(cluster, partitions=2)
    async with client.consumer("t", start=start) as consumer, client.producer("t") as producer:
        assert consumer.partitions == (0, 1)
        await producer.send(b"b", partition=1)
        assert (await anext(consumer)).value == b"b"
