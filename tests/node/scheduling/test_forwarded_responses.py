from __future__ import annotations

import asyncio

import pytest

from raftmq.node.broker.dispatch import forwarded_responses
from raftmq.node.broker.dispatch.forwarded_responses import ForwardedResponses
from raftmq.node.scheduling.memory_budget import MemoryBudget, Purpose

MB = 2**20


class Leader:
    """Answers each call with a megabyte, and notes how much memory the caller had reserved by then."""

    def __init__(self):
        self.budget = MemoryBudget(16 * MB)
        self.responses = ForwardedResponses(self.budget)
        self.reserved = []

    async def answer(self):
        self.reserved.append(sum(self.budget.reserved_bytes_by_client().values()))
        return bytes(MB)


@pytest.mark.parametrize("is_repeatable", [True, False])
async def test_call_reserves_the_size_of_the_last_response_from_its_source(is_repeatable):
    leader = Leader()
    for source in ("orders", "orders", "news"):
        await leader.responses.receive(source, leader.answer, is_repeatable=is_repeatable)
    assert leader.reserved == [0, MB, 0]
    assert not leader.budget.used_bytes


@pytest.mark.parametrize(("is_repeatable", "reserved"), [(True, [0, MB]), (False, [0])])
async def test_only_a_read_drops_a_response_for_which_there_is_no_memory(is_repeatable, reserved):
    leader = Leader()
    leader.budget.take(16 * MB, Purpose.RESPONSES)
    call = asyncio.create_task(leader.responses.receive("orders", leader.answer, is_repeatable=is_repeatable))
    await asyncio.sleep(0)
    assert call.done() is not is_repeatable
    leader.budget.release(16 * MB, Purpose.RESPONSES)
    assert len(await call) == MB
    assert leader.reserved == reserved


async def test_long_poll_does_not_keep_its_reservation(monkeypatch):
    monkeypatch.setattr(forwarded_responses, "RESERVED_S", 0)
    leader = Leader()

    async def answer_later():
        await asyncio.sleep(0.001)
        return await leader.answer()

    for _ in range(2):
        await leader.responses.receive("orders", answer_later, is_repeatable=True)
    assert leader.reserved == [0, 0]
