"""``raftmq bench`` from the command line, with real nodes where it starts its own."""

from __future__ import annotations

import os
from pathlib import Path
from xml.etree import ElementTree

import pytest

from raftmq.cli.command_runner import DEFAULT_CONFIG, Target
from raftmq.cli.commands.bench import failover, idle_partitions, restart, soak
from raftmq.cli.commands.bench.failover import Victim
from raftmq.cli.commands.bench.load_generators import LoadSettings
from raftmq.cli.commands.bench.queue import QueueBenchmark
from raftmq.cli.commands.bench.single_requests import SingleRequestBenchmark
from raftmq.cli.commands.bench.target_cluster import bench_cluster
from raftmq.client import Acks
from tests.cli.conftest import Command
from tests.support.cli.bench_loads import FLOORS

pytestmark = pytest.mark.extended

OK, FAILED, USAGE = range(3)
CERTAIN = {"worked on: counted", "held: counted", "scheduled: all delivered", "the last committed offset is stored"}
"""Of the checks of queues, those that hold on however slow a machine."""


async def test_bench_floor_command_reports_positive_hardware_baselines_with_ordered_latency_percentiles(
    raftmq_command: Command,
) -> None:
    ended = await raftmq_command("bench", "floor", "--duration", "0.1s", "--json")
    assert ended.code == OK, ended.err
    assert all(figure["value"] > 0 for figure in ended.document["figures"])
    assert [one["p50"] <= one["p99"] <= one["maximum"] for one in ended.document["latencies"]] == [True] * 3


@pytest.mark.parametrize(
    ("arguments", "expected_text"),
    [
        (("produce", "--size", "7"), "--size"),
        (("produce", "--acks", "some"), "--acks"),
        (("consume", "--consumers", "4"), "each consumer needs at least one partition"),
        (("failover",), "this benchmark kills nodes"),
        (("restart", "--volume", "1"), "this benchmark kills nodes"),
        (("all", "--readme", "there.md"), "the document must contain"),
        (("all", "--partitions", "0"), "--partitions"),
    ],
)
async def test_invalid_bench_options_are_usage_errors(
    raftmq_command: Command, tmp_path: Path, arguments: tuple[str, ...], expected_text: str
) -> None:
    (tmp_path / "there.md").write_text("nothing\n")
    ended = await raftmq_command("bench", *arguments)
    assert (ended.code, expected_text in ended.err) == (USAGE, True), ended.err


@pytest.mark.integration
async def test_bench_produce_starts_and_removes_its_own_cluster(raftmq_command: Command, tmp_path: Path) -> None:
    ended = await raftmq_command(
        "bench", "produce", "--cluster", "--records", "5000", "--batch", "100", "--json", "--chart", "c.svg"
    )
    assert ended.code == OK, ended.out + ended.err
    assert [check["passed"] for check in ended.document["checks"]] == [True, True]
    assert {one["name"] for one in ended.document["usage"]} == {"node 1", "node 2", "node 3", "producer 1"}
    assert ended.document["figures"][1]["ratio"] > 0
    ElementTree.fromstring((tmp_path / "c.svg").read_text())
    assert os.listdir(tmp_path / "data/bench") == []


@pytest.mark.slow
@pytest.mark.integration
async def test_request_queue_failover_restart_and_soak_benchmarks_pass_over_tls(tmp_path: Path) -> None:
    async with bench_cluster(Target(None, DEFAULT_CONFIG), tmp_path, tls=True) as stage:
        single = await SingleRequestBenchmark(0.5, concurrency=4, partitions=2)(stage, FLOORS)
        assert single.passed, single.checks
        streamed = await SingleRequestBenchmark(0.5, concurrency=4, partitions=2, stream=True)(stage, FLOORS)
        assert streamed.passed, streamed.checks
        packed = await SingleRequestBenchmark(0.5, concurrency=4, partitions=2, packed=True)(stage, FLOORS)
        assert packed.passed, packed.checks
        assert packed.figures[1].value >= 1, "records a message"
        queued = await QueueBenchmark(0.5, messages=2_000, workers=2, partitions=2)(stage, FLOORS)
        assert [check for check in queued.checks if not check.passed and check.name in CERTAIN] == []
        assert len(CERTAIN & {check.name for check in queued.checks}) == len(CERTAIN)
        killed = await failover.measure(stage, FLOORS, 1, Victim.LEADER, size=10, batch=2)
        assert killed.passed, killed.checks
        assert killed.latencies[0].percentiles.maximum > 0
        assert killed.figures[-1].value > 0
        restarted = await restart.measure(stage, FLOORS, 1, size=1000, partitions=2)
        assert restarted.passed, restarted.checks
        soaked = await soak.measure(stage, FLOORS, LoadSettings(2, 1, 100, 100, 2, Acks.ALL, 1.0, None), keep=1_000_000)
        # Who was just killed and came back may be elected again, or be given back what it led.
        assert [check for check in soaked.checks if not check.passed and "election" not in check.name] == []
        assert [figure.unit for figure in soaked.figures] == ["records/s", "MB/s", "", "MB", "MB/min"]
        alone = await idle_partitions.measure(stage, FLOORS, 5, 0.5)
        assert len(alone.usage) == 3
        assert len(stage.processes) == 2
    assert os.listdir(tmp_path) == []


@pytest.mark.slow
async def test_bench_scale_command_passes_its_checks_and_leaves_its_data_directory_empty(
    raftmq_command: Command, tmp_path: Path
) -> None:
    sizes = ("--volume", "2", "--volume", "4", "--churn", "9", "--entries", "5000", "--dead-letters", "3000")
    times = ("--quiet-for", "0.1s", "--wait", "0.1s")
    directory = tmp_path / "scale"
    ended = await raftmq_command(
        "bench", "scale", *sizes, "--ids", "12000", *times, "--directory", str(directory), "--json"
    )
    assert ended.code == OK, ended.err
    assert [check["passed"] for check in ended.document["checks"]] == [True] * 7
    figures = {figure["name"]: figure for figure in ended.document["figures"]}
    assert len(figures) == 17
    assert figures["disk use before the topic is deleted"]["value"] >= 4
    assert figures["CPU time of a start"]["ratio"] > 0
    assert not list(directory.iterdir())
