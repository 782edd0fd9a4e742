"""The limit on concurrent gRPC calls, and the semaphore that shares it between users."""

import asyncio

import pytest

from raftmq.errors import Overloaded
from raftmq.node.net.call_slots import REJECTIONS_PER_S, WAIT_MAX_S, WAITING_FACTOR, CallSlots
from raftmq.node.net.fair_semaphore import FairSemaphore
from raftmq.node.scheduling.memory_budget import MemoryBudget
from tests.clock import LoopClock

LIMIT = 64


async def start(*coroutines):
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    await asyncio.sleep(0)
    return tasks


async def flooded(budget=None):
    """Return slots that one user has filled, and whose rejections for this second are used up."""
    slots = CallSlots(LIMIT, budget)
    assert [slots.take("flood") for _ in range(LIMIT + 1)] == [True] * LIMIT + [False]
    for _ in range(REJECTIONS_PER_S):
        with pytest.raises(Overloaded):
            await slots.wait("flood")
    return slots


async def test_fair_semaphore_serves_waiting_users_in_rotation_and_each_users_tasks_in_order():
    semaphore, served = FairSemaphore(0), []

    async def call(name):
        await semaphore.acquire(name[0])
        served.append(name)
        semaphore.release()

    tasks = await start(*map(call, ["a1", "a2", "a3", "b1", "b2", "c1"]))
    semaphore.release()
    await asyncio.gather(*tasks)
    assert served == ["a1", "b1", "c1", "a2", "b2", "a3"]


@pytest.mark.parametrize("cancelled", ["before the release", "after the release"])
async def test_fair_semaphore_passes_the_slot_of_a_cancelled_waiter_to_the_next(cancelled):
    semaphore = FairSemaphore(0)
    first, second = await start(semaphore.acquire("a"), semaphore.acquire("a"))
    steps = [first.cancel, semaphore.release]
    for step in steps if cancelled == "before the release" else reversed(steps):
        step()
    await second
    assert (first.cancelled(), semaphore.free, semaphore.waiting) == (True, 0, 0)


async def test_grpc_calls_beyond_the_rejection_rate_wait_for_a_slot_while_another_user_gets_one():
    slots = await flooded()
    (waiting,) = await start(slots.wait("flood"))
    assert not waiting.done()
    assert slots.take("quiet")
    slots.release("quiet")
    slots.release("flood")
    await waiting
    assert slots.used == LIMIT


async def test_number_and_wait_of_grpc_calls_that_wait_for_a_slot_are_limited():
    clock = LoopClock()
    slots = await flooded()
    *waiting, excess = await start(*(slots.wait("flood") for _ in range(WAITING_FACTOR * LIMIT + 1)))
    assert isinstance(excess.exception(), Overloaded)
    assert not any(task.done() for task in waiting)
    clock.advance(WAIT_MAX_S + 1)
    assert {type(error) for error in await asyncio.gather(*waiting, return_exceptions=True)} == {Overloaded}
    assert slots.used == LIMIT


async def test_grpc_call_does_not_wait_for_a_slot_when_memory_is_short():
    budget = MemoryBudget(1_000_000)
    budget.observe(900_000)
    with pytest.raises(Overloaded):
        await (await flooded(budget)).wait("flood")
