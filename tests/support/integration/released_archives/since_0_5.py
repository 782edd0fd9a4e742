"""Checks what release 0.5.0 added: segment files, a tiered topic, and paged deduplication ids and dead letters."""

from __future__ import annotations

import raftmq
from tests.integration.workload import until


async def records(client: raftmq.Client) -> None:
    async def is_mostly_in_the_bucket() -> bool:
        size = await client.monitoring.topic_size("cold")  # None until the nodes have taken their first sample
        return size is not None and size.remote_bytes >= 1_000_000

    await until(is_mostly_in_the_bucket)
    for topic in ("cold", "segments"):
        async with client.consumer(topic, start="earliest", until="high_watermark") as consumer:
            assert [record.value async for record in consumer] == [b"%06d " % n * 100 for n in range(2_000)]
    first = await client.queues.receive("cold", "late", 1, wait_ms=20_000)
    assert len(first) == 1


async def paged(client: raftmq.Client) -> None:
    for n in (0, 1_500, 2_999):
        [receipt] = await client.send_once("paged", [raftmq.NewRecord(b"%d" % n)], message_id=f"id-{n}")
        assert receipt.duplicate
    reasons, offset = [], 0
    while offset is not None:
        letters, offset = await client.queues.peek("paged", "workers", 0, "parked", offset=offset)
        reasons += [letter.reason for letter in letters]
    assert reasons == ["broken"] * 3_000


async def delayed(client: raftmq.Client) -> None:
    """Since cluster version 14, a delayed AMQP message waits here, and not in its destination."""
    _, counts = await client.queues.describe_group("raftmq.delayed", "amqp")
    assert sum(one.backlog for one in counts) == 1


async def clear(client: raftmq.Client) -> None:
    for topic in ("cold", "paged", "segments", "raftmq.delayed"):
        await client.admin.delete_topic(topic)


async def check(client: raftmq.Client) -> None:
    await records(client)
    await paged(client)
    await delayed(client)
    await clear(client)
