"""Reserves memory for the records that other nodes return to calls that this node forwards.

A response's size is unknown until it arrives, and a long poll may get none for a minute. So a call reserves as much as
the latest response from its partition took, for as long as a response takes if records are ready. A read whose response
comes later or is larger, and does not fit then, drops it and is repeated into a reservation of the right size. Leased
messages are kept in any case, and make the following calls wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable

from raftmq.node.scheduling.memory_budget import UNCOUNTED_BYTES, MemoryBudget, Purpose, Reservation
from raftmq.node.scheduling.scheduler import Flow, await_with_priority, is_budget_exhausted, pause

RESERVED_S = 0.5
"""A call without a response after this time is taken to wait for records, and releases its reservation."""
SOURCES_MAX = 4_096


class ForwardedResponses:
    def __init__(self, budget: MemoryBudget) -> None:
        self._memory_budget = budget
        self._sizes: dict[Hashable, int] = {}
        """The size of the latest response from each source, if that was not small. The oldest comes first."""

    async def receive(self, source: Hashable, forward: Callable[[], Awaitable[bytes]], *, is_repeatable: bool) -> bytes:
        """Return the response of ``forward``. The call's deadline ends the waits for memory."""
        with Reservation(self._memory_budget, Purpose.RESPONSES) as memory:
            response = await _reserve_and_forward(memory, self._sizes.get(source, 0), forward)
            size = len(response)
            self._remember_size(source, size)
            if is_repeatable and not memory.fits(size):
                del response
                response = await _reserve_and_forward(memory, size, forward)
            if is_budget_exhausted():
                memory.resize(len(response))
                await pause()
            return response

    def _remember_size(self, source: Hashable, size: int) -> None:
        self._sizes.pop(source, None)
        if size > UNCOUNTED_BYTES:
            self._sizes[source] = size
            if len(self._sizes) > SOURCES_MAX:
                del self._sizes[next(iter(self._sizes))]


def reserve_memory_until_sent(budget: MemoryBudget, flow: Flow, response: bytes) -> None:
    """Count a response to another node until the current task, which sends it, has ended."""
    if len(response) > UNCOUNTED_BYTES and (task := asyncio.current_task()) is not None:
        unsent = Reservation(budget, Purpose.RESPONSES, flow)
        unsent.resize(len(response))
        task.add_done_callback(lambda _: unsent.release())


async def _reserve_and_forward(memory: Reservation, size: int, forward: Callable[[], Awaitable[bytes]]) -> bytes:
    if not size:
        return await await_with_priority(forward())
    await memory.acquire(size)
    timer = asyncio.get_running_loop().call_later(RESERVED_S, memory.release)
    try:
        return await await_with_priority(forward())
    finally:
        timer.cancel()
