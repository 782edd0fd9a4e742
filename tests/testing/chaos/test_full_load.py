"""Tests rates that depend on the nodes' capacity, separate topics, and load in processes of its own."""

from __future__ import annotations

import asyncio
import math
import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from raftmq.testing.chaos.experiment import Experiment, ExperimentError, Produce, parse
from raftmq.testing.chaos.verdict import RunOutcome
from raftmq.testing.chaos.workload_processes import LoadProcess, Workloads
from raftmq.testing.chaos.workloads.measured_rate import MeasuredRate
from raftmq.testing.chaos.workloads.produce_consume import ProducerLoop
from raftmq.testing.chaos.workloads.runner import WorkloadRunner
from raftmq.testing.chaos.workloads.shared_state import LoadContext
from raftmq.testing.history.history import FAR
from raftmq.testing.history.jsonl_recorder import Recorder, history_from_events
from raftmq.testing.load.processes import ControlChannel, LoadError
from tests.testing.chaos import short_runs
from tests.testing.history.events import client, final, history, poll, run, send


def producing(keys: str, rest: str = "") -> Experiment:
    return parse(f"name: x\nshows: y\nworkloads: [{{workload: produce, {keys}}}]\n{rest}", source="x")


@pytest.mark.parametrize(("rate", "multiple"), [("200", None), ("max", 1), ("0.67x max", 0.67), ("10x max", 10)])
def test_chaos_produce_rate_parses_as_a_number_or_a_multiple_of_max_throughput(
    rate: str, multiple: float | None
) -> None:
    plan = producing(f"rate: {rate}")
    assert cast(Produce, plan.workloads[0]).multiple == multiple
    assert Experiment.model_validate_json(plan.model_dump_json()) == plan


@pytest.mark.parametrize("rate", ["0", "100001", "1.5", "true", "maximum", "0x max", "-1x max", "101x max", "[max]"])
def test_an_invalid_rate_is_rejected_with_its_key(rate: str) -> None:
    with pytest.raises(ExperimentError) as rejected:
        producing(f"rate: {rate}")
    assert [problem.partition(":")[0] for problem in rejected.value.problems] == ["workloads[0].rate"]


def test_chaos_produce_workload_rejects_a_topic_name_reserved_by_the_engine() -> None:
    with pytest.raises(ExperimentError, match="'burst'"):
        producing("topic: burst")


def test_chaos_load_at_3x_max_throughput_triples_the_send_rate_and_the_in_flight_request_limit() -> None:
    pace = MeasuredRate(3)
    window = pace.window(10)
    assert (pace.offered_rate, pace.expected_rate) == (math.inf, 0)
    pace.capacity = 100
    assert (pace.offered_rate, pace.expected_rate) == (300, 100)
    assert pace.window(10) >= 3 * window


@pytest.mark.parametrize(
    ("pace", "waits"), [(MeasuredRate(1), False), (MeasuredRate(0.5, capacity=1e6), False), (MeasuredRate(0.5), True)]
)
async def test_chaos_producer_waits_for_a_stuck_partition_only_while_measuring_for_a_partial_load(
    tmp_path: Path, pace: MeasuredRate, waits: bool
) -> None:
    class HalfAvailable:
        async def enqueue_batch(self, _records: object, partition: int) -> asyncio.Future[Any]:
            sent[partition] += 1
            receipt: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
            if partition:
                receipt.cancel()
            return receipt

    sent = [0, 0]
    tries = 0
    load = LoadContext("", "records", 2, Recorder(tmp_path / "history.jsonl"), measured_rate=pace)
    producer = ProducerLoop(Produce(workload="produce", rate="max", batch=2), load, "producer")
    async for count in producer._batches_due():
        for _ in range(count):
            await producer._send_or_skip_batch(cast(Any, HalfAvailable()), "producer")
        if (tries := tries + count) > 12 * pace.window(2):
            load.stopping.set()
    assert sent[0] == pace.window(2)
    assert (sent[1] < 3 * pace.window(2)) == waits


async def test_chaos_throughput_measurement_is_retried_if_far_below_the_previous_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftmq.testing.chaos.workloads.runner.WARM_UP_S", 0)
    monkeypatch.setattr(WorkloadRunner, "_measure_once", AsyncMock(side_effect=[(24, 0.1), (0, 0.1), (500, 0.2)]))
    load = LoadContext(
        "", "records", 1, Recorder(tmp_path / "history.jsonl"), measured_rate=MeasuredRate(0.5, capacity=560)
    )
    assert await WorkloadRunner(load).measure() == 500


def test_chaos_history_lookup_table_stays_small_when_the_produced_values_are_sparse_integers() -> None:
    events = history_from_events(history(client("a"), send(1, 7 * FAR + 2, 3, t=1, until=2)))
    assert [events.find_send_row(value) for value in (7 * FAR + 2, 3, 7 * FAR + 3, FAR + 2, -1)] == [0, 1, -1, -1, -1]
    assert sum(map(len, events.send_rows_by_value.values())) == 7


def test_chaos_background_load_topic_is_checked_for_lost_writes_but_not_for_delivery() -> None:
    main = client("a"), send(1, 10, t=1, until=2, offset=0), poll(0, 10, t=3), final(10)
    sent = send(2, 11, 12, t=1, until=2, offset=0, partition="load/0")
    stored = [event | {"partition": "load/0"} for event in final(11, 12)]
    damaged = [event | {"partition": "load/0"} for event in final(11, 13)]
    separate = [{"t": 0, "f": "unconsumed", "partitions": ["load/0"]}]
    assert run("delivered", *main, sent, stored).count == 1
    assert run("delivered", *main, sent, stored, separate).count == 0
    assert run("no-lost-write", *main, sent, damaged, separate).count == 1


async def process_id(_runner: WorkloadRunner) -> int:
    return os.getpid()


@pytest.mark.integration
async def test_killed_chaos_load_generator_process_raises_an_error_with_its_exit_code(tmp_path: Path) -> None:
    history_file = tmp_path / "history.jsonl"
    workloads = Workloads(producing("rate: 1"), 1, LoadContext("", "records", 1, Recorder(history_file)), history_file)
    try:
        await workloads.add("idle", 0, print)
        await workloads._processes[0][0].ready()
        own, other = await workloads.run_in_each_process(process_id)
        assert own == os.getpid() != other
        os.kill(other, signal.SIGKILL)
        with pytest.raises(LoadError, match="-9"):
            await workloads.counts()
    finally:
        await workloads.close()


class IgnoresCancellation:
    async def run(self, signals: ControlChannel) -> None:
        with suppress(asyncio.CancelledError):
            await signals.serve(None)
        while True:
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()


@pytest.mark.integration
async def test_load_generator_that_ignores_cancellation_exits_when_the_main_process_is_gone() -> None:
    worker = LoadProcess(IgnoresCancellation())
    try:
        await worker.ready()
        worker._connection.close()
        await asyncio.to_thread(worker._process.join, 60)
        assert worker._process.exitcode == -signal.SIGALRM
    finally:
        await worker.close()


@pytest.mark.slow
@pytest.mark.integration
async def test_chaos_run_with_a_leader_kill_at_4x_max_load_passes_and_counts_elections(tmp_path: Path) -> None:
    text = """
name: overload
shows: The engine keeps up.
duration: 19
settle: 10
workloads:
  - {workload: produce, topic: load, rate: 4x max, batch: 10}
  - {workload: produce, rate: 50}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, topic: load, at: 10, lasts: 4}
  - {fault: burst, in_flight: 100, partitions: 2, at: 16, lasts: 3}
bounds: {leader_s: 60, acknowledged_s: 60, latency_s: 60}
"""
    _, verdict, events = await short_runs.run(parse(text, source="overload.yml"), tmp_path)
    assert verdict.level is RunOutcome.PASS, verdict.reasons
    assert verdict.figures["elections"]["load/0"] >= 1
    assert verdict.figures["rates"]["workloads[0] (produce)"]["capacities"][0] > 0
    assert verdict.figures["read_at_the_end"] >= verdict.figures["acknowledged"]
    assert {events.name(partition) for partition in events.final} >= {"load/0", "records/0"}
