"""What all kinds of queues have in common: messages, consumers that take turns, and what a channel can ask."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Protocol

from raftmq.errors import RaftmqError
from raftmq.protocols.amqp.declarations import Declared
from raftmq.protocols.amqp.envelopes import Envelope

MESSAGE_BYTES = 400
"""What a message takes in memory beside its body and envelope, about."""


class Verdict(IntEnum):
    """What becomes of a message that was taken. The numbers are on the wire."""

    ACK = 1
    REQUEUE = 2
    REJECT = 3
    """A dead letter, if its queue has a place for them."""
    UNDELIVERED = 4
    """Back, as if it had never been taken."""


@dataclass(slots=True, eq=False)
class Message:
    """In one queue."""

    envelope: Envelope
    body: bytes
    deliveries: int = 0
    """Before this one."""
    token: bytes = b""
    """By which whoever has leased it knows it."""
    place: Any = None
    """Belongs to its queue."""
    too_late: Callable[[], None] | None = None
    """Called if its acknowledgement has not counted."""


class Receipt:
    """Follows a message into its queues. Whoever makes one calls ``done`` once, and so does each that has added to
    `left`. The last call is passed on."""

    __slots__ = ("_ended", "error", "left", "size")

    def __init__(self, ended: Callable[[Receipt], None], size: int = 0) -> None:
        self.left = 1
        self.size = size
        self.error: RaftmqError | None = None
        """Why a queue does not have it."""
        self._ended = ended

    def done(self, error: RaftmqError | None = None) -> None:
        self.error = self.error or error
        self.left -= 1
        if not self.left:
            self._ended(self)


class Target(Protocol):
    """A queue, to those who publish."""

    @property
    def declared(self) -> Declared: ...

    def put(self, envelope: Envelope, body: bytes, receipt: Receipt, delay_ms: int = 0) -> None: ...


class Taker(Protocol):
    """A consumer, to its queue."""

    priority: int
    is_exclusive: bool

    def room(self) -> int:
        """How many messages it takes now."""

    def is_busy(self) -> bool:
        """Whether it has so many messages that it does not miss the next ones for a moment."""

    def take(self, messages: Sequence[Message]) -> None: ...

    def cancelled(self) -> None:
        """Its queue is gone."""


class Turns:
    """The consumers of a queue. Those of a higher priority get all that they have room for, those of one priority take
    turns. `one_at_a_time`: the first to come gets all."""

    def __init__(self, *, one_at_a_time: bool = False) -> None:
        self._one_at_a_time = one_at_a_time
        self._arrived: dict[Taker, None] = {}
        self._levels: dict[int, deque[Taker]] = {}
        """The highest priority first."""

    def __len__(self) -> int:
        return len(self._arrived)

    def __iter__(self) -> Iterator[Taker]:
        return iter(self._arrived)

    def add(self, taker: Taker) -> None:
        self._arrived[taker] = None
        if taker.priority not in self._levels:
            self._levels = dict(sorted({**self._levels, taker.priority: deque()}.items(), reverse=True))
        self._levels[taker.priority].append(taker)

    def remove(self, taker: Taker) -> None:
        del self._arrived[taker]
        self._levels[taker.priority].remove(taker)
        if not self._levels[taker.priority]:
            del self._levels[taker.priority]

    def next(self) -> Taker | None:
        """Who gets the next message; None: nobody has room."""
        if self._one_at_a_time:
            first = next(iter(self._arrived), None)
            return first if first is not None and first.room() > 0 else None
        for level in self._levels.values():
            for _ in range(len(level)):
                level.rotate(-1)
                if level[-1].room() > 0:
                    return level[-1]
        return None

    def room(self, most: int) -> int:
        """How many messages all of them take now, counted up to `most`."""
        room = 0
        for taker in self._arrived:
            room += max(0, taker.room())
            if room >= most or self._one_at_a_time:
                break
        return min(room, most)


ELSEWHERE = object()
"""The owner of an exclusive queue whose connection is at another node."""


class Queue(ABC):
    """A queue, to the channels of this node. Coroutines raise RaftmqError."""

    keeps_content = True
    """False: what was sent to a client can be had again from elsewhere, and need not stay in memory."""

    def __init__(self, key: str, declared: Declared, changed: Callable[[Queue], None]) -> None:
        """`key`: its ``own_name``. `changed`: called when a consumer has come or gone."""
        self.key = key
        self.declared = declared
        self.owner: object | None = None
        """The connection that has it for itself."""
        self.consumers = Turns(one_at_a_time=declared.arguments.get("x-single-active-consumer", False))
        self.is_gone = False
        self._changed = changed

    def own_consumers(self) -> int:
        """Those that are connected to this node."""
        return len(self.consumers)

    def add(self, taker: Taker) -> None:
        """It gets messages with the next ``feed``."""
        self.consumers.add(taker)
        self._changed(self)

    def remove(self, taker: Taker) -> None:
        self.consumers.remove(taker)
        self._changed(self)

    def end(self) -> None:
        """The queue is no more, or cannot be read: its consumers are told."""
        self.is_gone = True
        for taker in list(self.consumers):
            self.remove(taker)
            taker.cancelled()

    @abstractmethod
    def feed(self) -> None:
        """Consumers may have room."""

    @abstractmethod
    def settle(self, verdict: Verdict, messages: Sequence[Message]) -> None: ...

    async def until_buried(self) -> None:  # noqa: B027
        """Return when its dead letters have left, or have had their time to. Raises nothing."""

    async def flush(self) -> None:  # noqa: B027
        """Return when all has happened that was published to it, or settled, through this node before. The following
        four begin with it: a program that publishes and then counts finds its message."""

    @abstractmethod
    async def get(self) -> tuple[Message | None, int]:
        """The next message, and how many are ready behind it."""

    @abstractmethod
    async def count(self, *, is_use: bool = False) -> int:
        """Messages that are ready. `is_use`: its time (``x-expires``) begins anew."""

    @abstractmethod
    async def purge(self) -> int:
        """Remove the messages that are ready; how many they were."""
