"""Full partitions on real processes reject records with an error, and accept them again once capacity is freed."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common import rpc_methods
from raftmq.errors import MessageTooLarge, Outcome, OverflowDropped, QueueFull, QuotaExceeded
from raftmq.v1 import broker_pb2, types_pb2
from tests.integration.workload import until

pytestmark = pytest.mark.integration

TOPIC = "sale"
TIMEOUT_MS = 60_000


async def _send(
    client: raftmq.Client, name: str, records: int = 10, topic: str = TOPIC, priority: int = 0
) -> types_pb2.Receipt:
    """Send one request without retries, and raise the server's error."""
    record = types_pb2.Record(value=b"x" * 100, priority=priority)
    request = broker_pb2.ProduceRequest(topic=topic, partition=0, message_id=name, records=[record] * records)
    node = client._router.metadata.channels()[0]
    answer: broker_pb2.ProduceResponse = await node.call(rpc_methods.PRODUCE, request, timeout_ms=TIMEOUT_MS)
    return answer.receipt


async def _send_to_known_readers(
    client: raftmq.Client, name: str, records: int = 10, topic: str = TOPIC, priority: int = 0
) -> types_pb2.Receipt:
    """Like `_send`, but retry until the leader has looked up the topic's readers, which it does every second. It drops
    nothing before that."""
    while True:
        try:
            return await _send(client, name, records, topic, priority)
        except QueueFull as refused:
            await asyncio.sleep(refused.retry_after_ms / 1000)


async def test_partition_at_its_backlog_limit_rejects_or_drops_records_as_its_overflow_policy_says(
    cluster: LocalCluster,
) -> None:
    async with raftmq.connect(cluster.bootstrap) as client:
        topic = await client.admin.create_topic(TOPIC, partitions=1, replication_factor=3, max_depth_records=20)
        assert (topic.max_depth_records, topic.overflow) == (20, "reject")
        await _send(client, "a")
        await _send(client, "b")
        with pytest.raises(QueueFull) as refused:
            await _send(client, "c")
        assert refused.value.outcome is Outcome.NOT_APPLIED
        assert refused.value.retry_after_ms > 0
        assert refused.value.metadata["limit"] == "20"
        assert (await _send(client, "a")).duplicate, "what is in the log already needs no room"

        # A producer keeps trying, in order, and goes on when the limit is raised under it.
        async with client.producer(TOPIC, linger_ms=0, max_batch_records=10) as producer:
            futures = [await producer.enqueue(str(number).encode(), partition=0) for number in range(30)]
            await client.admin.alter_topic(TOPIC, max_depth_records=60)
            assert [(await future).offset for future in futures] == list(range(20, 50))

        await _alter(client, max_depth_records=50, overflow="drop_oldest")
        assert (await _send_to_known_readers(client, "d")).base_offset == 50

        async def trimmed() -> bool:
            [bounds] = await client.list_offsets(TOPIC)
            return bounds.high_watermark == 60 and bounds.log_start_offset >= 10

        await until(trimmed)

        await _alter(client, max_depth_records=30, overflow="sample", sample_one_in=1_000)
        with pytest.raises(OverflowDropped) as dropped:
            await _send_to_known_readers(client, "e", 1)
        assert dropped.value.outcome is Outcome.NOT_APPLIED
        async with client.producer(TOPIC) as producer:
            with pytest.raises(OverflowDropped):
                await producer.send(b"too much", partition=0)
            await _alter(client, max_depth_records=0)
            assert (await producer.send(b"enough room", partition=0)).offset == 60


async def test_partition_backlog_limits_drop_low_priority_first_and_cap_bytes_and_age(cluster: LocalCluster) -> None:
    async with raftmq.connect(cluster.bootstrap) as client, asyncio.TaskGroup() as limits:
        limits.create_task(_check_lowest_priority_is_dropped_first(client))
        limits.create_task(_check_byte_limit(client))
        limits.create_task(_check_age_limit(client))


async def _check_lowest_priority_is_dropped_first(client: raftmq.Client) -> None:
    """Of 20 records, priority 0 may fill 11, priority 4 may fill 15, and priority 9 all."""
    name = "urgent"
    await client.admin.create_topic(
        name, partitions=1, replication_factor=3, max_depth_records=20, overflow="drop_lowest_priority"
    )
    assert (await _send(client, "a", 10, name)).base_offset == 0
    with pytest.raises(OverflowDropped, match="priority 0 is too low") as dropped:
        await _send_to_known_readers(client, "b", 5, name)
    assert dropped.value.outcome is Outcome.NOT_APPLIED
    assert (await _send(client, "c", 5, name, priority=4)).base_offset == 10
    with pytest.raises(OverflowDropped, match="priority 4 is too low"):
        await _send_to_known_readers(client, "d", 5, name, priority=4)
    assert (await _send(client, "e", 5, name, priority=9)).base_offset == 15
    with pytest.raises(QueueFull):
        await _send(client, "f", 1, name, priority=9)


async def _check_byte_limit(client: raftmq.Client) -> None:
    name = "large"
    await client.admin.create_topic(name, partitions=1, replication_factor=3, max_depth_bytes=5_000)
    await _send(client, "a", 30, name)
    with pytest.raises(QueueFull) as refused:
        await _send(client, "b", 30, name)
    metadata = refused.value.metadata
    assert (metadata["measure"], metadata["limit"]) == ("bytes", "5000")
    assert int(metadata["depth"]) > 6_000
    assert (await _send(client, "c", 1, name)).base_offset == 30, "a small one has room"
    with pytest.raises(MessageTooLarge):
        await _send(client, "d", 60, name)


async def _check_age_limit(client: raftmq.Client) -> None:
    name = "stale"
    await client.admin.create_topic(name, partitions=1, replication_factor=3, max_depth_age_ms=500)
    sent = 0

    async def refused() -> bool:
        nonlocal sent
        try:
            await _send(client, str(sent), 1, name)
        except QueueFull as full:
            return full.metadata["measure"] == "age_ms"
        sent += 1
        return False

    await until(refused)
    assert sent > 0
    await _alter(client, name, overflow="drop_oldest")
    assert (await _send_to_known_readers(client, "new", 1, name)).base_offset == sent

    async def trimmed() -> bool:
        [bounds] = await client.list_offsets(name)
        return bounds.log_start_offset > 0

    await until(trimmed)


async def test_new_produce_quota_throttles_only_its_client_and_keeps_record_order(cluster: LocalCluster) -> None:
    async with (
        raftmq.connect(cluster.bootstrap) as operator,
        raftmq.connect(cluster.bootstrap, client_id="greedy") as greedy,
    ):
        await operator.admin.create_topic(TOPIC, partitions=1, replication_factor=3)
        await _send(greedy, "free")
        await operator.admin.set_quota("greedy", produce_bytes_per_s=9_000)
        await operator.admin.set_quota("", requests_per_s=1_000_000)

        async def held_up() -> QuotaExceeded | None:
            try:
                await _send(greedy, "more", 40)
            except QuotaExceeded as refused:
                return refused
            return None

        refused = None
        while refused is None:  # each node lets one through at most, in debt, once it knows
            refused = await held_up()
        assert refused.outcome is Outcome.NOT_APPLIED
        assert refused.retry_after_ms > 0
        assert (await _send(operator, "others")).base_offset is not None

        # What a producer of that client sends comes in all the same, in order, as fast as it may.
        async with greedy.producer(TOPIC, linger_ms=0, max_batch_records=10) as producer:
            futures = [await producer.enqueue(b"x" * 100, partition=0) for _ in range(50)]
            offsets = [(await future).offset for future in futures]
        assert offsets == list(range(offsets[0] or 0, (offsets[0] or 0) + 50))

        assert [quota.client_id for quota in await operator.admin.list_quotas()] == ["", "greedy"]
        await operator.admin.delete_quota("greedy")
        with pytest.raises(raftmq.errors.NotFound):
            await operator.admin.delete_quota("greedy")


async def _alter(client: raftmq.Client, topic: str = TOPIC, **settings: Any) -> None:
    """Alter a topic, and wait until every node has the new settings."""
    newest = (await client.admin.alter_topic(topic, **settings)).version
    request = broker_pb2.GetMetadataRequest(topics=[topic])

    async def known() -> bool:
        nodes = client._router.metadata.channels()
        answers = [await node.call(rpc_methods.GET_METADATA, request, timeout_ms=TIMEOUT_MS) for node in nodes]
        return len(nodes) == 3 and all(answer.topics[0].version >= newest for answer in answers)

    await until(known)
