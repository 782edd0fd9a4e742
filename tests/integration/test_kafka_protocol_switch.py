"""A rolling deployment changes a consumer group's protocol, with librdkafka's consumers on real nodes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

import pytest
from confluent_kafka import Consumer

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from tests.integration.workload import until
from tests.support.integration.kafka import produce, settings, until_newest_version

pytestmark = pytest.mark.integration


@dataclass
class Member:
    values: list[int] = field(default_factory=list)
    errors: list[object] = field(default_factory=list)
    assigned: set[tuple[str, int]] = field(default_factory=set)
    joins: int = 0

    def log(self, _level: int, template: str, *values: object) -> None:
        """Receive librdkafka's debug log, which alone shows that a member is retrying."""
        text = template % values
        self.joins += "Sent JoinGroupRequest" in text or "Sent ConsumerGroupHeartbeatRequest" in text


@asynccontextmanager
async def consuming(cluster: LocalCluster, topics: list[str], **options: object) -> AsyncIterator[Member]:
    member = Member()
    is_over = threading.Event()
    options |= {"group_id": topics[0], "auto_offset_reset": "earliest", "enable_auto_commit": False}

    def read() -> None:
        consumer = Consumer(settings(cluster, debug="protocol", **options), logger=member)
        consumer.subscribe(topics)
        try:
            while not is_over.is_set():
                messages = consumer.consume(100, timeout=0.1)
                member.errors += [message.error() for message in messages if message.error()]
                if values := [int(message.value()) for message in messages if not message.error()]:
                    consumer.commit(asynchronous=False)
                    member.values += values
                member.assigned = {(one.topic, one.partition) for one in consumer.assignment()}
        finally:
            consumer.close()

    reading = asyncio.create_task(asyncio.to_thread(read))
    try:
        yield member
    finally:
        is_over.set()
        await reading


async def until_true(condition) -> None:
    async def holds() -> bool:
        return condition()

    await until(holds)


async def test_kafka_consumer_group_switches_from_the_classic_protocol_to_kip_848_and_back(
    cluster: LocalCluster,
) -> None:
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("switched", partitions=2)
    async with AsyncExitStack() as first, AsyncExitStack() as second, AsyncExitStack() as third:
        old = await first.enter_async_context(consuming(cluster, ["switched"], group_protocol="classic"))
        await asyncio.to_thread(produce, cluster, "switched", 20)
        await until_true(lambda: len(old.values) >= 20)
        members = [old]
        for leaving, joining, protocol in ((first, second, "consumer"), (second, third, "classic")):
            new = await joining.enter_async_context(consuming(cluster, ["switched"], group_protocol=protocol))
            await until_true(lambda new=new: new.joins >= 3 or bool(new.errors))
            assert (new.errors, new.assigned) == ([], set())
            await leaving.aclose()
            await asyncio.to_thread(produce, cluster, "switched", 20)
            await until_true(lambda new=new: len(new.values) >= 20)
            members.append(new)
    assert [(sorted(member.values), member.errors) for member in members] == [([*range(20)], [])] * 3


async def test_kafka_range_assignor_gives_a_member_the_same_partition_numbers_of_both_topics(
    cluster: LocalCluster,
) -> None:
    topics = ["left", "right"]
    options = {"group_protocol": "consumer", "group_remote_assignor": "range"}
    await until_newest_version(cluster)
    async with raftmq.connect(cluster.bootstrap) as client:
        for topic in topics:
            await client.admin.create_topic(topic, partitions=3)
        async with consuming(cluster, topics, **options) as one, consuming(cluster, topics, **options) as other:
            expected = [{(topic, number) for topic in topics for number in numbers} for numbers in ([2], [0, 1])]
            await until_true(lambda: sorted([one.assigned, other.assigned], key=len) == expected)
            assert (await client.groups.describe("left")).assignor == "range"
