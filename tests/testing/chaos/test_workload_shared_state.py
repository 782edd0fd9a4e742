"""Tests the state that the workloads of an experiment share."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from pathlib import Path

import pytest

from raftmq.testing.chaos.workloads.shared_state import TICK_S, LoadContext
from raftmq.testing.history.jsonl_recorder import Recorder

pytestmark = pytest.mark.extended


async def test_sleeping_chaos_workload_task_is_cancelled_even_if_the_load_stops_at_that_moment(tmp_path: Path) -> None:
    """An interrupted run does both at once, and would wait forever for a worker that missed its cancellation."""
    load = LoadContext("", "records", 1, Recorder(tmp_path / "history.jsonl"))
    worker = asyncio.create_task(load.pause(3_600))
    for _ in range(2):
        await asyncio.sleep(0)
    load.stopping.set()
    worker.cancel()
    await asyncio.wait([worker])
    assert worker.cancelled()


async def test_chaos_load_rate_limiter_eventually_sends_a_batch_larger_than_the_per_second_rate(tmp_path: Path) -> None:
    load = LoadContext("", "records", 1, Recorder(tmp_path / "history.jsonl"))
    async with aclosing(load.batches_due(rate=10, batch=11)) as due:
        assert sum([await anext(due) for _ in range(round(1.2 / TICK_S))]) >= 1
