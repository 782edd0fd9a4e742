"""Tests how many messages a queue worker prefetches, depending on how fast the application handles them."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from raftmq.client.queues.prefetch import IDLE_S, PREFETCH_MAX, Demand
from raftmq.client.queues.prefetch_buffer import PrefetchBuffer
from tests.clock import LoopClock


def demand_after_work(work_s: float, messages: int = 50) -> Demand:
    """Return the demand after `messages` messages that took `work_s` seconds each."""
    demand = Demand(None)
    now = 0.0
    for _ in range(messages):
        demand.note_request(now)
        demand.note_delivered(now)
        now += work_s
    demand.note_request(now)
    demand.note_delivered(now)
    return demand


@pytest.mark.parametrize(("work_s", "ahead"), [(0.0001, PREFETCH_MAX), (0.0016, 312), (0.1, 5), (0.4, 1), (2.0, 0)])
def test_prefetch_shrinks_as_handlers_get_slower(work_s: float, ahead: int) -> None:
    assert demand_after_work(work_s).count_to_fetch(unstarted=0) == ahead


def test_new_worker_requests_one_message_at_first() -> None:
    demand = Demand(None)
    assert demand.count_to_fetch(unstarted=0) == 1
    demand.note_delivered(0)
    assert demand.count_to_fetch(unstarted=0) == 0


def test_adaptive_prefetch_drops_to_zero_when_idle_and_grows_to_its_maximum_with_fast_handlers() -> None:
    demand = demand_after_work(0.0001)
    demand.become_idle()
    assert (demand.count_to_fetch(unstarted=0), demand.count_to_fetch(unstarted=3)) == (0, -3)
    now = 60.0
    for _ in range(300):
        demand.note_request(now)
        demand.note_delivered(now)
        now += 0.0001
    assert demand.count_to_fetch(unstarted=0) == PREFETCH_MAX


def test_explicit_prefetch_is_kept_however_slow_the_handler_is() -> None:
    demand = Demand(7)
    for now in (0, 100, 200):
        demand.note_request(now)
        demand.note_delivered(now)
    assert demand.count_to_fetch(unstarted=0) == 7
    assert demand.idle_at(lease_s=30) == 200 + 30


def test_adaptive_prefetch_rises_from_0_to_1_if_the_application_gives_up_waiting_for_a_message() -> None:
    """Otherwise an application that polls occasionally, and waits for less than a round trip, would never get a
    message."""
    demand = demand_after_work(2.0)
    assert demand.count_to_fetch(unstarted=0) == 0
    demand.leave(200.0)
    assert demand.count_to_fetch(unstarted=0) == 1
    assert demand.idle_at(lease_s=30) == 200 + 30
    demand.note_delivered(201.0)
    assert demand.idle_at(lease_s=30) == 201 + IDLE_S


def test_queue_worker_refills_its_prefetch_only_when_half_empty_or_a_handler_is_idle() -> None:
    demand = demand_after_work(0.0001)
    assert not demand.is_due(3, unstarted=PREFETCH_MAX - 3)
    assert demand.is_due(PREFETCH_MAX // 2, unstarted=PREFETCH_MAX // 2)
    full = Demand(8)
    full.note_delivered(0)
    assert not full.is_due(1, unstarted=0)
    full.asking = 1
    assert full.is_due(1, unstarted=0), "seven are held, and a hand is free"


async def test_worker_that_has_waited_long_is_not_idle_before_its_thread_takes_the_message() -> None:
    clock = LoopClock()
    buffer = PrefetchBuffer(Mock(), None, None)
    buffer.demand.note_delivered(buffer.loop.time())
    waiting = asyncio.create_task(buffer.wait_for_change(1))
    await asyncio.sleep(0)
    clock.advance(10 * IDLE_S)
    await asyncio.sleep(0)
    buffer.changed.set()
    await waiting
    assert buffer.demand.idle_at(lease_s=30) > buffer.loop.time()


@pytest.mark.parametrize("prefetch", [None, 1])
async def test_message_takes_the_slot_of_a_poll_that_is_still_waiting(prefetch: int | None) -> None:
    buffer = PrefetchBuffer(Mock(), prefetch, None)
    buffer.leases = Mock(held_bytes=0)
    buffer.reserve_slots(1)
    message = Mock()
    message.delivery.lease = Mock(is_suspect=False, length_ms=30_000)
    assert not buffer.add([message], has_key_runs=False)
