"""Ordinary applications, each of which sends numbered messages to a topic or queue of its own and reads them back.

Those of Kafka, AMQP and SQS have no timeouts, and leave a node only when it closes or refuses their connection. So
whatever ends their waits must come from the cluster.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import ClassVar

from raftmq.errors import RaftmqError
from raftmq.testing.load.connections.amqp import AmqpConnection
from raftmq.testing.load.connections.base import (
    NUMBER_BYTES,
    Address,
    Closed,
    LoadConnection,
    Queue,
    Rejected,
    TrafficCounts,
    User,
)
from raftmq.testing.load.connections.kafka import KafkaConnection
from raftmq.testing.load.connections.sqs import SqsConnection
from raftmq.testing.sim.world.client import sim_client
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.testing.sim.world.node import FRONT_END_PORTS
from raftmq.testing.sim.world.sockets import connect

PAUSE_S = (0.5, 1.5)
RETRY_S = 0.3


class Application(ABC):
    """An application that knows all nodes, and tries `first` first."""

    protocol: ClassVar[str]

    def __init__(self, cluster: SimCluster, first: int) -> None:
        self.name = f"{self.protocol}-{first}"
        self.process = cluster.client_process(self.name)
        self.tally = TrafficCounts()
        self.is_sending = True
        self.last_error = "none"
        self._network = cluster.network
        self._nodes = sorted(cluster.nodes, key=lambda node: node < first)
        self._client = sim_client(cluster.network, self.process, self._nodes, Random(self.process.rng.random()))

    async def create(self) -> None:
        await self._client.__aenter__()
        await self._client.admin.create_topic(self.name, partitions=1)

    @abstractmethod
    async def _run_producer(self) -> None:
        """Connect, and call ``_send_numbers``."""

    @abstractmethod
    async def _read(self) -> None:
        """Connect, and note each delivery in ``tally``."""

    async def run(self) -> None:
        await asyncio.gather(self._retry(self._run_producer), self._retry(self._read))

    async def _retry(self, work: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                return await work()
            except (RaftmqError, Rejected, Closed) as error:
                self.last_error = repr(error)
            await asyncio.sleep(RETRY_S)

    async def _send_numbers(self, send: Callable[[bytes], Awaitable[object]]) -> None:
        while self.is_sending:
            number = len(self.tally.acknowledged)
            await send(str(number).zfill(NUMBER_BYTES).encode())
            self.tally.acknowledged.add(number)
            await asyncio.sleep(self.process.rng.uniform(*PAUSE_S))


class GrpcApplication(Application):
    protocol = "grpc"

    async def _run_producer(self) -> None:
        async with self._client.producer(self.name) as producer:
            await self._send_numbers(producer.send)

    async def _read(self) -> None:
        async with self._client.queue(self.name, "workers") as worker:
            async for message in worker:
                self.tally.note_delivery(message.value or b"")
                await message.ack()


class TransactionalApplication(Application):
    protocol = "transaction"

    async def _run_producer(self) -> None:
        await self._send_numbers(self._commit)

    async def _commit(self, value: bytes) -> None:
        async with self._client.transaction(self.name) as transaction:
            await transaction.send(self.name, value)

    async def _read(self) -> None:
        async with self._client.consumer(self.name, start="earliest") as consumer:
            async for record in consumer:
                self.tally.note_delivery(record.value or b"")


class _SocketApplication[ConnectionT: LoadConnection](Application):
    connection_class: type[ConnectionT]

    def __init__(self, cluster: SimCluster, first: int) -> None:
        super().__init__(cluster, first)
        self._base_port = FRONT_END_PORTS[f"{self.protocol}_port"]
        self._queue = Queue(self.name, 0, Address("sim", self._base_port + first))
        self._offsets: dict[Queue, int] = {}

    async def _find_nodes(self) -> list[int]:
        """Return the nodes at which to send and read, in order of preference."""
        return self._nodes

    @asynccontextmanager
    async def _connect(self, nodes: list[int]) -> AsyncIterator[ConnectionT]:
        connection = self.connection_class(self._queue.address, User(self.name, ""), self.tally)
        for node in nodes:
            with suppress(ConnectionRefusedError):
                await connect(self._network, self.process, node, self._base_port + node, connection)
                break
        else:
            raise Closed(f"none of the nodes {nodes} accepts a connection")
        try:
            await connection.handshake()
            yield connection
        finally:
            connection.close()

    async def _run_producer(self) -> None:
        async with self._connect(await self._find_nodes()) as connection:
            await self._send_numbers(lambda value: connection.send(self._queue, [value]))

    async def _read(self) -> None:
        async with self._connect(await self._find_nodes()) as connection:
            await connection.consume([self._queue], self._offsets, decode=True)


class KafkaApplication(_SocketApplication[KafkaConnection]):
    protocol = "kafka"
    connection_class = KafkaConnection

    async def _find_nodes(self) -> list[int]:
        async with self._connect(self._nodes) as connection:
            leaders = await connection.leaders(self.name)
        return [address.port - self._base_port for address in leaders.values()]


class _QueueApplication[QueueConnectionT: (AmqpConnection, SqsConnection)](_SocketApplication[QueueConnectionT]):
    async def create(self) -> None:
        """Create the queue at a random node, which need not be the one that the application uses."""
        async with self._connect([self.process.rng.choice(self._nodes)]) as connection:
            await connection.create(self.name)


class AmqpApplication(_QueueApplication[AmqpConnection]):
    protocol = "amqp"
    connection_class = AmqpConnection


class SqsApplication(_QueueApplication[SqsConnection]):
    protocol = "sqs"
    connection_class = SqsConnection


APPLICATIONS: tuple[Callable[[SimCluster, int], Application], ...] = (
    GrpcApplication,
    TransactionalApplication,
    KafkaApplication,
    AmqpApplication,
    SqsApplication,
)
