"""Limits how many requests are being received at once: unary requests, and the first messages of streams.

gRPC receives a request in full once it is read, and does not report its size beforehand. So a node
reads no more requests at a time than would fit if all had the maximum size:

    calls ──> wait for a turn ──> read the request ──> it arrives: the turn ends, and its real size counts
                                        └──> it is slow, and others wait: it counts at the maximum size and
                                             gives up its turn; if that does not fit, it is rejected

Nearly all requests are small and arrive at once, so turns are short. Users and methods take them in rotation.

gRPC buffers the beginning of each request that is not read yet. grpcio has no resource quota, and does not report these
buffers. So each call gets a window that suits the memory limit, and its use is estimated from the latest requests. If
the buffers would take too much memory, the lanes with the most waiting calls have their further calls rejected unread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Any, cast

from grpc import aio

from raftmq.errors import DeadlineExceeded, MemoryPressure, Outcome
from raftmq.node.net.call_queue import add_held_time
from raftmq.node.net.fair_semaphore import FairSemaphore
from raftmq.node.scheduling.client_timeout import ClientTimeout
from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.node.scheduling.scheduler import Scheduler

if TYPE_CHECKING:
    Context = aio.ServicerContext[Any, Any]

_EOF = cast(Any, aio).EOF
"""What a read returns when the client has closed its side. The type stubs lack it."""
GRACE_PERIOD_S = 0.25
"""How long a request may take to arrive while others wait for their turn."""
COPIES = 4
"""Number of copies of a request in memory while it arrives: gRPC's slices, the bytes and the parsed message."""
AT_ONCE_MIN = 4
UNREAD_BYTES_MIN, UNREAD_BYTES_MAX = 16 * 1024, 4 * 1024 * 1024
WINDOWS_PER_LIMIT = 32_768
"""gRPC holds up to 8,192 calls that the node has not seen yet. Their windows take a quarter of the memory limit."""
READ_BUFFER_BYTES = 64 * 1024
"""gRPC reads into buffers of this size, and the beginning of an unread request keeps a whole one."""
UNREAD_DIVISOR = 8
"""The unread requests of waiting calls may take the memory limit divided by this."""
AVERAGED = 8
"""The number of requests whose sizes make up most of the estimate."""


def unread_bytes(memory_limit: int) -> int:
    """Return the HTTP/2 window of a call: how much a client may send before the node reads its request."""
    return min(max(memory_limit // WINDOWS_PER_LIMIT, UNREAD_BYTES_MIN), UNREAD_BYTES_MAX)


class RequestReceiver:
    """Receives requests within a timeout, and within the node's memory budget."""

    def __init__(
        self,
        largest: int,
        within_s: float,
        budget: MemoryBudget,
        waiting: Callable[[], int] = lambda: 0,
        scheduler: Scheduler | None = None,
    ) -> None:
        """Set the limits. `largest` is the maximum request size in bytes, and `within_s` is how long a request may take
        to arrive. `waiting` returns the number of calls that wait elsewhere with an unread request.
        """
        self._message_bytes_max = largest
        self._timeout_s = within_s
        self._memory_budget = budget
        self._count_waiting_calls = waiting
        self._flow = (scheduler or Scheduler()).background
        self._average_request_bytes = 0
        self._unread_bytes = unread_bytes(budget.capacity)
        self._read_permits = FairSemaphore(max(AT_ONCE_MIN, budget.capacity // (COPIES * largest)))

    async def message(self, context: Context, lane: Hashable = "") -> bytes | None:
        """Return the next message, or None if the client has closed its side. Raises DeadlineExceeded or
        MemoryPressure."""
        arrival = ClientTimeout(self._timeout_s, self._flow)
        await self._acquire_read_permit(lane)
        turn = _ReadPermit(self._read_permits, self._memory_budget, self._message_bytes_max, arrival)
        try:
            async with arrival:
                data = await read(context)
        except TimeoutError:
            if not arrival.has_expired:
                raise
            if turn.rejection is not None:
                raise turn.rejection from None
            raise DeadlineExceeded(
                f"the request has not arrived within {self._timeout_s:g} s", outcome=Outcome.NOT_APPLIED
            ) from None
        finally:
            turn.end()
        size = len(data or b"")
        buffered = min(size, self._unread_bytes) + min(size, READ_BUFFER_BYTES)
        self._average_request_bytes += (buffered - self._average_request_bytes) // AVERAGED
        return data

    def buffers_too_much(self) -> bool:
        """Return whether the unread requests of all waiting calls seem to have used up their memory."""
        waiting = self._read_permits.waiting + self._count_waiting_calls()
        return waiting * self._average_request_bytes > self._memory_budget.capacity // UNREAD_DIVISOR

    async def _acquire_read_permit(self, lane: Hashable) -> None:
        turns = self._read_permits
        if turns.free > 0:
            turns.free -= 1
            return
        if self.buffers_too_much() and turns.is_crowded(lane):
            self._memory_budget.reject(
                "this node is low on memory: too many calls already wait for their large requests to be read"
            )
        loop = asyncio.get_running_loop()
        since_s = loop.time()
        await turns.acquire(lane)
        add_held_time(loop.time() - since_s)


async def read(context: Context) -> bytes | None:
    """Return the next message without a timeout, or None if the client has closed its side."""
    data = await context.read()
    return None if data is _EOF else cast(bytes, data)


class _ReadPermit:
    """A permit to receive one request, which limits how many are read from the network at once. It is held until the
    request has arrived or the permit is released.
    """

    def __init__(self, turns: FairSemaphore, budget: MemoryBudget, size: int, arrival: ClientTimeout) -> None:
        self.rejection: MemoryPressure | None = None
        self._read_permits = turns
        self._memory_budget = budget
        self._message_bytes_max = size
        self._arrival_timeout = arrival
        self._holds_memory = False
        self._grace_timer = asyncio.get_running_loop().call_later(GRACE_PERIOD_S, self._trade_for_memory)

    def _trade_for_memory(self) -> None:
        loop = asyncio.get_running_loop()
        if not self._read_permits.waiting:
            self._grace_timer = loop.call_later(GRACE_PERIOD_S, self._trade_for_memory)
            return
        try:
            # Leave half of the budget to calls whose requests have arrived.
            self._memory_budget.check(self._message_bytes_max + self._memory_budget.request_bytes_max // 2)
        except MemoryPressure as error:
            self.rejection = error
            self._arrival_timeout.expire()
            return
        self._memory_budget.take(self._message_bytes_max)
        self._holds_memory = True
        self._read_permits.release()

    def end(self) -> None:
        self._grace_timer.cancel()
        if self._holds_memory:
            self._memory_budget.release(self._message_bytes_max)
        else:
            self._read_permits.release()
