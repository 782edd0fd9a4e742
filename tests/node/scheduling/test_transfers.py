"""A client that stops in the middle of a transfer is disconnected, but only while others wait for its memory."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

from raftmq.node.scheduling.memory_budget import MemoryBudget, Purpose, Reservation
from raftmq.node.scheduling.scheduler import Flow, Scheduler
from raftmq.node.scheduling.transfers import STALLED_S, Transfer
from tests.clock import LoopClock

MB = 2**20


def holder(budget, user, size, position):
    memory = Reservation(budget, Purpose.RESPONSES, Flow(Scheduler(), user, "connection"))
    memory.resize(size)
    memory.transfer = Transfer(position, memory.release)
    return memory


@pytest.mark.parametrize("does_somebody_wait", [True, False])
async def test_only_stalled_connections_of_users_who_hold_as_much_as_a_waiting_one_are_closed(does_somebody_wait):
    clock = LoopClock()
    budget = MemoryBudget(64 * MB)
    stalled = holder(budget, "ann", MB, lambda: 7)
    kept = [
        holder(budget, "ann", 30 * MB, count().__next__),
        holder(budget, "ann", MB, lambda: None),
        holder(budget, "bob", MB, lambda: 7),
    ]
    waiter = Reservation(budget, Purpose.RESPONSES, Flow(Scheduler(), "ann", "other connection"))
    waiting = asyncio.create_task(waiter.acquire(MB if does_somebody_wait else 0))
    for _ in range(int(4 * STALLED_S)):
        clock.advance(0.5)
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    assert (not stalled.size) == does_somebody_wait
    assert all(memory.size for memory in kept)
    waiting.cancel()
