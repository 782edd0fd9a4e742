"""Consumers that share their channel's prefetch limit take turns, on a simulated cluster."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest
from pamqp.commands import Basic

from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended

BACKLOG = 30


@pytest.mark.parametrize("is_durable", [False, True])
@pytest.mark.parametrize("layout", ["aa", "aaa", "ab", "abc", "aab", "-ab", "a-b-"])
def test_consumers_take_turns_under_the_prefetch_limit_of_their_channel(layout, is_durable):
    """Each character of `layout` is the queue of one consumer. The queue "-" stays empty."""

    async def scenario():
        async with cluster.amqp(1) as amqp:
            await amqp.call(Basic.Qos(prefetch_count=1, global_=True))
            for number, queue in enumerate(layout):
                await amqp.declare(queue, lasts=is_durable)
                await amqp.call(Basic.Consume(queue=queue, consumer_tag=f"consumer-{number}"))
            for queue in sorted(set(layout) - {"-"}):
                await amqp.publish(queue, *[b"job"] * BACKLOG)
            received = Counter()
            for _ in range(BACKLOG):
                message = await amqp.delivery()
                received[message.method.consumer_tag] += 1
                await asyncio.sleep(0.01)
                amqp.send(Basic.Ack(message.tag))
            return received

    with front_end_cluster() as cluster:
        received = cluster.run(scenario())
    assert sorted(received) == [f"consumer-{number}" for number, queue in enumerate(layout) if queue != "-"]
    assert min(received.values()) >= BACKLOG // len(received) // 2, received
