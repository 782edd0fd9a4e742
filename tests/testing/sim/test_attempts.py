"""The attempt count that a worker sees is the number of times that a worker actually held the message."""

from __future__ import annotations

import pytest

from raftmq.client import Client
from raftmq.testing.sim import Cluster

pytestmark = pytest.mark.extended

PARTITIONS = 4
MESSAGES = 60


async def work(client: Client, prefetch: int) -> list[int]:
    """Consume all messages, and return their attempt numbers in order."""
    attempts: list[int] = []
    async with client:
        async with client.producer("orders") as producer:
            for number in range(MESSAGES):
                await producer.send(b"%d" % number, partition=number % PARTITIONS)
        async with client.queue("orders", "billing", prefetch=prefetch) as worker:
            async for message in worker:
                async with message:
                    attempts.append(message.attempt)
                if len(attempts) == MESSAGES:
                    break
    return attempts


@pytest.mark.parametrize("prefetch", [1, 5])
def test_queue_consumer_prefetching_from_many_partitions_gets_every_message_on_its_first_attempt(prefetch: int) -> None:
    with Cluster(seed=5) as cluster:
        cluster.create_topic("orders", partitions=PARTITIONS)
        assert cluster.run(work(cluster.client(), prefetch)) == [1] * MESSAGES
