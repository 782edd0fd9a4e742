"""Under a memory limit, only a few requests of unknown size are read at a time, and slow ones block no others."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftmq.errors import DeadlineExceeded, MemoryPressure
from raftmq.node.net.request_admission import AT_ONCE_MIN, RequestReceiver
from raftmq.node.scheduling.memory_budget import MemoryBudget
from tests.clock import LoopClock

LARGEST = 100


class PendingRequest:
    """A gRPC context whose request has not arrived yet."""

    def __init__(self) -> None:
        self.is_asked_for = False
        self.data: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def read(self) -> bytes:
        self.is_asked_for = True
        return await self.data


async def started(arrivals: RequestReceiver, count: int) -> tuple[list[PendingRequest], list[asyncio.Task[bytes]]]:
    contexts: list[Any] = [PendingRequest() for _ in range(count)]
    reading = [asyncio.create_task(arrivals.message(context)) for context in contexts]
    await asyncio.sleep(0)
    return contexts, reading


async def pass_time(clock: LoopClock, seconds: int) -> None:
    """Advance the clock in small steps, so that each timer can start the next."""
    for _ in range(10 * seconds):
        clock.advance(0.1)
        for _ in range(5):
            await asyncio.sleep(0)


async def test_grpc_server_under_a_memory_limit_reads_only_a_few_request_bodies_at_a_time() -> None:
    arrivals = RequestReceiver(LARGEST, 10, MemoryBudget(4 * AT_ONCE_MIN * LARGEST))
    contexts, reading = await started(arrivals, AT_ONCE_MIN + 2)
    assert sum(context.is_asked_for for context in contexts) == AT_ONCE_MIN
    contexts[0].data.set_result(b"small")
    assert await reading[0] == b"small"
    await asyncio.sleep(0)
    assert sum(context.is_asked_for for context in contexts) == AT_ONCE_MIN + 1
    for context in contexts[1:]:
        context.data.set_result(b"")
    await asyncio.gather(*reading)


@pytest.mark.parametrize("size", [1, LARGEST])
async def test_flood_is_rejected_unread_only_if_its_requests_are_large_and_another_user_still_waits(size) -> None:
    held = 100
    budget = MemoryBudget(4 * AT_ONCE_MIN * LARGEST)
    arrivals = RequestReceiver(LARGEST, 10, budget, lambda: held)
    (first,), (reading,) = await started(arrivals, 1)
    first.data.set_result(bytes(size))
    await reading
    contexts, reading = await started(arrivals, AT_ONCE_MIN + 5)
    contexts.append(PendingRequest())
    reading.append(asyncio.create_task(arrivals.message(contexts[-1], "quiet")))
    await asyncio.sleep(0)
    for context in contexts:
        context.data.set_result(b"")
    results = await asyncio.gather(*reading, return_exceptions=True)
    rejected = [isinstance(result, MemoryPressure) for result in results]
    assert rejected == [False] * (AT_ONCE_MIN + 2) + [size == LARGEST] * 3 + [False]
    assert [not context.is_asked_for for context in contexts] == rejected
    assert budget.refused == sum(rejected)


async def test_grpc_server_without_a_memory_limit_reads_all_request_bodies_concurrently() -> None:
    contexts, reading = await started(RequestReceiver(LARGEST, 10, MemoryBudget()), 99)
    assert all(context.is_asked_for for context in contexts)
    for context in contexts:
        context.data.set_result(b"")
    await asyncio.gather(*reading)


async def test_stalled_grpc_request_bodies_use_memory_budget_until_timeout_and_block_no_others() -> None:
    clock = LoopClock()
    budget = MemoryBudget(4 * AT_ONCE_MIN * LARGEST)
    contexts, reading = await started(RequestReceiver(LARGEST, 10, budget), 4 * AT_ONCE_MIN)
    await pass_time(clock, 9)
    done = [task for task in reading if task.done()]
    assert all(isinstance(task.exception(), MemoryPressure) for task in done)
    assert budget.used_bytes <= budget.allowed_bytes // 2
    assert all(context.is_asked_for for context in contexts), "nobody waits for the slow ones"
    await pass_time(clock, 2)
    late = [task for task in reading if task not in done]
    assert late
    assert all(isinstance(task.exception(), DeadlineExceeded) for task in late)
    assert budget.used_bytes == 0


async def test_cancelled_grpc_requests_free_their_admission_slots_for_the_next_request() -> None:
    arrivals = RequestReceiver(LARGEST, 10, MemoryBudget(4 * AT_ONCE_MIN * LARGEST))
    _, reading = await started(arrivals, 2 * AT_ONCE_MIN)
    for task in reading:
        task.cancel()
    await asyncio.wait(reading)
    contexts, again = await started(arrivals, 1)
    contexts[0].data.set_result(b"x")
    assert await again[0] == b"x"


@pytest.mark.parametrize("limit", [0, 10_000])
async def test_grpc_request_whose_body_never_arrives_fails_with_deadline_exceeded(limit: int) -> None:
    clock = LoopClock()
    _, (reading,) = await started(RequestReceiver(LARGEST, 10, MemoryBudget(limit)), 1)
    await pass_time(clock, 11)
    assert isinstance(reading.exception(), DeadlineExceeded)
