"""Provides a running Kafka or AMQP cluster for one cell, and deletes the cell's topics and queues afterwards."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

from raftmq.cli import output
from raftmq.cli.commands.bench.overload.broker import Broker
from raftmq.testing.load.client import LOAD_USER, Client, Protocol, group_queues_by_leader
from raftmq.testing.load.connections.amqp import AmqpConnection
from raftmq.testing.load.connections.base import Address, Closed, Queue, TrafficCounts
from raftmq.testing.load.connections.kafka import KafkaConnection
from raftmq.testing.load.tasks import run_all, run_in_background, wait_or_cancel
from raftmq.testing.load.traffic import Batch, Traffic

SILENCE_SECONDS = 15.0
"""A message counts as lost if it has not arrived, and no other one has for this long."""
_READERS = 24
_FILL_IN_FLIGHT = 12
_DELETE_SECONDS = 180.0


class ExternalBroker(Broker):
    def __init__(self, protocol: Protocol, addresses: Sequence[Address], pids: Sequence[int]) -> None:
        super().__init__(protocol, addresses, pids)
        self._admin = Client(protocol, LOAD_USER, TrafficCounts())
        self._created_queue_names: list[str] = []

    async def create(self, name: str, count: int) -> list[Queue]:
        connection = await self._admin.connection(self.addresses[0])
        if not isinstance(connection, KafkaConnection):
            self._created_queue_names += [f"{name}-{number}" for number in range(count)]
            return await self._declare_queues(name, count)
        self._created_queue_names.append(name)
        await connection.create(name, count, min(3, len(self.addresses)))
        while len(leaders := await connection.leaders(name)) < count:  # noqa: ASYNC110  Kafka has no event for this
            await asyncio.sleep(0.2)
        queues = [Queue(name, partition, address) for partition, address in sorted(leaders.items())]
        # Kafka names the leaders before they have created their logs.
        for address, led in group_queues_by_leader(queues).items():
            leader = await self._admin.connection(address)
            assert isinstance(leader, KafkaConnection)
            while not await leader.can_fetch_partitions(led):  # noqa: ASYNC110
                await asyncio.sleep(0.2)
        return queues

    async def fill(self, traffic: Traffic, batches: Sequence[Batch]) -> None:
        await traffic.send(batches, _FILL_IN_FLIGHT)

    async def read_back(self, queues: Sequence[Queue], tally: TrafficCounts) -> None:
        readers = min(_READERS, len(queues))
        read_tally = TrafficCounts()
        missing = tally.acknowledged - tally.read
        clients = [Client(self.protocol, LOAD_USER, read_tally) for _ in range(readers)]
        try:
            async with run_in_background(
                client.consume(queues[first::readers], decode=True) for first, client in enumerate(clients)
            ):
                last_arrival = time.monotonic()
                while missing and time.monotonic() < last_arrival + SILENCE_SECONDS:
                    await asyncio.sleep(0.2)
                    if read_tally.read:
                        last_arrival = time.monotonic()
                    missing -= read_tally.read
                    tally.read |= read_tally.read
                    read_tally.read.clear()
        finally:
            for client in clients:
                client.close()

    async def delete_all(self) -> None:
        remaining = iter(self._created_queue_names.copy())

        async def delete() -> None:
            client = Client(self.protocol, LOAD_USER, TrafficCounts())
            try:
                for name in remaining:
                    connection = await client.connection(self.addresses[0])
                    assert isinstance(connection, AmqpConnection | KafkaConnection)
                    await connection.delete(name)
                    self._created_queue_names.remove(name)
            finally:
                client.close()

        self._admin.close()
        with suppress(Closed):
            await wait_or_cancel(_DELETE_SECONDS, run_all(delete() for _ in range(_READERS)))
        if self._created_queue_names:
            output.print_notice(f"some topics or queues could not be deleted, such as {self._created_queue_names[0]}")


@asynccontextmanager
async def external_broker(
    protocol: Protocol, addresses: Sequence[Address], pids: Sequence[int]
) -> AsyncIterator[ExternalBroker]:
    broker = ExternalBroker(protocol, addresses, pids)
    try:
        yield broker
    finally:
        await broker.delete_all()
