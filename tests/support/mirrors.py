"""Runs a mirror between real nodes, and reads what it reports."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from raftmq.client.client import Client
from raftmq.mirror.destination import Destination
from raftmq.mirror.promotion import findings_of, wait_for_mirror
from raftmq.mirror.raftmq_source import RaftmqSource
from raftmq.mirror.runner import Mirror, MirrorOptions
from tests.protocols.amqp.client import until


@asynccontextmanager
async def mirroring(
    source: Client, client: Client, pattern: str = "*", include: Sequence[str] = ()
) -> AsyncIterator[None]:
    options = MirrorOptions([pattern], interval_s=0.05, include=include)
    running = asyncio.create_task(Mirror(RaftmqSource(source), client, options, print).run())

    async def has_copy() -> bool:
        assert not running.done(), running.result()
        return any(topic.mirror_source and options.selects(topic.name) for topic in await client.admin.list_topics())

    try:
        await until(has_copy)
        yield
    finally:
        running.cancel()
        await asyncio.wait([running])


async def differences(client: Client, topic: str) -> list[str]:
    """Wait as a promotion of `topic` does, and return the kind of each difference."""
    topics, is_confirmed, _ = await wait_for_mirror(Destination(client), [topic], 120)
    assert is_confirmed
    return [one.kind for one in findings_of(topics) if not one.is_limit]
