"""Helpers for the tests of mirrors: they run one, read what it reports, and write and read records."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

from raftmq.client.client import Client
from raftmq.common.ids import GroupId, Offset
from raftmq.core.records.protobuf_wire import encode_record
from raftmq.mirror.destination import Destination
from raftmq.mirror.promotion import findings_of, wait_for_mirror
from raftmq.mirror.raftmq_source import RaftmqSource
from raftmq.mirror.runner import Mirror, MirrorOptions
from raftmq.mirror.source import RecordSlice
from raftmq.sim import Cluster
from tests.protocols.amqp.client import until

TOPIC = "orders"


@asynccontextmanager
async def mirroring(
    source: Client, client: Client, pattern: str = "*", include: Sequence[str] = ()
) -> AsyncIterator[None]:
    options = MirrorOptions([pattern], interval_s=0.05, include=include)
    running = asyncio.create_task(Mirror(RaftmqSource(source), client, options, print).run())

    async def has_copy() -> bool:
        assert not running.done(), running.result()
        return any(
            topic.mirror_source and options.is_topic_selected(topic.name) for topic in await client.admin.list_topics()
        )

    try:
        await until(has_copy)
        yield
    finally:
        running.cancel()
        await asyncio.wait([running])


async def differences(client: Client, topic: str) -> list[str]:
    """Wait as a promotion of `topic` does, and return the kind of each difference."""

    async def is_created() -> bool:
        return any(one.name == topic for one in await client.admin.list_topics())

    await until(is_created)
    topics, is_confirmed, _ = await wait_for_mirror(Destination(client), [topic], 120)
    assert is_confirmed
    return [one.kind for one in findings_of(topics) if not one.is_limit]


def simulate(scenario: Callable[[Client], Awaitable[None]]) -> None:
    async def connected(client: Client) -> None:
        async with client:
            await scenario(client)

    with Cluster(nodes=1) as cluster:
        # The simulator rejects deletions of records that it was not told about.
        cluster._cluster.checker.histories.deleted_below.update({GroupId(group): Offset(3) for group in range(1, 20)})
        cluster.run(connected(cluster.client()), limit_s=120)


def records_at(*offsets: int, end: int = 0) -> RecordSlice:
    return RecordSlice(end or offsets[-1] + 1, list(offsets), [encode_record(b"key", b"%d" % at) for at in offsets])


async def write(client: Client, *values: bytes, topic: str = TOPIC, partition: int = 0) -> None:
    async with client.producer(topic) as producer:
        for value in values:
            await producer.send(value, partition=partition)


async def read(client: Client, topic: str) -> list[tuple[int, bytes | None]]:
    async with client.consumer(topic, start="earliest", until="high_watermark") as consumer:
        return [(record.offset, record.value) async for record in consumer]
