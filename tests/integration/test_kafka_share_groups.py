"""Share consumers on real nodes. The tests of logins, tiered storage and a lost node have more."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from pathlib import Path
from subprocess import PIPE

import pytest
from confluent_kafka import AcknowledgeType, Message, Producer

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.settings import QueueSettings
from tests.integration.toolchains import copy_client, fetch_jars, run_build, tool
from tests.integration.workload import until
from tests.support.integration.kafka import (
    WAIT_S,
    configure_group,
    settings,
    settle,
    share_consumer,
    until_newest_version,
)

pytestmark = pytest.mark.integration
CONFIGS = {"share.auto.offset.reset": "earliest", "share.record.lock.duration.ms": "600000"}


async def test_share_consumer_accepts_releases_and_rejects_committed_records(cluster: LocalCluster) -> None:
    def verdict(message: Message) -> AcknowledgeType:
        if message.value() == b"flaky" and message.delivery_count() == 1:
            return AcknowledgeType.RELEASE
        return AcknowledgeType.REJECT if message.value() == b"poison" else AcknowledgeType.ACCEPT

    def work() -> list[Message]:
        producer = Producer(settings(cluster, transactional_id="till"))
        producer.init_transactions(WAIT_S)
        for value in (b"good", b"aborted", b"flaky", b"poison"):
            producer.begin_transaction()
            producer.produce("orders", value, b"key", partition=0, headers={"origin": b"till"})
            producer.flush(WAIT_S)
            (producer.abort_transaction if value == b"aborted" else producer.commit_transaction)(WAIT_S)
        configure_group(settings(cluster), "packers", CONFIGS | {"errors.deadletterqueue.topic.name": "rejected"})
        with share_consumer(settings(cluster), "packers", "orders") as consumer:
            return settle(consumer, 4, verdict)

    await until_newest_version(cluster)
    async with raftmq.connect(cluster.bootstrap) as client:
        for topic in ("orders", "rejected"):
            await client.admin.create_topic(topic, partitions=1)
        found = await asyncio.to_thread(work)
        deliveries = sorted((message.value(), message.delivery_count()) for message in found)
        assert deliveries == [(b"flaky", 1), (b"flaky", 2), (b"good", 1), (b"poison", 1)]
        assert (found[0].key(), found[0].headers()) == (b"key", [("origin", b"till")])
        async with client.consumer("rejected", start="earliest") as consumer:
            assert (await anext(consumer)).value == b"poison"


async def test_compaction_waits_for_a_kafka_share_group_to_read_and_a_later_group_skips_the_gaps(
    cluster: LocalCluster,
) -> None:
    def offsets(group: str, count: int) -> list[int]:
        configure_group(settings(cluster), group, CONFIGS)
        with share_consumer(settings(cluster), group, "prices") as consumer:
            return [message.offset() for message in settle(consumer, count)]

    async def is_compacted() -> bool:
        async with client.consumer("prices", start="earliest", until="high_watermark") as consumer:
            return [record.offset async for record in consumer] == [1, 2]

    await until_newest_version(cluster)
    async with raftmq.connect(cluster.bootstrap) as client, AsyncExitStack() as stack:
        compaction = {"cleanup_policy": "compact", "max_compaction_lag_ms": 100}
        await client.admin.create_topic("prices", partitions=1, queue_groups={"old": QueueSettings()}, **compaction)
        producer = await stack.enter_async_context(client.producer("prices"))
        for key in (b"socks", b"socks", b"hat"):  # the newest batch is compacted late
            await producer.send(b"4.99", key=key)
        assert await asyncio.to_thread(offsets, "old", 3) == [0, 1, 2]
        await until(is_compacted)
        await client.queues.set_group("prices", "new", QueueSettings())
        await producer.send(b"4.99", key=b"belt")
        assert await asyncio.to_thread(offsets, "new", 3) == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_spring_share_container_accepts_releases_and_rejects_records(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    place = copy_client("kafka-spring", tmp_path)
    fetch_jars(place)
    run_build([tool("javac"), "-cp", "libs/*", "-d", "build", "src/main/java/Check.java"], place)

    async def is_settled() -> bool:
        return (await client.queues.describe_group("orders", "packers"))[1][0].lowest_unfinished == 3

    await until_newest_version(cluster)
    async with raftmq.connect(cluster.bootstrap) as client:
        for topic in ("orders", "rejected"):
            await client.admin.create_topic(topic, partitions=1)
        async with client.producer("orders") as producer:
            for value in (b"good", b"flaky", b"poison"):
                await producer.send(value)
        configs = CONFIGS | {"errors.deadletterqueue.topic.name": "rejected"}
        await asyncio.to_thread(configure_group, settings(cluster), "packers", configs)
        arguments = (
            "-cp",
            "libs/*:build",
            "Check",
            str(settings(cluster)["bootstrap.servers"]),
            "orders",
            "packers",
            "4",
        )
        java = await asyncio.create_subprocess_exec(tool("java"), *arguments, cwd=place, stdin=PIPE, stdout=PIPE)
        try:
            assert sorted(json.loads(await java.stdout.readline())) == ["flaky:1", "flaky:2", "good:1", "poison:1"]
            await until(is_settled)
        finally:
            await java.communicate(b"\n")
        assert java.returncode == 0
        async with client.consumer("rejected", start="earliest") as consumer:
            assert (await anext(consumer)).value == b"poison"
