"""Mirrors within one simulated cluster, which copy each topic to another name."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from raftmq.client.client import Client
from raftmq.health.types import TopicDescription
from raftmq.mirror.batch_builder import pack
from raftmq.mirror.destination import Destination
from raftmq.mirror.promotion import findings_of, wait_for_mirror, wait_until_complete
from raftmq.mirror.runner import Mirror, MirrorOptions
from raftmq.mirror.source import RecordSlice, SourceTopic
from raftmq.testing.sim.pairs.mirror import PREFIX, RenamingSource
from tests.support.mirrors import TOPIC

COPY = PREFIX + TOPIC


async def mirrored_topic(client: Client, found: RecordSlice) -> TopicDescription:
    await Destination(client).create(SourceTopic(COPY, "a test", 1, {}), 0)
    topic = await client.admin.describe_topic(COPY)
    for append in pack(found, 0):
        await Destination(client).append(topic, 0, append, found.end)
    return topic


def mirror(client: Client, *, skip_deleted: bool = False) -> Mirror:
    options = MirrorOptions([COPY], interval_s=0.3, skip_deleted=skip_deleted)
    return Mirror(RenamingSource(client), client, options, lambda _: None)


@asynccontextmanager
async def mirroring(client: Client, *, skip_deleted: bool = False) -> AsyncIterator[None]:
    """Run a mirror during the block, and kill it once it has caught up."""
    running = asyncio.create_task(mirror(client, skip_deleted=skip_deleted).run())
    await asyncio.sleep(2)
    yield
    assert await wait_until_complete(Destination(client), [COPY], 20)
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running


async def catch_up(client: Client, *, skip_deleted: bool = False) -> None:
    async with mirroring(client, skip_deleted=skip_deleted):
        pass


@asynccontextmanager
async def mirroring_all(client: Client, *topics: str) -> AsyncIterator[None]:
    """Run a mirror of several topics during the block. It must not end."""
    options = MirrorOptions([PREFIX + topic for topic in topics], interval_s=0.3)
    running = asyncio.create_task(Mirror(RenamingSource(client), client, options, lambda _: None).run())
    await asyncio.sleep(2)
    yield
    assert not running.done(), running.result()
    running.cancel()
    await asyncio.wait([running])


async def differences(client: Client, *patterns: str) -> list[tuple[str, str]]:
    """Wait as a promotion does, and return the kind and the topic of each difference."""
    names = [topic.name for topic in await client.admin.list_topics() if topic.mirror_source]
    topics, is_confirmed, _ = await wait_for_mirror(Destination(client), names, 10)
    assert is_confirmed
    return [(one.kind, one.topic) for one in findings_of(topics, patterns or ["*"]) if not one.is_limit]
