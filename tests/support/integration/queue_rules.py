"""Helpers that create, fill and consume a queue on a real cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftmq.client import Client
from raftmq.client.admin.queues import QueueCounts, QueueSettings
from raftmq.v1 import queue_pb2
from tests.integration.workload import until
from tests.support.rpc import METHODS

GROUP = "workers"
TIMEOUT_MS = 60_000
LONG_MS = 3_600_000


async def create_filled_queue(client: Client, name: str, values: Sequence[bytes], **settings: Any) -> None:
    """Create a topic with one partition, a queue group and these records."""
    await client.admin.create_topic(name, partitions=1, replication_factor=3)
    await client.queues.set_group(name, GROUP, QueueSettings(**{"lease_ms": LONG_MS, **settings}))
    await fill(client, name, values)


async def fill(client: Client, name: str, values: Sequence[bytes]) -> None:
    async with client.producer(name) as producer:
        for value in values:
            await producer.send(value, partition=0)


async def ask(client: Client, name: str, method: str, request: Any) -> Any:
    """Make one call to the partition's leader."""
    return await client._router.to_partition(name, 0, METHODS[f"Queue.{method}"], request, timeout_ms=TIMEOUT_MS)


async def messages(
    client: Client, name: str, most: int, group: str = GROUP, wait_ms: int = 0
) -> Sequence[queue_pb2.QueueMessage]:
    """Receive the messages that are ready, waiting up to `wait_ms` for the first."""
    request = queue_pb2.ReceiveRequest(topic=name, group=group, partition=0, max_messages=most)
    request.max_wait.FromMilliseconds(wait_ms)
    found: queue_pb2.ReceiveResponse = await ask(client, name, "Receive", request)
    return found.messages


async def receive(client: Client, name: str, most: int, group: str = GROUP, wait_ms: int = 0) -> list[bytes]:
    """Receive messages, and return their tokens."""
    return [message.token for message in await messages(client, name, most, group, wait_ms)]


async def take(client: Client, name: str, count: int = 1, group: str = GROUP) -> list[bytes]:
    """Return the tokens of the given number of messages."""
    tokens: list[bytes] = []
    while len(tokens) < count:
        tokens += await receive(client, name, count - len(tokens), group, wait_ms=20_000)
    return tokens


async def fail(client: Client, name: str, tokens: Sequence[bytes]) -> list[int]:
    """Report these messages as failed, and return which of them have used up their attempts."""
    request = queue_pb2.RetryRequest(topic=name, group=GROUP, tokens=tokens)
    request.delay.FromMilliseconds(0)
    answer = await ask(client, name, "Retry", request)
    assert not answer.failures
    return list(answer.at_end)


async def alter(client: Client, name: str, **settings: Any) -> None:
    """Change the group's settings, and wait until the leader has the new version."""
    altered = await client.queues.set_group(name, GROUP, QueueSettings(**{"lease_ms": LONG_MS, **settings}))

    async def heard() -> bool:
        description, _ = await client.queues.describe_group(name, GROUP)
        return description.version >= altered.version

    await until(heard)


async def counts(client: Client, name: str) -> QueueCounts:
    _, (found,) = await client.queues.describe_group(name, GROUP)
    return found
