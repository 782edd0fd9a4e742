"""Checks what release 0.2.0 added: users, ACLs, added partitions, Kafka's batches and the states of a queue."""

from __future__ import annotations

import asyncio

import raftmq
from tests.support.integration.released_archives import ADDRESS

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
DELETED, QUEUE = 5, 6


async def users(client: raftmq.Client) -> None:
    assert await client.users.list() == ("billing", "shop")
    for name, password in (("billing", "a long password"), ("shop", "a password of its own")):
        async with raftmq.connect(ADDRESS, user=name, password=password) as own:
            assert await own.users.who_am_i() == name


async def rules(client: raftmq.Client) -> None:
    found = {(r.user, r.resource, r.name): (set(r.allow), set(r.deny)) for r in (await client.admin.list_rules()).rules}
    assert [
        found.get(("billing", *name), [()])[0] >= {"read"} for name in (("topic", "orders"), ("group", "billing"))
    ] == [True, True]
    assert [
        found.get(("shop", *name), [()])[0] >= {"write"} for name in (("topic", "orders.*"), ("exchange", "events"))
    ] == [True, True]
    assert {user for user, _, _ in found} == {"ann", "billing", "shop"}


async def partitions(client: raftmq.Client) -> None:
    bounds = {one.partition: one for one in await client.list_offsets("narrow")}
    assert sorted(bounds) == list(range(7))
    assert (bounds[DELETED].log_start_offset, bounds[DELETED].high_watermark) == (15, 20)
    async with client.consumer("narrow", partitions=[DELETED], start=15, until="high_watermark") as consumer:
        assert [record.value async for record in consumer] == [b"old %d" % n for n in range(15, 20)]


async def kafka(client: raftmq.Client) -> None:
    for partition, codec in enumerate(CODECS):
        async with client.consumer(
            "narrow", partitions=[partition], start="earliest", until="high_watermark"
        ) as consumer:
            found = [record async for record in consumer]
        assert [r.value for r in found] == [f"{codec} {n} ".encode() * 20 for n in range(20)]
        assert [r.key for r in found] == [b"key %d" % n for n in range(20)]
        assert [r.timestamp_ms for r in found] == [1_700_000_000_000 + n for n in range(20)]
        assert {r.headers for r in found} == {(("codec", codec.encode()), ("nothing", b""))}
    committed = await client.groups.committed("kafka-readers")
    offsets = [committed["narrow", partition].offset for partition in range(len(CODECS))]
    assert offsets == [10, 11, 12, 13, 14]


async def queue(client: raftmq.Client) -> None:
    states: dict[bytes | None, str] = {}
    for state in ("ready", "leased", "delayed", "parked"):
        for message in (await client.queues.peek("narrow", "states", QUEUE, state))[0]:
            states[message.value] = "waiting" if message.waiting else state
            if message.value == b"redriven":
                assert (message.redrives, message.reason, message.error) == (1, "broken", "the bank is gone")
    if states.get(b"leased") == "ready":  # its lease ends 12 hours after the archive was made
        states[b"leased"] = "leased"
    wanted = {b"parked": "parked", b"redriven": "parked", b"leased": "leased", b"scheduled": "delayed"}
    assert states == wanted | {b"waiting": "waiting", b"ready": "ready"}
    [done] = await client.queues.find_processed("narrow", "states", [b"invoice-1"])
    assert done.key == b"invoice-1"
    async with client.queue("narrow", "states", worker="checker", partitions=[QUEUE]) as worker:
        async with asyncio.timeout(60):
            async for message in worker:
                await message.ack()
                if message.value == b"ready":
                    break


async def check(client: raftmq.Client) -> None:
    await users(client)
    await rules(client)
    await partitions(client)
    await kafka(client)
    await queue(client)
