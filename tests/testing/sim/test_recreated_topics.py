"""Tests clients whose topic is deleted and recreated under the same name.

A consumer group gets every record of the new topic, whatever its offset in the old one, and an open producer continues.
"""

from __future__ import annotations

import asyncio
import pickle

import pytest

from raftmq.client import Client
from raftmq.client.types import ConsumedRecord
from raftmq.common.ids import PartitionId
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.errors import StaleMember, UnknownTopic
from raftmq.testing.sim import Cluster
from raftmq.v1 import types_pb2

pytestmark = pytest.mark.extended

OLD = 10
NEW = 5


async def place_orders(client: Client, partition: int, what: bytes, count: int) -> None:
    async with client, client.producer("orders") as producer:
        for number in range(count):
            await producer.send(b"%s %d" % (what, number), partition=partition)


@pytest.mark.parametrize(("partitions", "pause_s", "work_s"), [(1, 0, 0), (1, 1, 8), (3, 1, 8)])
def test_consumer_group_reads_a_recreated_topic_from_the_start(partitions: int, pause_s: int, work_s: int) -> None:
    """The application spends `work_s` on the last record of the old topic."""
    seen: list[bytes] = []

    async def read(client: Client) -> None:
        async with client, client.consumer("orders", group="billing") as consumer:
            async for record in consumer:
                assert record.value is not None
                seen.append(record.value)
                if len(seen) == OLD:
                    await asyncio.sleep(work_s)

    async def replace(client: Client) -> None:
        async with client:
            await client.admin.delete_topic("orders")
            await asyncio.sleep(pause_s)
            await client.admin.create_topic("orders", partitions=1)

    with Cluster(seed=7) as cluster:
        cluster.create_topic("orders", partitions)
        cluster.run(place_orders(cluster.client(), partitions - 1, b"old", OLD))
        reading = cluster.spawn(read(cluster.client()))
        cluster.until(lambda: len(seen) == OLD)
        cluster.pass_time(3)
        cluster.run(replace(cluster.client()))
        cluster.run(place_orders(cluster.client(), 0, b"new", NEW))
        cluster.until(lambda: len(seen) == OLD + NEW or reading.done())
        assert not reading.done()
        assert seen[OLD:] == [b"new %d" % number for number in range(NEW)]
        reading.cancel()


async def recreate(client: Client) -> None:
    async with client:
        await client.admin.delete_topic("orders")
        await client.admin.create_topic("orders")


async def values(client: Client) -> list[bytes | None]:
    async with client, client.consumer("orders", start="earliest", until="high_watermark") as consumer:
        return [record.value async for record in consumer]


def test_a_producer_continues_with_a_recreated_topic() -> None:
    """Its leader counts epochs from the start, and must not be mistaken for a leader that was deposed long ago."""
    with Cluster(seed=3) as cluster:
        cluster.create_topic("orders")
        for _ in range(2):
            first = cluster.leader("orders")
            cluster.isolate(first)
            cluster.until(lambda was=first: cluster.leader("orders") != was)  # type: ignore[misc]
            cluster.heal()

        async def produce(client: Client) -> None:
            async with client, client.producer("orders") as producer:
                await asyncio.gather(*(producer.send(b"old") for _ in range(3)))
                await cluster.spawn(recreate(cluster.client()))
                for number in range(3):
                    await producer.send(b"%d" % number)

        cluster.run(produce(cluster.client()), limit_s=100)
        # The new topic has as many partitions as the cluster gives by default.
        assert sorted(value or b"" for value in cluster.run(values(cluster.client()))) == [b"0", b"1", b"2"]


def test_committing_the_offset_of_a_record_from_a_deleted_and_recreated_topic_fails() -> None:
    """Its offset would make the group skip records of the new topic."""

    async def commit_old_record(client: Client) -> None:
        async with client:
            async with client.consumer("orders", group="billing", commit="manual") as consumer:
                old = await anext(aiter(consumer))
                await cluster.spawn(recreate(cluster.client()))
                await cluster.spawn(place_orders(cluster.client(), 0, b"new", NEW))
                new = await anext(aiter(consumer))
                assert (old.value, new.value) == (b"old 0", b"new 0")
                with pytest.raises(StaleMember, match="so its old offsets cannot be committed"):
                    await consumer.commit(old)
            with pytest.raises(UnknownTopic):
                async with client.transaction("biller") as transaction:
                    await transaction.commit_offsets("auditors", old)
            assert pickle.loads(pickle.dumps(old)) == old == ConsumedRecord(*old)

    with Cluster(seed=3) as cluster:
        cluster.create_topic("orders", 1)
        cluster.run(place_orders(cluster.client(), 0, b"old", 1))
        cluster.run(commit_old_record(cluster.client()), limit_s=100)


def test_a_transactional_batch_that_waited_while_its_topic_was_deleted_is_refused() -> None:
    """The leader has looked up the topic before the batch waits for its turn, and enlists the partition afterwards."""
    with Cluster(nodes=1) as cluster:
        cluster.create_topic("orders")
        (node,) = cluster._cluster.node_cores
        partition = TopicPartition(node.view.topic("orders").topic_id, PartitionId(0))
        cluster.run(recreate(cluster.client()))
        transaction = types_pb2.Transaction(id="till", producer_id=1)
        with pytest.raises(UnknownTopic):
            cluster.run(node.view.transactions.enlist(transaction, [partition], [], 1_000))
