"""Says what a cell needs of the cluster under test."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence

from raftmq.testing.load.client import LOAD_USER, Client, Protocol
from raftmq.testing.load.connections.amqp import AmqpConnection
from raftmq.testing.load.connections.base import Address, Queue, TrafficCounts
from raftmq.testing.load.connections.sqs import SqsConnection
from raftmq.testing.load.tasks import run_all
from raftmq.testing.load.traffic import Batch, Traffic

_DECLARING_CLIENTS = 48


class Broker(ABC):
    """A cluster, as the clients of one protocol see it."""

    def __init__(self, protocol: Protocol, addresses: Sequence[Address], pids: Sequence[int]) -> None:
        self.protocol = protocol
        self.addresses = addresses
        self.pids = pids
        self.health_checks: Mapping[int, Address] = {}
        """The HTTP listener of each process that serves ``/healthz``, by process id."""
        self.memory_limit_bytes: int | None = None
        self.fault_window: tuple[float, float] | None = None
        """When a fault was injected, and until when writes may wait for the faulty replica, in monotonic seconds."""

    @abstractmethod
    async def create(self, name: str, count: int) -> list[Queue]:
        """Create `count` queues, or a topic with as many partitions, and wait until they have leaders."""

    @abstractmethod
    async def fill(self, traffic: Traffic, batches: Sequence[Batch]) -> None:
        """Write a backlog."""

    @abstractmethod
    async def read_back(self, queues: Sequence[Queue], tally: TrafficCounts) -> None:
        """Read the messages that `queues` still have into `tally`."""

    async def start_counting_elections(self) -> None:  # noqa: B027  not every broker shows its elections
        """Begin to count elections."""

    async def count_elections(self) -> int | None:
        """Return the number of elections since `start_counting_elections` that no fault caused, or None if it is
        unknown.
        """
        return None

    async def _declare_queues(self, name: str, count: int) -> list[Queue]:
        """Create AMQP or SQS queues through each node in turn, which makes that node their leader."""
        addresses = self.addresses
        queues = [Queue(f"{name}-{number}", 0, addresses[number % len(addresses)]) for number in range(count)]

        async def declare(portion: Sequence[Queue]) -> None:
            client = Client(self.protocol, LOAD_USER, TrafficCounts())
            try:
                for queue in portion:
                    connection = await client.connection(queue.address)
                    assert isinstance(connection, AmqpConnection | SqsConnection)
                    await connection.create(queue.name)
            finally:
                client.close()

        await run_all(declare(queues[first::_DECLARING_CLIENTS]) for first in range(_DECLARING_CLIENTS))
        return queues
