"""Defines the operations of a connection, and manages its socket and its pending requests."""

from __future__ import annotations

import asyncio
import socket
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, cast

from raftmq.common.frozen_dataclass import frozen

NUMBER_BYTES = 12
"""Each message begins with its number, in this many decimal digits."""
WORKER_GROUP = "workers"
"""The queue group or share group that leases the records of a topic."""
_SEND_BUFFER_BYTES = 128 * 1024
"""The default of Kafka's Java client. Linux would buffer megabytes, and so hide a broker that stops reading."""
_UNSENT_BYTES_MAX = 64 * 1024


class Rejected(Exception):
    """The broker answered a request with an error."""


class Closed(Exception):
    """The connection has ended, or could not be opened."""


@frozen
class Address:
    """A node's listener for one protocol."""

    host: str
    port: int
    login: tuple[str, str] | None = field(default=None, repr=False)
    """The user and password for AMQP, if the broker checks them."""
    virtual_host: str = "/"


@frozen
class User:
    """An identity that a broker can tell from others without authentication."""

    client_id: str
    loopback_host: str
    """The source address of connections to this machine, for the protocols that have no client id."""


@dataclass(eq=False, slots=True)
class Queue:
    """A queue, or a partition of a topic, with the address of its leader."""

    name: str
    partition: int
    address: Address
    exchange: str = ""
    """The exchange through which gRPC clients send to it, if any."""


@dataclass(slots=True)
class TrafficCounts:
    """What the clients of one user have seen."""

    acknowledged: set[int] = field(default_factory=set)
    """The numbers of the messages that the broker has acknowledged."""
    read: set[int] = field(default_factory=set)
    """The numbers of the messages that were read."""
    deliveries: int = 0
    closed: int = 0
    """The number of connections that the broker closed or refused."""
    first_close: str = ""
    rejected: int = 0
    first_rejection: str = ""

    def note_delivery(self, value: bytes) -> None:
        self.deliveries += 1
        self.read.add(int(value[:NUMBER_BYTES]))

    def note_close(self, reason: str) -> None:
        self.closed += 1
        self.first_close = self.first_close or reason

    def note_rejection(self, error: Rejected) -> None:
        self.rejected += 1
        self.first_rejection = self.first_rejection or str(error)


class LoadConnection(asyncio.Protocol, ABC):
    """A connection to one node. Its coroutines raise Rejected or Closed, and have no timeout."""

    is_log: ClassVar[bool] = False
    """Whether every consumer reads all messages, as opposed to sharing those of a queue."""
    is_pipelined: ClassVar[bool] = True
    """Whether several requests can be in flight."""
    large_message_bytes: ClassVar[int] = 900_000
    """A message size near the protocol's default limit."""

    _transport: asyncio.Transport

    def __init__(self, address: Address, user: User, tally: TrafficCounts) -> None:
        self.address = address
        self.end_reason = ""
        self._user = user
        self._tally = tally
        self._unparsed_bytes = bytearray()
        self._pending_responses: dict[int, asyncio.Future[Any]] = {}

    @abstractmethod
    async def handshake(self) -> None: ...

    @abstractmethod
    async def send(self, queue: Queue, values: Sequence[bytes], *, compress: bool = False) -> None:
        """Send messages, and wait until all are acknowledged. A protocol without compression ignores `compress`."""

    @abstractmethod
    async def consume(self, queues: Sequence[Queue], offsets: dict[Queue, int], *, decode: bool) -> None:
        """Read and acknowledge messages until cancelled.

        The consumer of a log advances `offsets`, and looks at single messages only with `decode`.
        """

    @abstractmethod
    async def request_backlog(self, queues: Sequence[Queue]) -> None:
        """Ask for as many messages as the protocol allows, without waiting for them."""

    @abstractmethod
    async def hold(self, queue: Queue, until: float) -> None:
        """Lease messages without acknowledging them, until cancelled. Leases with a duration end at `until`."""

    @abstractmethod
    def _parse_frames(self, data: bytearray) -> int:
        """Handle the complete frames at the start of `data`, and return their length."""

    @property
    def has_room(self) -> bool:
        """Whether the protocol's flow control lets another request leave now."""
        return self._transport.get_write_buffer_size() < _UNSENT_BYTES_MAX

    def set_reading(self, *, is_reading: bool) -> None:
        if not self.end_reason:
            (self._transport.resume_reading if is_reading else self._transport.pause_reading)()

    def close(self) -> None:
        self._abort_and_fail_pending("the client closed the connection")

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if (connected := transport.get_extra_info("socket")) is not None:  # The simulator has none.
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)

    def connection_lost(self, error: Exception | None) -> None:
        self._on_closed_by_broker(str(error or "the broker closed the socket"))

    def data_received(self, data: bytes) -> None:
        self._unparsed_bytes += data
        del self._unparsed_bytes[: self._parse_frames(self._unparsed_bytes)]

    def _on_closed_by_broker(self, reason: str) -> None:
        if not self.end_reason:
            self._tally.note_close(reason)
            self._abort_and_fail_pending(reason)

    def _abort_and_fail_pending(self, reason: str) -> None:
        self.end_reason = self.end_reason or reason
        if hasattr(self, "_transport"):
            self._transport.abort()
        for key in list(self._pending_responses):
            self._resolve_response(key, Closed(reason))

    def _write(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)

    def _expect_response(self, key: int) -> asyncio.Future[Any]:
        """Return a future for the response that `key` identifies."""
        if self.end_reason:
            raise Closed(self.end_reason)
        future = self._pending_responses[key] = asyncio.get_running_loop().create_future()
        return future

    def _resolve_response(self, key: int, result: object) -> None:
        future = self._pending_responses.pop(key, None)
        if future is None or future.done():
            return
        if isinstance(result, Exception):
            future.set_exception(result)
            future.exception()  # a stalled consumer never awaits its responses, which asyncio would log
        else:
            future.set_result(result)
