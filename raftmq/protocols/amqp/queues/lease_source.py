"""The interface of the topic, or the transient queue on another node, from which a node leases messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from raftmq.protocols.amqp.queues.consumer_selection import Demand
from raftmq.protocols.amqp.queues.queue_interface import Settlement
from raftmq.protocols.amqp.queues.queued_message import Message


class ReceiveResult(NamedTuple):
    leases: list[list[Message]]
    """The messages of each lease, in order."""
    ready: int = 0
    """The number of further messages that are ready."""


class LeaseWorker(Protocol):
    """Stands for all consumers of a queue on this node, or for one ``basic.get``. Its coroutines raise RaftmqError."""

    @property
    def has_credit(self) -> bool:
        """Whether the source may lease messages to this worker although ``receive`` is not running."""

    async def receive(self, demand: Demand, count: int, wait_ms: int) -> ReceiveResult:
        """Lease up to `count` messages. After an error, the next call returns any messages that this one has leased."""

    async def revoke_credit(self) -> ReceiveResult:
        """Return what the source has leased to this worker against its standing credit, and stop that."""

    def interrupt(self) -> None:
        """Let ``receive`` return early if it can, because the consumers have changed."""

    def close(self) -> None:
        """Free what the source keeps for this worker, until the next ``receive``."""

    async def leave(self) -> None:
        """End the wait of ``receive`` at the source, and give up the place of a single active consumer."""


class LeaseSource(Protocol):
    """Its coroutines raise RaftmqError."""

    @property
    def identity(self) -> object:
        """A value that distinguishes this queue from an earlier or later one with the same name."""

    @property
    def may_delay_acks(self) -> bool:
        """Whether no message or publisher waits for an acknowledgement."""

    def new_worker(self, name: str) -> LeaseWorker: ...

    def begin_acks(self, tokens: Sequence[bytes], done: Callable[[int | None], None]) -> bool:
        """Send acknowledgements that may wait at the source for its next write, or return False if that is impossible.

        `done` gets the number whose leases had expired, or None if they must be repeated with ``settle``.
        """

    async def settle(self, settlement: Settlement, tokens: Sequence[bytes]) -> int:
        """Acknowledge, reject or requeue messages, and return how many of their leases had expired. This is safe to
        repeat.
        """

    async def extend(self, tokens: Sequence[bytes]) -> None:
        """Extend the leases of unacknowledged messages. One token is enough for all messages of a lease."""

    async def flush(self) -> None:
        """Wait until all messages that were published through this node have reached the queue."""

    async def has_unrouted_dead_letters(self) -> bool:
        """Return whether this queue has dead letters that have not yet reached their destination queues."""

    async def count(self, *, is_use: bool) -> int: ...

    async def purge(self) -> int: ...
