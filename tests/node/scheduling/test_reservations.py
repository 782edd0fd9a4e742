from __future__ import annotations

import asyncio
from math import inf
from pathlib import Path

import pytest

from raftmq.node.scheduling import memory_budget, memory_watch
from raftmq.node.scheduling.memory_budget import (
    COPIES,
    RETRY_S,
    SMALL_BYTES,
    CopyReservation,
    MemoryBudget,
    Purpose,
    Reservation,
)
from raftmq.node.scheduling.memory_watch import MemoryWatch, system_memory_limit
from raftmq.node.scheduling.scheduler import Flow, Scheduler

pytestmark = pytest.mark.extended

MB = 2**20
CAPACITY = 512 * MB


def unlimited() -> MemoryBudget:
    """Return the budget of a node that has no configured limit, on a machine with `CAPACITY` bytes."""
    budget = MemoryBudget()
    budget.capacity = CAPACITY
    budget.observe(100 * MB)
    return budget


def reservation(budget: MemoryBudget, user: str, purpose: Purpose = Purpose.RESPONSES) -> Reservation:
    return Reservation(budget, purpose, Flow(Scheduler(), user, "connection"))


def fill(budget: MemoryBudget, user: str) -> list[Reservation]:
    """Let 1,000 connections of a user ask for 1 MB each, and return the reservations that got it."""
    return [one for _ in range(1_000) if (one := reservation(budget, user)).try_resize(MB)]


def test_each_user_may_reserve_only_half_of_the_remaining_memory() -> None:
    budget = unlimited()
    assert [len(fill(budget, user)) for user in ("ann", "bob", "eve")] == [128, 64, 32]
    assert budget.used_bytes == budget.by_purpose[Purpose.RESPONSES] == 224 * MB


def test_memory_budget_reduces_the_fetch_size_only_for_a_user_who_used_up_their_memory_share() -> None:
    budget = unlimited()
    assert reservation(budget, "ann").affordable_bytes(8 * MB) == 8 * MB
    fill(budget, "ann")
    assert 0 < reservation(budget, "ann").affordable_bytes(8 * MB) <= SMALL_BYTES
    assert reservation(budget, "bob").affordable_bytes(8 * MB) == 8 * MB


def test_each_connection_always_gets_one_small_memory_reservation() -> None:
    budget = unlimited()
    flow = Flow(Scheduler(), "ann", "connection")
    fill(budget, "ann")
    assert Reservation(budget, Purpose.RESPONSES, flow).try_resize(SMALL_BYTES)
    assert not Reservation(budget, Purpose.RESPONSES, flow).try_resize(1)


async def test_reservation_larger_than_the_memory_budget_is_admitted_alone_after_a_wait(monkeypatch) -> None:
    monkeypatch.setattr(memory_budget, "OVERDRAFT_WAIT_S", 2 * RETRY_S)
    budget = unlimited()
    memory = reservation(budget, "ann")
    assert not memory.try_resize(CAPACITY)
    await memory.acquire(CAPACITY)
    assert not reservation(budget, "bob").try_resize(MB)


async def test_large_reservation_waits_until_the_node_has_the_memory_and_requests_leave_it_room(monkeypatch) -> None:
    monkeypatch.setattr(memory_budget, "OVERDRAFT_WAIT_S", inf)
    budget = unlimited()
    budget.take(200 * MB)
    budget.observe(400 * MB)
    assert budget.has_room(8 * MB)
    waiting = asyncio.create_task(reservation(budget, "ann").acquire(150 * MB))
    await asyncio.sleep(3 * RETRY_S)
    assert not budget.has_room(8 * MB)
    assert budget.is_tight
    budget.release(200 * MB)
    await asyncio.sleep(3 * RETRY_S)
    assert not waiting.done()  # The process still has that memory.
    budget.observe(200 * MB)
    await waiting
    assert not budget.is_tight


async def test_copy_that_its_topic_keeps_waiting_lets_other_copies_pass(monkeypatch) -> None:
    monkeypatch.setattr(memory_budget, "BLOCKED_AFTER_S", RETRY_S)
    budget = unlimited()
    async with CopyReservation(budget, 50 * MB), CopyReservation(budget, MB):
        assert budget.by_purpose[Purpose.BLOCKED] == COPIES * 50 * MB
    assert budget.used_bytes == 0


async def test_memory_reservations_are_served_in_order_and_cancelled_ones_skipped() -> None:
    budget = unlimited()
    served = []
    held = fill(budget, "ann")

    async def read(number: int) -> None:
        with reservation(budget, "ann") as memory:
            await memory.acquire(MB)
            served.append(number)

    tasks = [asyncio.create_task(read(number)) for number in range(5)]
    await asyncio.sleep(0)
    assert not served
    tasks[1].cancel()
    for one in held:
        one.release()
    await asyncio.wait(tasks)
    assert served == [0, 2, 3, 4]
    assert (budget.used_bytes, budget.reserved_bytes_by_client()) == (0, {})


async def test_task_must_not_wait_for_memory_of_a_purpose_that_it_holds() -> None:
    budget = unlimited()
    with reservation(budget, "ann") as held:
        held.resize(CAPACITY)
        with pytest.raises(AssertionError, match="waits for memory that it holds"):
            await reservation(budget, "ann").acquire(MB)
        await reservation(budget, "ann", Purpose.READS).acquire(MB)


def test_users_share_the_ceiling_of_a_purpose() -> None:
    budget = unlimited()
    budget.ceilings[Purpose.RESPONSES] = 64 * MB
    assert [len(fill(budget, user)) for user in ("ann", "bob")] == [32, 16]


async def test_capacity_is_updated_while_the_node_runs(monkeypatch) -> None:
    monkeypatch.setattr(memory_watch, "sleep_until_aligned", lambda _: asyncio.sleep(0))
    updates = []
    watch = MemoryWatch(unlimited(), lambda: MB, lambda: None, update_capacity=lambda: updates.append(None))
    watch.start()
    for _ in range(2 * memory_watch.LOOKS_PER_UPDATE):
        await asyncio.sleep(0)
    watch.stop()
    assert len(updates) == 2


def test_caches_shrink_only_while_memory_is_low() -> None:
    class Cache:
        total = 100 * MB

        def shrink(self, size: int) -> None:
            self.total = min(self.total, size)

    cache = Cache()
    resident = iter([200 * MB, 450 * MB])
    watch = MemoryWatch(unlimited(), lambda: next(resident), lambda: None, [cache])
    watch.measure()
    assert cache.total == 100 * MB
    watch.measure()
    assert cache.total == 16 * MB


@pytest.mark.parametrize(
    ("cgroup", "files"),
    [
        ("0::/", {"memory.max": "268435456"}),
        ("0::/", {"memory.max": "536870912", "memory.high": "268435456"}),
        ("0::/pods/broker", {"pods/broker/memory.max": "max", "pods/memory.max": "268435456"}),
        ("5:cpu:/other\n4:memory:/broker", {"memory/broker/memory.limit_in_bytes": "268435456"}),
    ],
)
def test_memory_capacity_is_the_lowest_cgroup_limit(tmp_path: Path, cgroup: str, files: dict[str, str]) -> None:
    machine = system_memory_limit(tmp_path)
    for name, text in {"proc/self/cgroup": cgroup, **{f"sys/fs/cgroup/{n}": text for n, text in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert system_memory_limit(tmp_path) == 256 * MB < machine


def test_user_holding_no_memory_can_still_reserve_a_little_when_others_exhausted_the_budget() -> None:
    budget = unlimited()
    reservation(budget, "ann").resize(budget.allowed_bytes)
    assert not reservation(budget, "ann").fits(MB)
    assert len(fill(budget, "bob")) == 2
    assert sum(len(fill(budget, f"user-{number}")) for number in range(20)) == 14, "the reserve is bounded too"
