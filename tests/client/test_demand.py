"""How many messages a worker asks for, by how its program works."""

from __future__ import annotations

import pytest

from raftmq.client._queue.prefetch import IDLE_S, PREFETCH_MAX, Demand


def worked(work_s: float, messages: int = 50) -> Demand:
    """Return the demand after `messages` messages that took `work_s` seconds each."""
    demand, now = Demand(None), 0.0
    for _ in range(messages):
        demand.ask(now)
        demand.give(now)
        now += work_s
    demand.ask(now)
    demand.give(now)
    return demand


@pytest.mark.parametrize(("work_s", "ahead"), [(0.001, PREFETCH_MAX), (0.1, 5), (0.4, 1), (2.0, 0)])
def test_what_is_fetched_ahead_is_soon_begun(work_s: float, ahead: int) -> None:
    assert worked(work_s).wanted(unstarted=0) == ahead


def test_a_program_that_begins_is_given_one_message_at_first() -> None:
    demand = Demand(None)
    assert demand.wanted(unstarted=0) == 1
    demand.give(0)
    assert demand.wanted(unstarted=0) == 0


def test_one_slow_message_among_quick_ones_leaves_nothing_ahead_and_quick_ones_bring_it_back() -> None:
    demand = worked(0.001)
    demand.be_idle()
    assert (demand.wanted(unstarted=0), demand.wanted(unstarted=3)) == (0, -3)
    now = 60.0
    for _ in range(300):
        demand.ask(now)
        demand.give(now)
        now += 0.001
    assert demand.wanted(unstarted=0) == PREFETCH_MAX


def test_a_number_of_the_programs_own_holds_however_slow_it_is() -> None:
    demand = Demand(7)
    for now in (0, 100, 200):
        demand.ask(now)
        demand.give(now)
    assert demand.wanted(unstarted=0) == 7
    assert demand.idle_at(lease_s=30) == 200 + 30


def test_who_had_to_leave_empty_finds_something_the_next_time() -> None:
    """A program that looks in now and then, and waits for less than an answer takes, would never get anything."""
    demand = worked(2.0)
    assert demand.wanted(unstarted=0) == 0
    demand.leave(200.0)
    assert demand.wanted(unstarted=0) == 1
    assert demand.idle_at(lease_s=30) == 200 + 30
    demand.give(201.0)
    assert demand.idle_at(lease_s=30) == 201 + IDLE_S


def test_messages_are_asked_for_in_numbers_unless_somebody_waits() -> None:
    demand = worked(0.001)
    assert not demand.is_due(3, unstarted=PREFETCH_MAX - 3)
    assert demand.is_due(PREFETCH_MAX // 2, unstarted=PREFETCH_MAX // 2)
    full = Demand(8)
    full.give(0)
    assert not full.is_due(1, unstarted=0)
    full.asking = 1
    assert full.is_due(1, unstarted=0), "seven are held, and a hand is free"
