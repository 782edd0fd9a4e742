"""Messages of calls arrive: the one request of most, and the first of streams.

gRPC takes a request in as a whole once it is asked for, and does not say beforehand how large it is. So a node with a
limit on its memory asks for no more requests at a time than have room if all of them are as large as they may be:

    calls ──> wait for a turn ──> ask for the request ──> it is there: the turn is over, and its size counts
                                        └──> it takes long, and others wait: it counts as if it were as large as it may
                                             be, and gives its turn up; where there is no room for that, it is refused

Nearly all requests are small and there at once, so that turns are short.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Protocol, cast

from grpc import aio

from raftmq.errors import DeadlineExceeded, MemoryPressure, Outcome

if TYPE_CHECKING:
    Context = aio.ServicerContext[Any, Any]

_EOF = cast(Any, aio).EOF
"""What reading gives where the client has closed its side; the stubs do not know it."""
GRACE_PERIOD_S = 0.25
"""How long a request may take to arrive while others wait for their turn."""
COPIES = 4
"""What a request takes while it arrives, in its sizes: gRPC's slices, the bytes, the message."""
AT_ONCE_MIN = 4


class Budget(Protocol):
    """As ``MemoryBudget``."""

    limit: int

    @property
    def allowed(self) -> int: ...
    def check(self, size: int) -> None: ...
    def take(self, size: int) -> None: ...
    def give(self, size: int) -> None: ...


class Arrivals:
    def __init__(self, largest: int, within_s: float, budget: Budget | None = None) -> None:
        """`largest`: bytes that a request may have. `within_s`: how long one may take to arrive. `budget`: None, or
        without a limit: any number may arrive at once."""
        self._largest = largest
        self._within_s = within_s
        self._budget = budget
        self._turns: asyncio.Semaphore | None = None
        if budget is not None and budget.limit:
            self._turns = asyncio.Semaphore(max(AT_ONCE_MIN, budget.limit // (COPIES * largest)))

    async def message(self, context: Context) -> bytes | None:
        """None: the client has closed its side. Raises DeadlineExceeded and MemoryPressure."""
        arrival, turn = asyncio.timeout(self._within_s), None
        if self._turns is not None and self._budget is not None:
            await self._turns.acquire()
            turn = _Turn(self._turns, self._budget, self._largest, arrival)
        try:
            async with arrival:
                return await read(context)
        except TimeoutError:
            if not arrival.expired():
                raise
            if turn is not None and turn.rejection is not None:
                raise turn.rejection from None
            raise DeadlineExceeded(
                f"the request has not arrived within {self._within_s:g} s", outcome=Outcome.NOT_APPLIED
            ) from None
        finally:
            if turn is not None:
                turn.end()


async def read(context: Context) -> bytes | None:
    """The next message, however long it takes; None: the client has closed its side."""
    data = await context.read()
    return None if data is _EOF else cast(bytes, data)


class _Turn:
    """That of one request, until it gives it up or ends."""

    def __init__(self, turns: asyncio.Semaphore, budget: Budget, size: int, arrival: asyncio.Timeout) -> None:
        self.rejection: MemoryPressure | None = None
        self._turns = turns
        self._budget = budget
        self._size = size
        self._arrival = arrival
        self._counts = False
        self._timer = asyncio.get_running_loop().call_later(GRACE_PERIOD_S, self._give_up)

    def _give_up(self) -> None:
        loop = asyncio.get_running_loop()
        if not self._turns.locked():  # nobody waits for it
            self._timer = loop.call_later(GRACE_PERIOD_S, self._give_up)
            return
        try:
            # Half of the room is left to calls whose requests are there.
            self._budget.check(self._size + self._budget.allowed // 2)
        except MemoryPressure as error:
            self.rejection = error
            self._arrival.reschedule(loop.time())
            return
        self._budget.take(self._size)
        self._counts = True
        self._turns.release()

    def end(self) -> None:
        self._timer.cancel()
        if self._counts:
            self._budget.give(self._size)
        else:
            self._turns.release()
