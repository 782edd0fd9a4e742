"""Compacted topics on real nodes, used by tables and by Kafka clients."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from confluent_kafka import KafkaError, Producer

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from tests.integration.workload import until
from tests.support.integration.exchanges import example
from tests.support.integration.kafka import settings

pytestmark = pytest.mark.integration

KEYS = 50


async def test_table_view_of_a_compacted_topic_gets_new_values_after_a_leader_kill(cluster: LocalCluster) -> None:
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("prices", partitions=3, cleanup_policy="compact")
        async with client.producer("prices") as producer:
            for round_ in range(4):
                for key in range(KEYS):
                    await producer.enqueue(b"%d" % round_, b"key %d" % key)
            await producer.send(None, b"key 0")
            async with client.table("prices", key=str, value=int) as prices:
                assert dict(prices) == {f"key {key}": 3 for key in range(1, KEYS)}
                changes = prices.changes()
                (leader, *_) = [part.leader for part in (await client.admin.describe_topic("prices")).partitions]
                assert leader is not None
                await cluster.kill(NodeId(leader))
                for key in range(KEYS):
                    await producer.enqueue(b"4", b"key %d" % key)
                await producer.flush()
                await prices.caught_up()
                assert dict(prices) == {f"key {key}": 4 for key in range(KEYS)}
                assert dict([await anext(changes) for _ in range(KEYS)]) == dict(prices)


async def test_table_view_of_a_topic_has_the_same_keys_and_values_after_log_compaction(cluster: LocalCluster) -> None:
    """Readers find the latest value per key, and gaps where records were replaced."""
    settings: dict[str, Any] = {"cleanup_policy": "compact", "min_dirty_percent": 0, "delete_retention_ms": 0}
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("states", partitions=1, **settings)
        async with client.producer("states") as producer, client.table("states", key=str) as before:
            for number in range(4_000):
                await producer.enqueue(b"%d" % number * 250, b"key %d" % (number % KEYS))
            await producer.send(None, b"key 0")
            await producer.send(b"last", b"key 1")

            async def is_compacted() -> bool:
                async with client.consumer("states", start="earliest", until="high_watermark") as consumer:
                    offsets = [record.offset async for record in consumer]
                return len(offsets) < 2_000 and offsets[0] > 0

            await until(is_compacted)
            await before.caught_up()
            async with client.table("states", key=str) as after:
                assert dict(after) == dict(before)
                assert len(after) == KEYS - 1
                assert {key: after.record(key).offset for key in after} == {
                    key: before.record(key).offset for key in before
                }


async def test_compacted_topic_rejects_a_kafka_record_without_a_key(cluster: LocalCluster) -> None:
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("state", partitions=1, cleanup_policy="compact")

        async def is_known() -> bool:
            return "state" in {topic.name for topic in await client.admin.list_topics()}

        await until(is_known)
    answers: list[tuple[bytes, int | None]] = []

    def told(error: KafkaError | None, message: object) -> None:
        answers.append((message.value(), None if error is None else error.code()))  # type: ignore[attr-defined]

    def produce() -> None:
        for options in ({}, {"enable_idempotence": True, "compression_type": "zstd"}):
            producer = Producer(settings(cluster, linger_ms=0, **options))
            for key, value in ((b"k", b"with"), (None, b"without")):
                producer.produce("state", value, key, on_delivery=told)
                assert producer.flush(60) == 0

    await asyncio.to_thread(produce)
    assert answers == 2 * [(b"with", None), (b"without", KafkaError.INVALID_RECORD)]


async def test_prices_example_sees_the_latest_values_and_tombstones(cluster: LocalCluster) -> None:
    known, heard = await example("prices").main(cluster.bootstrap)
    assert known == {"socks": 3.9, "hat": 20}
    assert dict(heard) == {"socks": 3.9, "belt": None}
