"""The limit on concurrent gRPC calls, and the semaphore that shares it between users."""

import asyncio

import pytest

from raftmq.errors import Overloaded, ShuttingDown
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
            await slots.wait("flood", "Produce")
    return slots


async def test_fair_semaphore_serves_waiting_users_in_rotation_and_each_users_tasks_in_order():
    semaphore = FairSemaphore(0)
    served = []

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
    (waiting,) = await start(slots.wait("flood", "Produce"))
    assert not waiting.done()
    assert slots.take("quiet")
    slots.release("quiet", "Produce")
    slots.release("flood", "Produce")
    await waiting
    assert slots.used_slots == LIMIT


async def test_number_and_wait_of_grpc_calls_that_wait_for_a_slot_are_limited():
    clock = LoopClock()
    slots = await flooded()
    *waiting, excess = await start(*(slots.wait("flood", "Produce") for _ in range(WAITING_FACTOR * LIMIT + 1)))
    assert isinstance(excess.exception(), Overloaded)
    assert not any(task.done() for task in waiting)
    clock.advance(WAIT_MAX_S + 1)
    assert {type(error) for error in await asyncio.gather(*waiting, return_exceptions=True)} == {Overloaded}
    assert slots.used_slots == LIMIT


async def test_grpc_call_rejected_for_lack_of_memory_also_ends_a_waiting_call():
    budget = MemoryBudget(1_000_000)
    slots = await flooded(budget)
    (waiting,) = await start(slots.wait("flood", "Produce"))
    budget.observe(900_000)
    for call in (slots.wait("flood", "Produce"), waiting):
        with pytest.raises(Overloaded):
            await call


async def test_calls_that_wait_for_their_start_leave_no_room_to_wait_for_a_slot():
    slots = await flooded()
    slots.unstarted = WAITING_FACTOR * LIMIT
    (waiting,) = await start(slots.wait("flood", "Produce"))
    assert isinstance(waiting.exception(), Overloaded)


async def test_acknowledgement_does_not_wait_behind_all_produce_calls_of_its_user():
    slots = await flooded()
    *produces, ack = await start(*(slots.wait("flood", method) for method in ["Produce"] * 9 + ["Ack"]))
    for _ in range(2):
        slots.release("flood", "Produce")
    await ack
    assert sum(task.done() for task in produces) == 1
    slots.end_waits()
    assert {type(error) for error in await asyncio.gather(*produces[1:], return_exceptions=True)} == {ShuttingDown}
    with pytest.raises(ShuttingDown):
        slots.check_total(0)


async def test_user_with_few_grpc_calls_makes_progress_while_another_holds_all_regular_slots():
    slots = await flooded()
    assert [slots.take("quiet") for _ in range(3)] == [True, True, False]
    (waiting,) = await start(slots.wait("quiet", "Produce"))
    slots.release("quiet", "Produce")
    await waiting
    assert slots.used_slots == LIMIT + 2
