"""A node's memory budget: how much is available to calls, and when they are rejected."""

from __future__ import annotations

import asyncio
import threading

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.errors import MemoryPressure, Outcome
from raftmq.node.scheduling.memory_budget import LEAST_SHARE, MARGIN_SHARE, SMALL_BYTES, MemoryBudget
from raftmq.node.scheduling.memory_watch import MemoryWatch, resident_bytes
from tests.clock import LoopClock

MIB = 1024 * 1024


def test_memory_budget_rejects_calls_sooner_when_the_resident_set_size_is_high() -> None:
    budget = MemoryBudget(100 * MIB)
    budget.take(10 * MIB)
    budget.observe(70 * MIB)
    assert (budget.used_bytes, budget.allowed_bytes) == (10 * MIB, 40 * MIB)
    room = 30 * MIB - budget.capacity // MARGIN_SHARE
    budget.check(room)
    with pytest.raises(MemoryPressure) as refused:
        budget.check(room + 1)
    assert refused.value.outcome is Outcome.NOT_APPLIED
    assert refused.value.retriable
    assert refused.value.retry_after_ms > 0
    budget.release(10 * MIB)
    budget.check(90 * MIB)


def test_memory_budget_counts_bytes_held_by_other_components_when_admitting_a_request() -> None:
    held = [0]
    budget = MemoryBudget(100 * MIB, lambda: held[0])
    budget.check(200 * MIB)
    held[0] = 1
    with pytest.raises(MemoryPressure):
        budget.check(100 * MIB)


def test_memory_budget_without_a_limit_rejects_nothing() -> None:
    budget = MemoryBudget()
    budget.take(1 << 50)
    budget.observe(1 << 50)
    assert not budget.is_tight
    budget.check(1 << 50)
    assert budget.refused == 0


def test_memory_monitor_reports_pressure_only_while_resident_memory_is_near_the_limit() -> None:
    readings = iter([10, 90, 95, 40])
    budget = MemoryBudget(100)
    watch = MemoryWatch(budget, lambda: next(readings), lambda: None)
    tight = []
    for _ in range(4):
        watch.measure()
        tight.append(budget.is_tight)
    assert tight == [False, True, True, False]


async def test_memory_monitor_returns_freed_memory_to_the_os_when_the_process_is_near_its_limit() -> None:
    clock = LoopClock()
    given_back = threading.Event()
    budget = MemoryBudget(100)
    watch = MemoryWatch(budget, lambda: 30 if given_back.is_set() else 90, given_back.set)
    watch.start()
    assert budget.is_tight
    while budget.is_tight:
        clock.advance(1)
        await asyncio.sleep(0)
    assert given_back.is_set()
    watch.stop()


@given(
    limit=st.integers(LEAST_SHARE, 1 << 40),
    resident=st.integers(0, 1 << 41),
    steps=st.lists(st.integers(0, 1 << 36), max_size=40),
)
def test_memory_budget_bounds_usage_but_admits_a_request_of_any_size_if_none_is_in_flight(
    limit: int, resident: int, steps: list[int]
) -> None:
    budget = MemoryBudget(limit)
    budget.observe(resident)
    for size in steps:
        try:
            budget.check(size)
        except MemoryPressure:
            continue
        budget.take(size)
        for_small = limit // LEAST_SHARE // 2 if size <= SMALL_BYTES else 0
        assert (
            budget.used_bytes == size
            or resident + budget.used_bytes <= max(limit, resident + limit // LEAST_SHARE) + for_small
        )
    budget.release(budget.used_bytes)
    budget.check(1 << 41)


def test_resident_bytes_reports_a_plausible_process_size() -> None:
    assert 5 * MIB < resident_bytes() < 1 << 40
