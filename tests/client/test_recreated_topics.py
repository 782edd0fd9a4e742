"""Tests an open producer or consumer whose topic is deleted and recreated by another client."""

from __future__ import annotations

import pytest

from raftmq import errors
from raftmq.client import Client
from raftmq.client.consumer import Start
from raftmq.core.records.batch import partition_for_key
from tests.clock import LoopClock
from tests.support.client.cluster import Cluster, Fault, Partition

KEY = b"k1"
LIMIT_MS = 20_000
"""The timeout that ends a test in which the client never notices the new topic."""


def recreate(cluster: Cluster, partitions: int = 1) -> list[Partition]:
    cluster.delete("t")
    return cluster.create("t", partitions)


async def test_it_goes_on_and_deals_keys_to_the_partitions_that_there_are_now(cluster: Cluster, client: Client) -> None:
    """The leaders of the new topic count their epochs from the start, and are no deposed ones."""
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


async def test_what_may_have_been_stored_is_gone_with_the_old_topic_and_is_sent_again(
    cluster: Cluster, client: Client
) -> None:
    cluster.create("t")
    async with client.producer("t", delivery_timeout_ms=LIMIT_MS) as producer:
        await producer.send(b"a")
        cluster.script("Produce", Fault(lose_answer=True), Fault(first=lambda: recreate(cluster)))
        assert (await producer.send(b"b")).offset == 0
    assert cluster.topics["t"][0].values() == [b"b"]


async def test_a_record_for_a_partition_that_is_no_more_is_told_so(cluster: Cluster, client: Client) -> None:
    cluster.create("t", partitions=2)
    async with client.producer("t", delivery_timeout_ms=LIMIT_MS) as producer:
        await producer.send(b"a", partition=1)
        cluster.script("Produce", Fault(first=lambda: recreate(cluster)))
        for value in (b"in flight", b"later"):
            with pytest.raises(errors.UnknownPartition):
                await producer.send(value, partition=1)
        assert [(await producer.send(b"b")).partition for _ in range(2)] == [0, 0]


async def test_it_gets_over_an_unknown_producer_whatever_it_takes_that_for(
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


async def test_a_consumer_does_not_go_on_in_the_middle_of_the_new_topic(cluster: Cluster, client: Client) -> None:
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
async def test_a_consumer_begins_with_the_topic_that_there_is_now(
    cluster: Cluster, client: Client, start: Start
) -> None:
    """All of it. The client still has the old one in its picture of the cluster."""
    cluster.create("t")
    async with client.consumer("t", start=start):
        pass
    recreate(cluster, partitions=2)
    async with client.consumer("t", start=start) as consumer, client.producer("t") as producer:
        assert consumer.partitions == (0, 1)
        await producer.send(b"b", partition=1)
        assert (await anext(consumer)).value == b"b"
