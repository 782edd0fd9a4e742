"""The order in which accepted gRPC calls start, and how many do."""

import asyncio
from collections import Counter
from itertools import pairwise

import pytest

from raftmq.node.net.call_queue import ALL_WINDOWS, FEW_CALLS, STARTS, WINDOW, WINDOW_MIN, CallQueue, leave_window
from raftmq.node.net.call_slots import WAITING_FACTOR, CallSlots
from tests.clock import LoopClock

LIMIT = 2 * FEW_CALLS
FLOOD = "ipv4:10.0.0.1:4000"
QUIET = "ipv4:10.0.0.2:4000"


class Calls:
    """Calls that wait for their first turn until `turns` is set, and then go on until `ends` is set."""

    def __init__(self, in_flight=FEW_CALLS):
        slots = self.slots = CallSlots(LIMIT)
        for _ in range(in_flight):
            slots.take("streams")
        self.queue = CallQueue(slots)
        self.started = []
        self.tasks = []
        self.held_s = []
        self.turns = asyncio.Event()
        self.ends = asyncio.Event()

    def add(self, peer, count=1, method="Produce"):
        def start():
            self.started.append((peer, method))
            self.tasks.append(asyncio.create_task(self._serve()))
            return self.tasks[-1]

        return [self.queue.add(method, lambda: peer, start) for _ in range(count)]

    async def _serve(self):
        await self.turns.wait()
        self.held_s.append(leave_window())
        await self.ends.wait()

    async def settle(self):
        """Return the most calls that one pass has started."""
        counts = [len(self.started)]
        while len(counts) < 8 or counts[-8] < counts[-1]:
            await asyncio.sleep(0)
            counts.append(len(self.started))
        return max(after - before for before, after in pairwise(counts))

    async def finish(self):
        self.turns.set()
        self.ends.set()
        await self.settle()
        await asyncio.wait(self.tasks)
        assert (self.slots.waiting_calls, self.queue._sources) == (0, {})


async def test_node_with_few_calls_starts_them_at_once_up_to_the_limit_of_a_pass():
    calls = Calls(in_flight=0)
    assert calls.add(FLOOD, STARTS + 1) == [False] * STARTS + [True]
    assert len(calls.started) == STARTS
    await calls.finish()
    assert len(calls.started) == STARTS + 1


async def test_flood_starts_only_its_window_and_holds_up_no_other_connection_or_method():
    calls = Calls()
    calls.add(FLOOD, 10 * WINDOW)
    calls.add(FLOOD, method="Fetch")
    calls.add(QUIET)
    await calls.settle()
    assert Counter(calls.started) == {(FLOOD, "Produce"): WINDOW, (FLOOD, "Fetch"): 1, (QUIET, "Produce"): 1}
    await calls.finish()


@pytest.mark.parametrize("connections", [32, 100])
async def test_flood_from_many_connections_shares_one_allowance_of_started_calls(connections):
    calls = Calls()
    for _ in range(12):
        for port in range(connections):
            calls.add(f"ipv4:10.0.0.1:{port}")
    calls.add(QUIET, WINDOW_MIN)
    await calls.settle()
    assert len(calls.started) == max(ALL_WINDOWS, connections * WINDOW_MIN) + WINDOW_MIN
    await calls.finish()


async def test_quiet_host_goes_before_a_flood_from_many_connections():
    calls = Calls()
    for port in range(1_000):
        calls.add(f"ipv4:10.0.0.1:{port}")
    await asyncio.sleep(0)
    calls.add(QUIET)
    assert await calls.settle() == STARTS
    assert calls.started.index((QUIET, "Produce")) < 2 * STARTS
    await calls.finish()


async def test_long_polls_leave_the_window_at_their_first_turn_and_report_how_long_they_were_held():
    clock = LoopClock()
    calls = Calls()
    calls.add(FLOOD, 3 * WINDOW)
    await calls.settle()
    clock.advance(2)
    calls.turns.set()
    await calls.settle()
    assert [held_s >= 2 for held_s in calls.held_s] == [False] * WINDOW + [True] * 2 * WINDOW
    await calls.finish()


async def test_call_that_ends_before_its_first_turn_makes_room_for_one_other():
    calls = Calls()
    calls.add(FLOOD, 2 * WINDOW)
    await calls.settle()
    calls.tasks[0].cancel()
    await calls.settle()
    assert len(calls.started) == WINDOW + 1
    await calls.finish()


async def test_call_without_room_to_wait_is_started_so_that_it_can_be_rejected():
    calls = Calls()
    calls.add(FLOOD, WAITING_FACTOR * LIMIT + 3)
    assert (calls.slots.waiting_calls, len(calls.started)) == (WAITING_FACTOR * LIMIT, 3)
    await calls.finish()
