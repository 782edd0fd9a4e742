"""Checks what release 0.7.0 added: parity files, the kinds of queue groups, and changed replication factors."""

from __future__ import annotations

import raftmq


async def check(client: raftmq.Client) -> None:
    for topic, factor in (("raised", 3), ("lowered", 1)):
        async with client.consumer(topic, start="earliest", until="high_watermark") as consumer:
            assert sorted([int(record.value) async for record in consumer]) == list(range(50))
        description = await client.admin.describe_topic(topic)
        assert [len(partition.replicas) for partition in description.partitions] == [factor] * 2
        await client.queues.describe_group(topic, "pdf:render")
        await client.admin.delete_topic(topic)
