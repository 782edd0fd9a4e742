"""Splits a connection's byte stream into requests, and charges them to the memory budget as they arrive.

Pipelined requests are split without waiting for each. While there is no memory for a request, the socket is not read.
The size that a client announces is reserved only once a chunk of the request has arrived.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftmq.node.scheduling.client_timeout import ClientTimeout
from raftmq.node.scheduling.memory_budget import COPIES, MemoryBudget, Purpose, Reservation
from raftmq.node.scheduling.scheduler import Flow, is_budget_exhausted, pause
from raftmq.node.scheduling.transfers import Transfer
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.encoding import Malformed

IDLE_S = 600.0
"""A connection is closed after this long without a request. Clients reconnect for their next one."""
ARRIVAL_S = 60.0
"""The time in which a request must arrive completely once it has begun."""
CHUNK_BYTES = 64 * 1024
"""The size of one read."""
_SIZE_BYTES = 4
_PRODUCE = ApiKey.PRODUCE.to_bytes(2)


class RequestTooLarge(Malformed):
    def __init__(self, size: int, most: int) -> None:
        super().__init__(f"the request size must be from 0 to {most} bytes, not {size}")
        self.size = size


class ProduceTooLarge(RequestTooLarge):
    """The reader can go on once the request has been consumed with ``FrameReader.read_some``."""


class FrameReader:
    """Reads length-prefixed Kafka requests from a stream. The callback `most` returns the maximum request size, and is
    called for each request. `arrival` stands for the connection's input.
    """

    def __init__(
        self, reader: asyncio.StreamReader, budget: MemoryBudget, flow: Flow, most: Callable[[], int], arrival: Transfer
    ) -> None:
        self._arrival = arrival
        self._flow = flow
        self._reader = reader
        self._budget = budget
        self._max_request_bytes = most
        self._buffer = b""
        """The bytes read so far, of which `_buffer_position` are consumed."""
        self._buffer_position = 0
        self._loop = asyncio.get_running_loop()
        self._idle_since: float | None = None
        self._idle_timer: asyncio.TimerHandle | None = None
        """One timer serves many reads, because setting one for each would be a large part of a request's cost."""

    @property
    def has_buffered_bytes(self) -> bool:
        """Whether a part of the next request has been read already."""
        return self._buffer_position < len(self._buffer)

    def close(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()

    def _check_idle(self) -> None:
        """Fail the read that is waiting if its time is up, or else check again then."""
        self._idle_timer = None
        if self._idle_since is None:
            return
        if left_s := self._flow.time_left_s(IDLE_S, self._idle_since):
            self._idle_timer = self._loop.call_later(left_s, self._check_idle)
        else:
            self._reader.set_exception(TimeoutError())

    def _start_idle_timer(self, since: float) -> None:
        self._idle_since = since
        if self._idle_timer is None:
            self._idle_timer = self._loop.call_later(IDLE_S, self._check_idle)

    async def next(self) -> tuple[bytes, Reservation] | None:
        """Return the next request without its length prefix, and its memory reservation, which the caller must release.

        Return None if the client has closed its side. This can raise Malformed, TimeoutError, OSError or EOFError.
        """
        while len(self._buffer) - self._buffer_position < _SIZE_BYTES:
            self._buffer, self._buffer_position = (
                self._buffer[self._buffer_position :],
                0,
            )  # release consumed bytes before idling
            self._start_idle_timer(self._loop.time())
            more = await self._reader.read(CHUNK_BYTES)
            self._idle_since = None
            if not more:
                if self._buffer:
                    raise asyncio.IncompleteReadError(self._buffer, _SIZE_BYTES)
                return None
            self._buffer += more
        begin = self._buffer_position + _SIZE_BYTES
        size = int.from_bytes(self._buffer[self._buffer_position : begin], "big", signed=True)
        if not 0 <= size <= (most := self._max_request_bytes()):
            self._buffer_position = begin
            is_produce = size > 0 and self._buffer.startswith(_PRODUCE, begin)
            raise (ProduceTooLarge if is_produce else RequestTooLarge)(size, most)
        memory = Reservation(self._budget, Purpose.REQUESTS)
        self._buffer_position = begin + size
        try:
            if self._buffer_position <= len(self._buffer):
                if not memory.try_resize(size):
                    await memory.acquire(size)
                return self._buffer[begin : self._buffer_position], memory
            parts = [self._buffer[begin:]]
            self._buffer = b""
            self._buffer_position = 0
            memory.resize(len(parts[0]))
            if size > 2 * CHUNK_BYTES and len(parts[0]) < CHUNK_BYTES:
                await self._read_into(parts, CHUNK_BYTES)
            await memory.acquire(COPIES * size)
            memory.transfer = self._arrival
            await self._read_into(parts, size)
            memory.transfer = None
        except BaseException:
            memory.release()
            raise
        return b"".join(parts), memory

    async def read_some(self, size: int) -> bytes:
        """Return the next bytes of the stream, at least one and at most `size`. Raises TimeoutError or EOFError."""
        if is_budget_exhausted():
            await pause()
        if not self.has_buffered_bytes:
            async with ClientTimeout(ARRIVAL_S, self._flow):
                self._buffer, self._buffer_position = await self._reader.read(CHUNK_BYTES), 0
            if not self._buffer:
                raise asyncio.IncompleteReadError(b"", size)
        data = self._buffer[self._buffer_position : self._buffer_position + size]
        self._buffer_position += len(data)
        return data

    async def _read_into(self, parts: list[bytes], size: int) -> None:
        """Append to `parts` until they have `size` bytes."""
        left = size - sum(map(len, parts))
        async with ClientTimeout(ARRIVAL_S, self._flow):
            while left:
                if not (part := await self._reader.read(left)):
                    raise asyncio.IncompleteReadError(b"", left)
                parts.append(part)
                left -= len(part)
