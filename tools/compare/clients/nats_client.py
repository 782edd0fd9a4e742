"""nats-py, connected to the server that leads the stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import nats
from nats.js import JetStreamContext
from tenacity import retry, stop_after_delay, wait_fixed

from tools.compare.clients import WINDOW, QueueClient
from tools.compare.cluster import NODES, TIMEOUT_S, Cluster, expect, new_name, value_of


@asynccontextmanager
async def connect(cluster: Cluster) -> AsyncIterator[NatsClient]:
    urls = [f"nats://{address}" for address in cluster.addresses["nats"]]
    async with await nats.connect(urls) as connection:
        leader = await _create_stream(connection.jetstream(), stream := new_name())
    async with await nats.connect(urls[leader]) as connection:
        yield NatsClient(connection.jetstream(timeout=TIMEOUT_S), stream)


@retry(wait=wait_fixed(0.1), stop=stop_after_delay(TIMEOUT_S), reraise=True)
async def _create_stream(jetstream: JetStreamContext, name: str) -> int:
    """Return the number of the node that leads it. This fails until the servers have found each other."""
    await jetstream.add_stream(name=name, subjects=[name], num_replicas=NODES)
    cluster = (await jetstream.stream_info(name)).cluster
    assert cluster is not None
    assert cluster.leader is not None
    expect([replica.current for replica in cluster.replicas or ()] == [True, True], "a replica is not current")
    return int(cluster.leader.removeprefix("n"))


class NatsClient(QueueClient):
    def __init__(self, jetstream: JetStreamContext, stream: str) -> None:
        self._jetstream = jetstream
        self._stream = stream

    async def send_all(self, numbers: range) -> None:
        acks = [await self._jetstream.publish_async(self._stream, value_of(number)) for number in numbers]
        await asyncio.gather(*acks)

    async def send(self, number: int) -> None:
        await self._jetstream.publish(self._stream, value_of(number))

    async def count(self) -> int:
        return (await self._jetstream.stream_info(self._stream)).state.messages

    async def read(self, count: int) -> list[bytes | None]:
        subscription = await self._jetstream.subscribe(self._stream, ordered_consumer=True)
        return [(await subscription.next_msg(TIMEOUT_S)).data for _ in range(count)]

    async def work(self, count: int) -> list[bytes | None]:
        subscription = await self._jetstream.pull_subscribe(self._stream, durable="workers")
        values: list[bytes | None] = []
        while len(values) < count:
            for message in await subscription.fetch(min(WINDOW, count - len(values)), timeout=TIMEOUT_S):
                values.append(message.data)
                await message.ack()
        while (await subscription.consumer_info()).num_ack_pending:  # noqa: ASYNC110  nothing answers an ack
            await asyncio.sleep(0.01)
        return values
