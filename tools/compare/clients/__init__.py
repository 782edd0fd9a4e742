"""Each broker's usual Python client, behind the interface that the workloads of ``python_workloads`` use."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

from tools.compare.cluster import Cluster

WINDOW = 100
"""The messages that a worker may hold."""


class Client(ABC):
    """Writes to and reads from one new topic, stream or queue, which has one partition and three replicas.

    A record is given by its number. Each method returns when the broker has acknowledged its work.
    """

    @abstractmethod
    async def send_all(self, numbers: range) -> None:
        """Hand the records to the client one by one, without waiting for each."""

    @abstractmethod
    async def send(self, number: int) -> None:
        """Send a record, perhaps beside other callers."""

    async def send_alone(self, number: int) -> None:
        """Send a record while no other is in flight."""
        await self.send(number)

    def prepare_batches(self, numbers: range) -> Callable[[], Awaitable[None]]:
        """Build the records, and return a function that sends them in the fastest way that the client has."""
        return lambda: self.send_all(numbers)

    @abstractmethod
    async def count(self) -> int:
        """Return how many records the broker has."""

    @abstractmethod
    async def read(self, count: int) -> list[bytes | None]:
        """Return the values of all `count` records, without acknowledging them."""


class QueueClient(Client):
    @abstractmethod
    async def work(self, count: int) -> list[bytes | None]:
        """Receive all `count` messages, acknowledge each, check that none is left, and return their values."""


type Connect[C: Client] = Callable[[Cluster], AbstractAsyncContextManager[C]]
