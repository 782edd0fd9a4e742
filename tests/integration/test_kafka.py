"""Kafka clients on real nodes. librdkafka represents all clients here."""

from __future__ import annotations

import asyncio
import struct
import threading
import time
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
    ResourceType,
)

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.protocols.kafka.wire.errors import ErrorCode
from tests.integration.workload import until
from tests.support.integration.kafka import WAIT_S, bootstrap, produce, settings

with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)  # kafka-python reads its schemas by an old function
    import kafka
    from kafka.admin import KafkaAdminClient
    from kafka.consumer.fetcher import FetchSessionHandler

pytestmark = pytest.mark.integration


def consume(
    cluster: LocalCluster, topic: str, group: str, count: int, meanwhile: Callable[[], object] | None = None
) -> list[int]:
    """The values of `count` records, read in a group that commits all of them."""
    options = {"auto_offset_reset": "earliest", "group_id": group, "enable_auto_commit": False}
    consumer = Consumer(settings(cluster, **options))
    found = []
    until_s = time.monotonic() + WAIT_S
    consumer.subscribe([topic])
    try:
        while len(found) < count and time.monotonic() < until_s:
            for message in consumer.consume(100, timeout=0.2):
                assert message.error() is None, message.error()
                found.append(int(message.value()))
            if found and meanwhile is not None:
                meanwhile, act = None, meanwhile
                act()
        consumer.commit(asynchronous=False)
    finally:
        consumer.close()
    return found


async def test_kafka_and_grpc_clients_see_the_same_records_and_offsets(cluster: LocalCluster) -> None:
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("shared", partitions=3)
        await asyncio.to_thread(produce, cluster, "shared", 500)
        async with client.producer("shared") as producer:
            for number in range(500, 600):
                await producer.send(b"%d" % number, key=b"key")
        found = await asyncio.to_thread(consume, cluster, "shared", "kafka", 600)
        assert sorted(found) == list(range(600)), "each once"
        described = await client.groups.describe("kafka")
        assert {partition.lag for partition in described.partitions} == {0}
        async with client.consumer("shared", group="grpc") as consumer:
            records = [await anext(consumer) for _ in range(600)]
    assert sorted(int(record.value) for record in records) == list(range(600))
    first = next(record for record in records if record.value == b"0")
    assert (first.key, first.headers) == (b"key 0", (("n", b"0"),))


async def test_kafka_producer_writes_each_record_once_when_the_leader_is_killed(cluster: LocalCluster) -> None:
    loop = asyncio.get_running_loop()
    async with raftmq.connect(cluster.bootstrap) as client:
        topic = await client.admin.create_topic("outlives", partitions=1)
        victim = topic.partitions[0].leader

        def kill() -> None:
            asyncio.run_coroutine_threadsafe(cluster.kill(victim), loop).result()

        await asyncio.to_thread(produce, cluster, "outlives", 2_000, kill)
        await cluster.start(victim)
        await cluster.wait_ready()
    found = await asyncio.to_thread(consume, cluster, "outlives", "outlives", 2_000)
    assert found == list(range(2_000)), "each once, in order"


async def test_a_consumer_uses_a_fetch_session_and_replaces_a_lost_one(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """librdkafka has no fetch sessions, so this uses kafka-python. A node evicts a session only after minutes, so the
    client is given an id that the node does not know, which gets the same response.
    """
    handle = FetchSessionHandler.handle_response
    responses: list[tuple[int, int, int]] = []
    """The epoch of each request, and the error code and number of partitions of its response."""

    def noted(handler: Any, response: Any) -> bool:
        partitions = sum(len(topic.partitions) for topic in response.responses)
        responses.append((handler.next_metadata.epoch, response.error_code, partitions))
        is_valid = handle(handler, response)
        if len(responses) == 3:
            handler.next_metadata.session_id += 1_000_000
        return is_valid

    def read() -> list[int]:
        consumer = kafka.KafkaConsumer(
            bootstrap_servers=bootstrap(cluster), auto_offset_reset="earliest", fetch_max_wait_ms=20
        )
        producer = Producer(settings(cluster))
        found = list[int]()
        until_s = time.monotonic() + WAIT_S
        try:
            consumer.assign([kafka.TopicPartition("sessions", index) for index in range(2)])
            for number in range(10):
                producer.produce("sessions", b"%d" % number, partition=number % 2)
                assert producer.flush(WAIT_S) == 0
                while len(found) <= number and time.monotonic() < until_s:
                    found += [int(one.value) for records in consumer.poll(100).values() for one in records]
        finally:
            consumer.close()
        return found

    monkeypatch.setattr(FetchSessionHandler, "handle_response", noted)
    admin = AdminClient(settings(cluster))
    topic = NewTopic("sessions", 2, replica_assignment=[[1], [1]])
    await asyncio.to_thread(admin.create_topics([topic])["sessions"].result, WAIT_S)
    assert await asyncio.to_thread(read) == list(range(10))
    assert [code for _, code, _ in responses if code] == [ErrorCode.FETCH_SESSION_ID_NOT_FOUND]
    assert responses[4][0] == 0, "it opens a new session"
    assert any(epoch > 0 and partitions < 2 for epoch, _, partitions in responses[5:])


KEPT = {"segment.bytes": "104857600", "min.insync.replicas": "1"}
"""Settings that make no difference here."""
COMPACTED = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.1", "delete.retention.ms": "100"}


async def test_kafka_admin_client_creates_alters_grows_and_deletes_topics(cluster: LocalCluster) -> None:
    admin = AdminClient(settings(cluster))

    def described(topic: str) -> dict[str, str]:
        found = admin.describe_configs([ConfigResource(ResourceType.TOPIC, topic)])
        return {name: entry.value for name, entry in next(iter(found.values())).result(WAIT_S).items()}

    def change() -> dict[str, str]:
        topics = {"limited": {"retention.ms": "60000", **KEPT}, "newest": COMPACTED}
        made = admin.create_topics([NewTopic(name, 2, 3, config=config) for name, config in topics.items()])
        for topic in made.values():
            topic.result(WAIT_S)
        assert described("newest").items() >= COMPACTED.items()
        resource = ConfigResource(ResourceType.TOPIC, "limited")
        longer = ConfigEntry("retention.ms", "-1", incremental_operation=AlterConfigOpType.SET)
        resource.add_incremental_config(longer)
        admin.incremental_alter_configs([resource])[resource].result(WAIT_S)
        return described("limited")

    configs = await asyncio.to_thread(change)
    assert (configs["retention.ms"], configs["cleanup.policy"]) == ("-1", "delete")
    assert configs.items() >= KEPT.items()
    strange = NewTopic("strange", 1, 3, config={"unclean.leader.election.enable": "true"})
    with pytest.raises(KafkaException, match=r"never elected leader"):
        await asyncio.to_thread(lambda: admin.create_topics([strange])["strange"].result(WAIT_S))
    await asyncio.to_thread(_grow, admin)
    deleted = admin.delete_topics(["limited"])
    await asyncio.to_thread(deleted["limited"].result, WAIT_S)
    assert "limited" not in (await asyncio.to_thread(admin.list_topics, timeout=WAIT_S)).topics


def _grow(admin: AdminClient) -> None:
    """Add a third partition to the topic "limited", and check that a count that is no increase is rejected."""
    for count, is_check in ((3, True), (3, False)):
        admin.create_partitions([NewPartitions("limited", count)], validate_only=is_check)["limited"].result(WAIT_S)
        partitions = admin.list_topics("limited", timeout=WAIT_S).topics["limited"].partitions
        assert len(partitions) == (2 if is_check else 3)
    for count in (2, 3):
        with pytest.raises(KafkaException) as refused:
            admin.create_partitions([NewPartitions("limited", count)])["limited"].result(WAIT_S)
        assert refused.value.args[0].code() == KafkaError.INVALID_PARTITIONS


async def test_kafka_delete_records_moves_the_log_start_and_offsets_for_times_skips_deleted_records(
    cluster: LocalCluster,
) -> None:
    def change() -> tuple[list[int], int, int]:
        producer = Producer(settings(cluster))
        part = partial(TopicPartition, "dated", 0)
        for number in range(10):
            producer.produce("dated", b"%d" % number, partition=0, timestamp=1_000_000 + 10_000 * number)
        assert producer.flush(WAIT_S) == 0
        admin = AdminClient(settings(cluster))
        (deleting,) = admin.delete_records([part(4)], request_timeout=WAIT_S).values()
        low_watermark = deleting.result(WAIT_S).low_watermark
        reader = Consumer(settings(cluster, group_id="dated", auto_offset_reset="earliest"))
        try:
            times = [reader.offsets_for_times([part(at)], WAIT_S)[0].offset for at in (0, 1_045_000, 2_000_000)]
            reader.assign([part(2)])
            message = reader.poll(WAIT_S)
            assert message is not None
        finally:
            reader.close()
        return times, low_watermark, int(message.value())

    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("dated", partitions=1)
        assert await asyncio.to_thread(change) == ([4, 5, -1], 4, 4), "who stood before goes on with the oldest"
        (bounds,) = await client.list_offsets("dated")
    assert (bounds.log_start_offset, bounds.high_watermark) == (4, 10)


async def test_kafka_admin_client_describes_cluster_broker_configs_and_log_dirs(cluster: LocalCluster) -> None:
    def ask() -> tuple[int, str, list[dict]]:
        admin = AdminClient(settings(cluster))
        described = admin.describe_cluster().result(WAIT_S)
        broker = ConfigResource(ResourceType.BROKER, str(described.nodes[0].id))
        configs = next(iter(admin.describe_configs([broker]).values())).result(WAIT_S)
        other = KafkaAdminClient(bootstrap_servers=bootstrap(cluster).split(","))
        try:
            return len(described.nodes), configs["node.id"].value, other.describe_log_dirs(["sized"])
        finally:
            other.close()

    async with raftmq.connect(cluster.bootstrap) as client:

        async def is_in_sync() -> bool:
            return len((await client.admin.describe_topic("sized")).partitions[0].in_sync) == 3

        await client.admin.create_topic("sized", partitions=1)
        await until(is_in_sync)
        async with client.producer("sized") as producer:
            await producer.send(bytes(10_000))

    async def is_counted_everywhere() -> bool:
        """A follower counts the record a moment after it has stored it."""
        nodes, node, logs = await asyncio.to_thread(ask)
        assert (nodes, node in {"1", "2", "3"}) == (3, True)
        sizes = [part["partition_size"] for log in logs for part in log["log_dirs"][0]["topics"][0]["partitions"]]
        assert len(sizes) == 3
        return min(sizes) > 10_000

    await until(is_counted_everywhere)


async def _has_one(member) -> bool:
    return len(member.assignment) == 1


async def test_kafka_and_grpc_consumers_share_one_group(cluster: LocalCluster) -> None:
    """With server-side assignment, the second member gets a partition after the first has released it."""
    by_kafka: list[int] = []
    by_grpc: list[int] = []
    stopped = threading.Event()

    def read() -> None:
        options = {"group_protocol": "consumer", "group_id": "common", "auto_offset_reset": "earliest"}
        consumer = Consumer(settings(cluster, enable_auto_commit=False, **options))
        consumer.subscribe(["^comm.*"])
        try:
            while not stopped.is_set():
                if messages := consumer.consume(100, timeout=0.2):
                    by_kafka.extend(int(message.value()) for message in messages)
                    consumer.commit(asynchronous=False)
        finally:
            consumer.close()

    async def read_all(count: int) -> bool:
        return len(by_kafka) + len(by_grpc) >= count

    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("common", partitions=2)
        reading = asyncio.create_task(asyncio.to_thread(read))
        try:
            await asyncio.to_thread(produce, cluster, "common", 200)
            await until(partial(read_all, 200))
            async with client.consumer("common", group="common") as member:
                await until(partial(_has_one, member))
                async with client.producer("common") as producer:
                    for number in range(200, 300):
                        await producer.send(b"%d" % number, partition=number % 2)
                by_grpc += [int((await anext(member)).value or b"") for _ in range(50)]
                await until(partial(read_all, 300))
        finally:
            stopped.set()
            await reading
    assert sorted(by_kafka + by_grpc) == list(range(300)), "each once"


async def test_malformed_kafka_request_closes_only_its_own_connection(cluster: LocalCluster) -> None:
    port = cluster.config.nodes[0].kafka_port
    bad = [
        b"GET / HTTP/1.1\r\n\r\n",
        struct.pack(">i", 2**31 - 1),
        struct.pack(">ihhih", 10, 3, 999, 1, -1),
        struct.pack(">ihhih", 10, 999, 0, 1, -1),
        struct.pack(">ihhihi", 14, 3, 1, 1, -1, 2**31 - 1),
        struct.pack(">ihhihiih1siiq", 37, 2, 1, 1, -1, -1, 1, 1, b"t", 1, -1, -1),  # the offsets of partition -1
    ]
    for data in bad:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(data)
        async with asyncio.timeout(WAIT_S):
            assert await reader.read() == b""
        writer.close()
    admin = AdminClient(settings(cluster))
    assert len((await asyncio.to_thread(admin.list_topics, timeout=WAIT_S)).brokers) == 3


async def test_kafka_consumer_commits_offsets_without_joining_the_group(cluster: LocalCluster) -> None:
    """Consumers that assign their own partitions commit this way."""
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("chosen", partitions=2)

        def commit() -> list[int]:
            consumer = Consumer(settings(cluster, group_id="by-hand"))
            try:
                consumer.commit(offsets=[TopicPartition("chosen", 1, 0)], asynchronous=False)
                found = consumer.committed([TopicPartition("chosen", 0), TopicPartition("chosen", 1)], timeout=WAIT_S)
            finally:
                consumer.close()
            return [partition.offset for partition in found]

        assert await asyncio.to_thread(commit) == [-1001, 0]
        assert {key: entry.offset for key, entry in (await client.groups.committed("by-hand")).items()} == {
            ("chosen", 1): 0
        }


async def test_kafka_group_survives_coordinator_failover_without_a_rebalance(cluster: LocalCluster) -> None:
    """The group keeps its generation, so no member rejoins and nothing is read twice."""
    loop = asyncio.get_running_loop()
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("outlived", partitions=1)
        await asyncio.to_thread(produce, cluster, "outlived", 1_000)
        assignments: list[int] = []
        admin = AdminClient(settings(cluster))

        def read() -> list[int]:
            options = {"auto_offset_reset": "earliest", "group_id": "outlived", "enable_auto_commit": False}
            consumer = Consumer(settings(cluster, **options))
            found = []
            until_s = time.monotonic() + WAIT_S
            consumer.subscribe(["outlived"], on_assign=lambda _, partitions: assignments.append(len(partitions)))
            try:
                while len(found) < 1_000 and time.monotonic() < until_s:
                    batch = consumer.consume(250, timeout=0.2)
                    found += [int(message.value()) for message in batch if message.error() is None]
                    if batch:
                        consumer.commit(asynchronous=False)
                    if batch and len(assignments) == 1 and not killed:
                        described = admin.describe_consumer_groups(["outlived"])["outlived"].result(WAIT_S)
                        assert (described.state.name, len(described.members)) == ("STABLE", 1)
                        victim = described.coordinator.id
                        killed.append(victim)
                        asyncio.run_coroutine_threadsafe(cluster.kill(victim), loop).result()
            finally:
                consumer.close()
            return found

        killed: list[int] = []
        assert await asyncio.to_thread(read) == list(range(1_000)), "each once"
        assert (len(killed), assignments) == (1, [1])
        described = await client.groups.describe("outlived")
        assert (described.members, [partition.committed for partition in described.partitions]) == ((), [1_000])
