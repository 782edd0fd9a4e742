"""The interface of all queues, and the types that they share: delivery outcomes and publisher confirm trackers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Protocol

from raftmq.errors import RaftmqError
from raftmq.protocols.amqp.declarations import Declaration
from raftmq.protocols.amqp.queues.consumer_selection import ConsumerRotation, QueueConsumer, SingleActiveConsumer
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.wire.message_envelope import Envelope

MESSAGE_BYTES = 400
"""The approximate memory overhead of a message, in addition to its body and envelope."""


class Settlement(IntEnum):
    """The outcome of a delivered message. The numbers are part of the peer protocol."""

    ACK = 1
    REQUEUE = 2
    REJECT = 3
    """The message is dead-lettered if its queue has a dead-letter exchange, and dropped otherwise."""
    UNDELIVERED = 4
    """The message is requeued without counting as a delivery."""


class Receipt:
    """Tracks a published message until each destination queue has accepted or rejected it, so that it can be confirmed.

    The creator calls ``complete_part`` once, and so does each queue that has incremented `left`. The last call invokes
    `ended`. `blocked` is called, perhaps repeatedly, if a queue keeps the message waiting.
    """

    __slots__ = ("_on_blocked", "_on_complete", "error", "is_blocked", "left", "size")

    def __init__(
        self, ended: Callable[[Receipt], None], size: int = 0, blocked: Callable[[Receipt], None] | None = None
    ) -> None:
        self._on_blocked = blocked
        self.is_blocked = False
        """Set by the creator, to stop further calls of `blocked`."""
        self.left = 1
        self.size = size
        self.error: RaftmqError | None = None
        """The reason why a queue did not accept the message."""
        self._on_complete = ended

    def report_blocked(self) -> None:
        if self._on_blocked is not None and not self.is_blocked:
            self._on_blocked(self)

    def complete_part(self, error: RaftmqError | None = None) -> None:
        self.error = self.error or error
        self.left -= 1
        if not self.left:
            self._on_complete(self)


class PublishTarget(Protocol):
    """The interface through which publishers put messages into a queue."""

    @property
    def declared(self) -> Declaration: ...

    def put(self, envelope: Envelope, body: bytes, receipt: Receipt, delay_ms: int = 0) -> None: ...


ELSEWHERE = object()
"""The owner of an exclusive queue whose connection is on another node."""


class Queue(ABC):
    """The interface through which this node's channels use a queue. Its coroutines can raise RaftmqError."""

    keeps_content = True
    """Whether a delivered message must stay in memory. It need not if it can be read again from its source."""

    def __init__(self, key: str, declared: Declaration, changed: Callable[[Queue], None]) -> None:
        """Create a queue. `key` is its internal name, in which special characters are escaped, and `changed` is called
        when a consumer is added or removed.
        """
        self.key = key
        self.declared = declared
        self.owner: object | None = None
        """The session that owns an exclusive queue."""
        self.consumers = (
            SingleActiveConsumer(preempts=declared.arguments.get("x-queue-type") == "quorum")
            if declared.arguments.get("x-single-active-consumer")
            else ConsumerRotation()
        )
        self.is_gone = False
        self.successor: Queue | None = None
        """The stored queue that has taken over from this one, which was in memory. Consumers move to it."""
        self._changed = changed

    def local_consumer_count(self) -> int:
        """Return the number of consumers that are connected to this node."""
        return len(self.consumers)

    def add(self, consumer: QueueConsumer) -> None:
        """Add a consumer. It starts to receive messages with the next call of ``deliver_ready``."""
        self.consumers.add(consumer)
        self._changed(self)

    def remove(self, consumer: QueueConsumer) -> None:
        self.consumers.remove(consumer)
        self._changed(self)

    def end(self) -> None:
        """Mark the queue as deleted or unreadable, and cancel its consumers."""
        self.is_gone = True
        self._dismiss_consumers()

    def _dismiss_consumers(self) -> None:
        for consumer in list(self.consumers):
            self.remove(consumer)
            consumer.on_queue_deleted()

    @abstractmethod
    def deliver_ready(self) -> None:
        """Deliver messages to the consumers that are below their prefetch limit."""

    @abstractmethod
    def settle(self, settlement: Settlement, messages: Sequence[Message]) -> None: ...

    async def wait_for_dead_letters(self) -> None:  # noqa: B027
        """Wait for a limited time until the queue's dead letters have been routed. This raises nothing."""

    async def flush(self) -> None:  # noqa: B027
        """Wait until all earlier publishes, acknowledgements and rejections through this node have taken effect.

        The methods below begin with this, so a program that publishes and then counts finds its message.
        """

    @abstractmethod
    async def get(self) -> tuple[Message | None, int]:
        """Return the next message, if any, and the number of ready messages behind it."""

    @abstractmethod
    async def count(self, *, is_use: bool = False) -> int:
        """Return the number of ready messages. With `is_use`, the call counts as a use of the queue and restarts its
        ``x-expires`` timer.
        """

    @abstractmethod
    async def purge(self) -> int:
        """Remove the ready messages, and return their number."""
