"""Checks what release 0.1.0 stored: topics, records, exchanges, offsets, queues and quotas."""

from __future__ import annotations

import asyncio

import raftmq
from tests.integration.workload import until


async def read(client: raftmq.Client, topic: str) -> list[raftmq.ConsumedRecord]:
    async with client.consumer(topic, start="earliest", until="high_watermark") as consumer:
        return [record async for record in consumer]


async def topics(client: raftmq.Client) -> None:
    found = {}

    async def has_only_its_own() -> bool:
        """A node may not have learned yet that the checks of later releases have deleted their topics."""
        found.clear()
        found.update({topic.name: topic for topic in await client.admin.list_topics()})
        return len(found) <= 6

    await until(has_only_its_own)
    assert sorted(found) == ["buried", "jobs", "narrow", "orders", "packed", "trimmed"]
    orders, narrow = found["orders"], found["narrow"]
    assert len(orders.partitions) == 3
    assert orders.replication_factor == 3
    assert orders.retention_ms == 100 * 365 * 24 * 3600 * 1000
    assert (narrow.max_depth_records, narrow.overflow) == (50, "reject")
    assert found["packed"].max_batch_bytes == 65_536


async def records(client: raftmq.Client) -> None:
    orders = await read(client, "orders")
    assert sorted(r.value for r in orders) == sorted(b"order %d" % n for n in range(600))
    assert {r.headers for r in orders if r.value == b"order 41"} == {(("n", b"41"),)}
    for customer in range(20):
        of_one = [int((r.value or b"").split()[1]) for r in orders if r.key == b"customer-%d" % customer]
        assert of_one == sorted(of_one)
    packed = await read(client, "packed")
    texts = [b"%s %d " % (codec, n) * 20 for codec in (b"zstd", b"lz4", b"none") for n in range(100)]
    assert [r.value for r in packed] == texts
    [bounds] = await client.list_offsets("trimmed")
    assert bounds.high_watermark == 2000
    assert bounds.log_start_offset > 0
    trimmed = await read(client, "trimmed")
    assert [r.offset for r in trimmed] == list(range(bounds.log_start_offset, 2000))
    [again] = await client.send_once("jobs", [raftmq.NewRecord(b"once", b"key")], message_id="only-once")
    assert again.duplicate


async def exchanges(client: raftmq.Client) -> None:
    found = {exchange.name: exchange for exchange in await client.exchanges.list()}
    assert sorted(found) == ["by-header", "events", "unclaimed"]
    for key, topics in (("orders.eu.created", ["orders"]), ("refunds.eu", ["buried"])):
        route = await client.exchanges.trace("events", routing_key=key)
        assert [str(topic) for topic in route.topics] == topics
    route = await client.exchanges.trace("by-header", headers={"region": b"eu"})
    assert [str(topic) for topic in route.topics] == ["orders"]


async def groups(client: raftmq.Client) -> None:
    committed = await client.groups.committed("billing")
    seen = {partition: (one.offset, one.metadata) for partition, one in committed.items()}
    assert seen == {("orders", 0): (10, "first of May"), ("orders", 2): (7, "first of May")}


async def queues(client: raftmq.Client) -> None:
    group, [counts] = await client.queues.describe_group("jobs", "packers")
    assert (group.settings.attempts_max, group.settings.ordered_by_key) == (3, True)
    assert (counts.acked, counts.parked, counts.retried, counts.done) == (4, 1, 1, 4)
    [letter], _ = await client.queues.peek("jobs", "packers", 0, "parked")
    assert (letter.reason, letter.error) == ("broken", "no such address")
    assert len(await read(client, "buried")) == 1
    [done] = await client.queues.find_processed("jobs", "packers", [b"order-7"])
    assert done.key == b"order-7"
    paused, _ = await client.queues.describe_group("jobs", "paused")
    assert (paused.settings.paused, paused.settings.drain_per_s) == (True, 5)
    seen: list[bytes | None] = []
    async with client.queue("jobs", "packers", worker="checker") as worker:
        async with asyncio.timeout(60):
            async for message in worker:
                seen.append(message.value)
                await message.ack()
                if len(seen) == 15:
                    break
    assert len(set(seen)) == 15
    assert b"for later" not in seen


async def quotas(client: raftmq.Client) -> None:
    [quota] = await client.admin.list_quotas()
    assert (quota.client_id, quota.fetch_bytes_per_s) == ("reports", 1_000_000)


async def check(client: raftmq.Client) -> None:
    await topics(client)
    await records(client)
    await exchanges(client)
    await groups(client)
    await queues(client)
    await quotas(client)
