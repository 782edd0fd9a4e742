"""Routes one client's requests to the leaders of its queues, and repeats those that fail."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum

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
from raftmq.testing.load.connections.grpc import GrpcConnection
from raftmq.testing.load.connections.kafka import KafkaConnection, NotLeader
from raftmq.testing.load.connections.sqs import SqsConnection
from raftmq.testing.load.tasks import run_all

LOAD_USER = User("load", "127.0.0.1")
QUIET_USER = User("quiet", "127.0.0.2")
BACKOFF_SECONDS = 0.1
BACKOFF_SECONDS_MAX = 2.0


class Protocol(StrEnum):
    GRPC = "grpc"
    KAFKA = "kafka"
    AMQP = "amqp"
    SQS = "sqs"


CONNECTIONS: Mapping[Protocol, type[LoadConnection]] = {
    Protocol.GRPC: GrpcConnection,
    Protocol.KAFKA: KafkaConnection,
    Protocol.AMQP: AmqpConnection,
    Protocol.SQS: SqsConnection,
}


async def connect(connection: LoadConnection, user: User, tally: TrafficCounts) -> None:
    """Open a new connection's socket, and make its handshake. Raises Closed."""
    address = connection.address
    source = (user.loopback_host, 0) if address.host == "127.0.0.1" != user.loopback_host else None
    try:
        loop = asyncio.get_running_loop()
        await loop.create_connection(lambda: connection, address.host, address.port, local_addr=source)
        await connection.handshake()
    except BaseException as error:
        connection.close()
        if not isinstance(error, OSError):
            raise
        reason = f"cannot connect to {address.host}:{address.port}: {error}"
        tally.note_close(reason)
        raise Closed(reason) from error


class Client:
    """A client with at most one connection to each node, which it opens when it needs it."""

    def __init__(self, protocol: Protocol, user: User, tally: TrafficCounts) -> None:
        self._connection_class = CONNECTIONS[protocol]
        self._user = user
        self._tally = tally
        self._connections: dict[Address, LoadConnection] = {}
        self._connect_locks: dict[Address, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._leader_lookup_lock = asyncio.Lock()

    async def connection(self, address: Address) -> LoadConnection:
        """Return an open connection. Raises Closed."""
        async with self._connect_locks[address]:
            connection = self._connections.get(address)
            if connection is None or connection.end_reason:
                connection = self._connection_class(address, self._user, self._tally)
                await connect(connection, self._user, self._tally)
                self._connections[address] = connection
        return connection

    def has_room(self, queue: Queue) -> bool:
        connection = self._connections.get(queue.address)
        if connection is None or connection.end_reason:
            return not self._connect_locks[queue.address].locked()
        return connection.has_room

    def close(self) -> None:
        """Close all connections. The client can still be used, and then connects again."""
        for connection in self._connections.values():
            connection.close()

    async def send(self, queue: Queue, values: Sequence[bytes], *, compress: bool = False) -> None:
        """Send messages again and again until they are acknowledged."""
        backoff = BACKOFF_SECONDS
        while not await self.try_send(queue, values, compress=compress):
            await asyncio.sleep(backoff * random.uniform(0.5, 1))
            backoff = min(2 * backoff, BACKOFF_SECONDS_MAX)

    async def try_send(self, queue: Queue, values: Sequence[bytes], *, compress: bool = False) -> bool:
        """Send messages once, and return whether they were acknowledged."""
        is_sent = await self._try_operation(
            [queue], lambda connection: connection.send(queue, values, compress=compress)
        )
        if is_sent:
            self._tally.acknowledged.update(int(value[:NUMBER_BYTES]) for value in values)
        return is_sent

    async def consume(self, queues: Sequence[Queue], *, decode: bool = False) -> None:
        """Read `queues` from their start until cancelled."""
        offsets: dict[Queue, int] = {}

        async def consume_from_leader(led: Sequence[Queue]) -> None:
            while len(group_queues_by_leader(led)) == 1:
                await self._try_operation(led, lambda connection: connection.consume(led, offsets, decode=decode))
                await asyncio.sleep(BACKOFF_SECONDS)
            raise NotLeader

        while True:
            with suppress(NotLeader):
                await run_all(consume_from_leader(led) for led in group_queues_by_leader(queues).values())
            self.close()

    async def hold(self, queue: Queue, until: float) -> None:
        """See `Connection.hold`."""
        while True:
            await self._try_operation([queue], lambda connection: connection.hold(queue, until))
            await asyncio.sleep(BACKOFF_SECONDS)

    async def _try_operation(
        self, queues: Sequence[Queue], operation: Callable[[LoadConnection], Awaitable[None]]
    ) -> bool:
        try:
            connection = await self.connection(queues[0].address)
            await operation(connection)
        except Closed:
            return False
        except Rejected as error:
            self._tally.note_rejection(error)
            if isinstance(error, NotLeader) and not self._leader_lookup_lock.locked():
                await self._refresh_leaders(queues, connection)
            return False
        return True

    async def _refresh_leaders(self, queues: Sequence[Queue], connection: LoadConnection) -> None:
        """Update the leaders of a topic's partitions. Nodes forward the requests of all protocols but Kafka's."""
        assert isinstance(connection, KafkaConnection)
        async with self._leader_lookup_lock:
            with suppress(Closed):
                leaders = await connection.leaders(queues[0].name)
                for queue in queues:
                    queue.address = leaders.get(queue.partition, queue.address)


def group_queues_by_leader(queues: Sequence[Queue]) -> dict[Address, list[Queue]]:
    led = defaultdict(list)
    for queue in queues:
        led[queue.address].append(queue)
    return led
