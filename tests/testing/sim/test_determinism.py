"""Tests that a seed gives the same run twice in one process, and in other processes under any hash seed."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from functools import cache

import pytest

from raftmq.client.types import RecordReceipt
from raftmq.testing.sim.models.client_history import OperationRecorder, Send
from raftmq.testing.sim.scenarios.scenario_generator import draw
from raftmq.testing.sim.simulation import Result, run_plan, run_seed
from raftmq.testing.sim.workloads.queue_workers import QueueWorkers
from raftmq.testing.sim.world.event_loop import SimLoop, simulated_loops
from tests.testing.sim.exhaustive_scenarios import small_plan

pytestmark = pytest.mark.extended

QUEUES = 4
"""Workers of two groups, one of which is ordered by key."""
PROGRAM = "from raftmq.testing.sim.simulation import run_seed; print(run_seed({seed}).digest)"


@cache
def run_of(seed: int) -> Result:
    """The first run of a seed, which the tests compare others with."""
    return run_seed(seed)


@pytest.mark.parametrize("seed", [1, 12, QUEUES])
def test_simulation_run_twice_with_one_seed_in_one_process_gives_identical_results(seed: int) -> None:
    first = run_of(seed)
    second = run_seed(seed)
    assert first.events > 500
    assert (first.digest, first.events, first.states) == (second.digest, second.events, second.states)


@pytest.mark.parametrize("seed", [12, QUEUES])
def test_simulation_gives_identical_results_under_any_pythonhashseed(seed: int) -> None:
    digests = {run_of(seed).digest}
    for hash_seed in ("0", "4242"):
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM.format(seed=seed)],
            env={**os.environ, "PYTHONHASHSEED": hash_seed}, capture_output=True, text=True, check=True,
        )  # fmt: skip
        digests.add(done.stdout.strip())
    assert len(digests) == 1


def test_a_task_group_cancels_its_tasks_in_the_same_order_in_every_run() -> None:
    async def member(number, ended):
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(number)

    async def group(ended):
        async with asyncio.TaskGroup() as tasks:
            kept.extend(tasks.create_task(member(number, ended)) for number in range(50))

    kept, orders = [], ([], [])  # The tasks of both runs are alive together, so they have different addresses.
    for ended in orders:
        loop = SimLoop("process", lambda: 0, lambda: None)
        with simulated_loops():
            task = loop.create_task(group(ended))
            loop.run()
            task.cancel()
            loop.run()
    assert len(orders[0]) == 50
    assert orders[0] == orders[1]


def test_simulations_with_different_seeds_have_different_trace_hashes() -> None:
    assert run_of(1).digest != run_of(12).digest


def test_simulation_trace_hash_changes_with_the_record_contents(monkeypatch: pytest.MonkeyPatch) -> None:
    digests = set()
    for header in (b"x", b"y"):
        monkeypatch.setattr(
            QueueWorkers,
            "random_message_options",
            lambda self, topic, rng, header=header: {"headers": (("h", header),)},
        )
        digests.add(run_plan(small_plan(1)).digest)
    assert len(digests) == 2


def test_simulation_trace_hash_changes_with_the_log_positions_acked_to_producers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    before = run_plan(small_plan(1)).digest
    sent = OperationRecorder.note_send_succeeded

    def sending(self: OperationRecorder, send: Send, receipt: RecordReceipt) -> None:
        sent(self, send, receipt)
        send.log_index += 1

    monkeypatch.setattr(OperationRecorder, "note_send_succeeded", sending)
    assert run_plan(small_plan(1)).digest != before


def test_same_simulation_seed_always_generates_the_same_scenario() -> None:
    assert [str(draw(seed)) for seed in range(50)] == [str(draw(seed)) for seed in range(50)]
