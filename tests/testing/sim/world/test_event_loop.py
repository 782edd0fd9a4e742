"""Tests the simulated event loop and its processes: ordering, time, pauses and kills."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from raftmq.testing.sim.world.process import EventQueue, Process, SimClock


def process(agenda: EventQueue, name: str = "p") -> Process:
    return Process(agenda, name, SimClock(agenda, 5_000_000), Random(1))


def run(agenda: EventQueue, until_s: float = 100.0) -> None:
    agenda.run(int(until_s * 1_000_000), lambda: False)


def test_simulated_sleep_advances_virtual_time() -> None:
    agenda = EventQueue()
    one = process(agenda)

    async def sleeper() -> float:
        began = asyncio.get_running_loop().time()
        await asyncio.sleep(3600)
        return asyncio.get_running_loop().time() - began

    task = one.start_task(sleeper())
    run(agenda, 4000)
    assert task.result() == pytest.approx(3600, abs=0.01)


def test_simulated_timers_run_by_deadline_then_creation_order() -> None:
    agenda = EventQueue()
    one = process(agenda)
    order: list[int] = []
    for number, delay in enumerate((0.2, 0.1, 0.2, 0.1)):
        one.loop.call_later(delay, order.append, number)
    run(agenda)
    assert order == [1, 3, 0, 2]


def test_simulated_loop_supports_timeouts_locks_gather_and_to_thread() -> None:
    agenda = EventQueue()
    one = process(agenda)

    async def late() -> None:
        async with asyncio.timeout(0.5):
            await asyncio.sleep(1)

    async def all_of_it() -> list[str]:
        lock = asyncio.Lock()
        order: list[str] = []

        async def worker(name: str) -> None:
            async with lock:
                await asyncio.sleep(0.1)
                order.append(name)

        await asyncio.gather(worker("a"), worker("b"), worker("c"))
        with pytest.raises(TimeoutError):
            await late()
        order.append(await asyncio.to_thread(lambda: "thread"))
        return order

    task = one.start_task(all_of_it())
    run(agenda)
    assert task.result() == ["a", "b", "c", "thread"]


def test_simulated_process_runs_its_timers_late_after_a_pause_and_runs_no_cleanup_when_killed() -> None:
    agenda = EventQueue()
    stopped = process(agenda)
    killed = process(agenda)
    happened: list[str] = []

    async def work(name: str) -> None:
        try:
            await asyncio.sleep(1)
            happened.append(name)
        finally:
            happened.append(f"{name} ends")

    tasks = [one.start_task(work(name)) for name, one in (("stopped", stopped), ("killed", killed))]
    agenda.after(500_000, stopped.pause)
    agenda.after(500_000, killed.kill)
    agenda.after(9_000_000, stopped.resume)
    run(agenda, 8)
    assert happened == []
    run(agenda)
    assert happened == ["stopped", "stopped ends"]
    assert not tasks[1].done()
    killed.loop.close()


def test_simulated_timers_follow_the_clock_rate() -> None:
    agenda = EventQueue()
    slow = process(agenda)
    slow.clock.set_rate(500)
    fired: list[int] = []
    slow.loop.call_later(1.0, lambda: fired.append(agenda.now))
    slow.reschedule_timer()
    run(agenda)
    assert fired == [pytest.approx(2_000_000, abs=1_000)]


def test_wall_clock_jump_leaves_the_monotonic_clock_unchanged() -> None:
    agenda = EventQueue()
    clock = SimClock(agenda, 0)
    before = clock.wall_ms()
    clock.jump_wall(-3_600_000)
    assert clock.wall_ms() == before - 3_600_000
    assert clock.tick() == 0


def test_simulated_loop_records_callback_exceptions() -> None:
    agenda = EventQueue()
    one = process(agenda)
    one.loop.call_soon(lambda: 1 // 0)
    run(agenda)
    assert [type(error) for error in one.loop.failures] == [ZeroDivisionError]


def test_timer_below_the_clock_resolution_still_advances_time() -> None:
    agenda = EventQueue()
    one = process(agenda)
    seen: list[int] = []

    def again() -> None:
        seen.append(agenda.now)
        if len(seen) < 10:
            one.loop.call_later(1e-17, again)

    one.loop.call_soon(again)
    run(agenda)
    assert len(set(seen)) == 10


def test_simulator_detects_a_spinning_event_loop() -> None:
    agenda = EventQueue()
    one = process(agenda)

    def forever() -> None:
        one.loop.call_soon(forever)

    one.loop.call_soon(forever)
    with pytest.raises(AssertionError, match="spins"):
        run(agenda)
