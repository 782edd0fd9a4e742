"""The benchmarks' load generators against simulated nodes, and the worker processes that run them."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from raftmq.cli.command_runner import DEFAULT_CONFIG, Target
from raftmq.cli.commands.bench import consume, end_to_end, failover, idle_partitions, latency, produce, restart, soak
from raftmq.cli.commands.bench.failover import KillTimeline, Victim
from raftmq.cli.commands.bench.latency import SequentialLoad
from raftmq.cli.commands.bench.load_generators import (
    ConsumeLoad,
    LoadSettings,
    ProduceLoad,
    ProduceResults,
    merge_results,
)
from raftmq.cli.commands.bench.load_processes import ControlChannel, Worker, run_all, run_workers
from raftmq.cli.commands.bench.resource_usage import Usage
from raftmq.cli.commands.bench.target_cluster import BenchCluster, bench_cluster, check_record_count, configuration
from raftmq.cli.commands.bench.typical_app import BATCH_RECORDS, CALLERS, TypicalAppLoad
from raftmq.cli.exit_codes import CommandError
from raftmq.client import Acks
from raftmq.client.net import protobuf_conversion
from raftmq.common import rpc_methods
from raftmq.errors import InvalidArgument, Outcome, Unavailable
from raftmq.testing.statistics import Sample
from tests.cli.repeating import Repeat
from tests.support.cli.bench_loads import FLOORS
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended


class InProcessSignals(ControlChannel):
    """Signals for a load in this process, which starts immediately and ends when the test says so."""

    def __init__(self) -> None:
        ours, _ = multiprocessing.Pipe()
        super().__init__(ours)

    async def wait_for_start(self) -> None:
        return


@pytest.fixture
async def stage(cluster: Cluster) -> AsyncIterator[BenchCluster]:
    async with bench_cluster(Target(cluster.addresses, DEFAULT_CONFIG), None) as stage:
        yield stage


def setting(**changes: Any) -> LoadSettings:
    chosen = {
        "partitions": 2, "producers": 1, "size": 16, "batch": 10, "in_flight": 2, "acks": Acks.ALL, "seconds": None,
        "records": 95,
    }  # fmt: skip
    return LoadSettings(**{**chosen, **changes})


def load(cluster: Cluster, pause_seconds: float = 0.0, **changes: Any) -> ProduceLoad:
    chosen = setting(**changes)
    return ProduceLoad(cluster.addresses, "orders", (0, 1), chosen, chosen.records, pause_seconds)


def stored_records(cluster: Cluster) -> int:
    return sum(partition.end for partition in cluster.topics["orders"])


# -- producing ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("batch", [10, 0])
@pytest.mark.parametrize("acks", [Acks.ALL, Acks.LEADER])
async def test_bench_producer_sends_and_counts_the_requested_records(cluster: Cluster, batch: int, acks: Acks) -> None:
    cluster.create("orders", partitions=2)
    produced = await load(cluster, batch=batch, acks=acks).run(InProcessSignals())
    assert (produced.acknowledged, stored_records(cluster), produced.failures) == (95, 95, {})
    assert sum(sample.records for sample in produced.samples) == 95
    assert all(sample.at > produced.began for sample in produced.samples)
    assert {len(value or b"") for partition in cluster.topics["orders"] for value in partition.values()} == {16}


async def test_unbounded_bench_producer_runs_until_it_is_stopped(cluster: Cluster) -> None:
    cluster.create("orders", partitions=2)
    signals = InProcessSignals()
    running = asyncio.ensure_future(load(cluster, records=None, pause_seconds=0.001).run(signals))
    await cluster.called("Produce", 5)
    assert not running.done()
    signals.ending.set()
    produced = await running
    assert produced.acknowledged == stored_records(cluster) > 0


async def test_bench_producer_counts_failures_by_reason_and_outcome(cluster: Cluster) -> None:
    cluster.create("orders", partitions=2)
    cluster.script("Produce", Fault(refuse=InvalidArgument("no", field="batch")))
    produced = await load(cluster).run(InProcessSignals())
    assert dict(produced.failures) == {"INVALID_ARGUMENT": 10}
    assert (produced.acknowledged, produced.unknown) == (85, 0)
    unclear = ProduceResults()
    unclear.fail(Unavailable("gone", outcome=Outcome.UNKNOWN), 7)
    assert unclear.unknown == 7


def test_bench_splits_partitions_and_records_between_producers(cluster: Cluster) -> None:
    cluster.create("orders", partitions=3)
    topic = protobuf_conversion.topic(cluster.call(rpc_methods.DESCRIBE_TOPIC, name="orders").topic)
    loads = setting(producers=2, records=7).loads("here", topic)
    assert [(load.partitions, load.records) for load in loads] == [([0, 2], 4), ([1], 3)]
    crowd = setting(producers=5, records=None, seconds=1).loads("here", topic)
    assert [one.partitions for one in crowd] == [[0], [1], [2], [0], [1]]
    assert {one.setting.seconds for one in crowd} == {1}


def test_merged_bench_producer_results_sum_the_counts_and_keep_the_earliest_start_time() -> None:
    one = ProduceResults(5, [Sample(0, 6, 1, 10)], 10, 0)
    two = ProduceResults(4, [Sample(1, 7, 1, 20)], 20, 3)
    two.failures["X"] += 3
    both = merge_results([one, two])
    assert (both.began, both.acknowledged, both.unknown, len(both.samples)) == (4, 30, 3, 2)
    assert dict(both.failures) == {"X": 3}


# -- consuming ---------------------------------------------------------------------------------------------------


async def test_bench_consumer_reads_the_backlog_and_measures_latency(cluster: Cluster) -> None:
    cluster.create("orders", partitions=2)
    produced = await load(cluster).run(InProcessSignals())
    ends = {number: partition.end for number, partition in enumerate(cluster.topics["orders"])}
    consumed = await ConsumeLoad(cluster.addresses, "orders", {0: 0, 1: 0}, ends).run(InProcessSignals())
    assert consumed.records == 95
    assert all(sample.latency > 0 for sample in consumed.samples)
    assert min(sample.latency for sample in consumed.samples) < consumed.samples[-1].at - produced.began


async def test_benchmark_consumer_stops_when_it_reaches_the_end_offsets_given_by_the_benchmark_runner(
    cluster: Cluster,
) -> None:
    cluster.create("orders", partitions=2)
    await load(cluster).run(InProcessSignals())
    signals = InProcessSignals()
    reading = asyncio.ensure_future(ConsumeLoad(cluster.addresses, "orders", {0: 5, 1: 0}).run(signals))
    await cluster.called("Fetch", 4)
    await load(cluster).run(InProcessSignals())
    signals.payload = {number: partition.end for number, partition in enumerate(cluster.topics["orders"])}
    signals.ending.set()
    assert (await reading).records == 185


async def test_sequential_bench_load_records_a_latency_per_record(cluster: Cluster) -> None:
    cluster.create("orders", partitions=1)
    answered = await SequentialLoad(cluster.addresses, "orders", 10, Acks.ALL, 0.2).run(InProcessSignals())
    assert len(answered.samples) == len(answered.sync) == stored_records(cluster) > 0


# -- benchmarks in processes of their own --------------------------------------------------------------------------


async def test_produce_benchmark_verifies_its_count_and_deletes_its_topic(
    stage: BenchCluster, cluster: Cluster
) -> None:
    result = await produce.measure(stage, FLOORS, setting(producers=2))
    assert result.passed
    assert result.checks[0].evidence == "95 acknowledged; the topic holds 95"
    assert {one.name for one in result.usage} == {"producer 1", "producer 2"}
    assert cluster.topics == {}


async def test_soak_benchmark_counts_elections_and_fails_on_any(stage: BenchCluster, cluster: Cluster) -> None:
    chosen = setting(records=None, seconds=0.2)
    found = await soak.measure(stage, FLOORS, chosen, keep=1_000_000)
    assert found.passed, found.checks
    assert [check.name for check in found.checks] == ["counted", "none failed", "no elections"]
    assert found.figures[2].value == 0
    assert "1 MB" in found.setting
    assert found.notes[0].endswith("first 0.04 s")
    assert not [topic for topic in cluster.topics if topic.startswith("bench-")]
    stood = iter(({7: 1, 8: 4}, {7: 3, 8: 4}))

    async def terms() -> dict[int, int]:
        return next(stood)

    stage.terms = terms  # type: ignore[method-assign]
    found = await soak.measure(stage, FLOORS, chosen)
    assert (found.passed, found.figures[2].value) == (False, 2)


def test_soak_benchmark_reports_node_memory_growth_and_caps_its_warm_up_at_60_seconds() -> None:
    nodes = [Usage(f"node {n}", 0.5, 1, n * 1_000_000, 1, -n * 100_000.0, 0) for n in (1, 2)]
    assert [(figure.value, figure.unit) for figure in soak._memory_figures(nodes)] == [(2, "MB"), (-0.1, "MB/min")]
    assert soak._memory_figures([]) == ()
    assert [produce.warm_up_seconds(setting(seconds=seconds)) for seconds in (10, 600, None)] == [2, 60, 0]


async def test_end_to_end_benchmark_consumers_each_read_all_records(stage: BenchCluster) -> None:
    result = await end_to_end.measure(stage, FLOORS, setting(), 2)
    assert result.passed
    assert result.checks[-1].evidence == "95 there, read: [95, 95]"


async def test_consume_benchmark_shares_the_backlog_between_consumers(stage: BenchCluster) -> None:
    result = await consume.measure(stage, FLOORS, setting(), 2)
    assert result.checks == (("all read", True, "95 there, 95 read"),)


async def test_latency_benchmark_result_includes_the_machines_baseline_latency_for_comparison(
    stage: BenchCluster,
) -> None:
    result = await latency.measure(stage, FLOORS, 10, Acks.ALL, 0.2)
    assert result.passed
    assert result.latencies[0].floor is not None
    assert result.latencies[0].floor.value == pytest.approx(0.002)


async def test_benchmark_fails_if_no_record_was_acknowledged(stage: BenchCluster, cluster: Cluster) -> None:
    cluster.script("Produce", *[Fault(refuse=InvalidArgument("no", field="batch"))] * 2)
    with pytest.raises(CommandError, match=r"no record was acknowledged.*INVALID_ARGUMENT"):
        await produce.measure(stage, FLOORS, setting(records=20))


async def test_bench_count_check_fails_on_missing_or_extra_records(stage: BenchCluster, cluster: Cluster) -> None:
    cluster.create("orders", partitions=2)
    await load(cluster).run(InProcessSignals())
    assert (await check_record_count(stage, "orders", 95, 0)).passed
    assert (await check_record_count(stage, "orders", 90, 5)).passed
    assert not (await check_record_count(stage, "orders", 96, 0)).passed
    assert not (await check_record_count(stage, "orders", 90, 4)).passed


async def test_failover_restart_and_idle_benchmarks_reject_a_remote_cluster(
    stage: BenchCluster, cluster: Cluster
) -> None:
    with pytest.raises(CommandError, match="this benchmark kills nodes"):
        await failover.measure(stage, FLOORS, 1, Victim.LEADER, size=10, batch=1)
    with pytest.raises(CommandError, match="this benchmark kills nodes"):
        await restart.measure(stage, FLOORS, 1, size=1000, partitions=1)
    with pytest.raises(CommandError, match="they must run on this machine"):
        await idle_partitions.measure(stage, FLOORS, 10, 1)
    assert cluster.topics == {}


def test_failover_benchmark_measures_produce_pauses_separately_for_kills_and_restarts() -> None:
    times = [0, 1, 1.5, 2, 2.1, 2.2, 3.2, 3.3]
    produced = ProduceResults(0, [Sample(0, at, 0, 1) for at in times])
    at_kill, at_return = failover.ack_gap_percentiles(
        produced, [KillTimeline(killed_at=1.1, restarted_at=2.15, settled_at=3)]
    )
    assert at_kill.maximum == 0.5
    assert at_return.maximum == 1.0


# -- processes ---------------------------------------------------------------------------------------------------


async def test_bench_workers_run_in_separate_processes_and_return_results() -> None:
    loads: Sequence[Repeat] = [Repeat("a"), Repeat("b")]
    async with run_workers(loads) as workers:
        assert len({worker.pid for worker in workers} | {os.getpid()}) == 3
        for worker in workers:
            worker.end({"x": 1})
        assert await run_all(workers) == [("a", {"x": 1}), ("b", {"x": 1})]


async def test_bench_worker_result_may_exceed_the_pipe_buffer() -> None:
    async with run_workers([Repeat("a", times=10_000_000)]) as workers:
        workers[0].end()
        assert await run_all(workers) == [("a" * 10_000_000, None)]


async def test_bench_worker_exception_is_reported() -> None:
    async with run_workers([Repeat("a", fails=True)]) as workers:
        with pytest.raises(CommandError, match="ValueError: as asked"):
            await run_all(workers)


async def test_killed_bench_worker_is_reported_with_its_exit_status() -> None:
    async with run_workers([Repeat("a")]) as (worker,):
        worker.begin()
        worker.raise_if_dead()
        os.kill(worker.pid, signal.SIGKILL)
        with pytest.raises(CommandError, match="load generator process exited with status -9"):
            await worker.outcome()
        with pytest.raises(CommandError, match="load generator process exited with status -9"):
            worker.raise_if_dead()
        worker.end()


async def test_bench_workers_exit_when_their_context_ends() -> None:
    worker: Worker[Any]
    async with run_workers([Repeat("a")]) as (worker,):
        pid = worker.pid
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


# -- place -------------------------------------------------------------------------------------------------------


def test_bench_cluster_nodes_get_distinct_ports_and_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # where there is no cluster.yml
    config = configuration(DEFAULT_CONFIG, tmp_path)
    ports = [port for node in config.nodes for port in (node.client_port, node.peer_port, node.http_port)]
    assert len(set(ports)) == 9
    assert len({node.data for node in config.nodes}) == 3


def test_bench_cluster_takes_its_limits_from_cluster_yml(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yml"
    node = "{id: 1, client_port: 1, peer_port: 2, http_port: 3, data: x}"
    file.write_text(f"cluster: mine\nnodes: [{node}]\nlimits: {{tail_cache_bytes: 7}}\n")
    config = configuration(file, tmp_path)
    assert (config.cluster, len(config.nodes), config.limits.tail_cache_bytes) == ("bench", 3, 7)


async def test_typical_application_benchmark_counts_as_many_acked_and_read_records_as_are_stored(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work(*_: object) -> int:
        return 1  # this cluster's listeners do not serve the Work stream

    monkeypatch.setattr(TypicalAppLoad, "_run_queue_worker", work)
    cluster.create("orders")
    measured = await TypicalAppLoad(cluster.addresses, "orders", size=10, seconds=0.05).run(InProcessSignals())
    assert measured.acknowledged == measured.read == stored_records(cluster) > BATCH_RECORDS + CALLERS
    assert measured.alone
    assert all(rate > 0 for rate in measured.rates.values())
