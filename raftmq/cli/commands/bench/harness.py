"""Provides what all benchmarks share: common options, the sequence of a run, and the output."""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, get_type_hints

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import DEFAULT_CONFIG, BootstrapOption, ConfigOption, JsonOption, Target, run
from raftmq.cli.commands.bench import machine_baseline
from raftmq.cli.commands.bench.machine_baseline import Baselines
from raftmq.cli.commands.bench.result import Result
from raftmq.cli.commands.bench.target_cluster import BenchCluster, bench_cluster
from raftmq.cli.commands.messages.produce import AcksName
from raftmq.cli.duration_options import duration_option
from raftmq.cli.exit_codes import ExitCode
from raftmq.config import load
from raftmq.testing import charts

DIRECTORY = Path("data/bench")
FLOOR_SECONDS = 1.0

ClusterOption = Annotated[
    bool,
    typer.Option(
        "--cluster", help="Start a temporary three-node cluster in a new directory, and remove it afterwards."
    ),
]
TlsOption = Annotated[
    bool, typer.Option("--tls", help="Enable TLS and ACLs on the temporary cluster that --cluster starts.")
]
DirectoryOption = Annotated[
    Path,
    typer.Option(
        "--directory", metavar="DIR", help="The data directory for the temporary cluster that --cluster starts."
    ),
]
ChartOption = Annotated[
    Path | None,
    typer.Option("--chart", metavar="FILE.svg", help="Write a chart of throughput and latency over time to this file."),
]
SecondsOption = Annotated[
    float, duration_option("--duration", "Duration of the measurement.", unit="s", low=0.1, whole=False)
]
RecordsOption = Annotated[
    int | None,
    typer.Option("--records", min=1, metavar="N", help="Stop after N records instead of after a fixed time."),
]
SizeOption = Annotated[int, typer.Option("--size", min=8, max=1_000_000, help="Size of each record's value, in bytes.")]
PartitionsOption = Annotated[int, typer.Option("--partitions", min=1, help="Number of partitions in the topic.")]
ProducersOption = Annotated[int, typer.Option("--producers", min=1, help="Number of producer processes.")]
BatchOption = Annotated[
    int,
    typer.Option(
        "--batch",
        min=0,
        help="Number of records per batch. With 0, records are enqueued one by one and the client batches them.",
    ),
]
InFlightOption = Annotated[
    int,
    typer.Option("--in-flight", min=1, max=64, help="Maximum number of batches in flight per partition and producer."),
]
AcksOption = Annotated[
    AcksName,
    typer.Option(
        "--acks",
        help="Which replicas must store a record before it is acknowledged: all in-sync replicas, a quorum, the "
        "leader, or none.",
    ),
]

Benchmark = Callable[[BenchCluster, Baselines], Awaitable[Result]]


@dataclass(frozen=True)  # its fields become options of every benchmark command
class CommonBenchOptions:
    """These options, common to all benchmarks, say where a benchmark runs and where its result goes."""

    cluster: ClusterOption = False
    tls: TlsOption = False
    chart: ChartOption = None
    directory: DirectoryOption = DIRECTORY
    bootstrap: BootstrapOption = None
    config: ConfigOption = DEFAULT_CONFIG
    as_json: JsonOption = False

    @property
    def target(self) -> Target:
        return Target(self.bootstrap, self.config)

    @property
    def disk(self) -> Path:
        """A directory on the same disk as the nodes' data, or the working directory if the nodes are remote."""
        if self.cluster:
            return self.directory
        beside = Path() if self.bootstrap else load(self.config).nodes[0].data.parent
        return beside if beside.is_dir() else Path()


def run_benchmark(setup: CommonBenchOptions, benchmark: Benchmark) -> None:
    """Measure the machine's raw gRPC and disk performance, run `benchmark` and print its result. Exits with code 1 if a
    check fails.
    """

    async def command() -> None:
        with output.notices.status("measuring the baseline (raw gRPC and disk)"):
            floors = await measure_floor(setup.disk, FLOOR_SECONDS)
        result = await run_on_cluster(setup, benchmark, floors)
        if setup.as_json:
            output.show_json(result.as_json())
        else:
            output.show(result.render())
            output.print_notice(where_the_load_is(own=setup.cluster))
        if setup.chart is not None:
            drawing = charts.render(f"raftmq bench {result.benchmark}", result.setting, result.panels)
            await asyncio.to_thread(setup.chart.write_text, drawing)
        if not result.passed:
            raise typer.Exit(ExitCode.FAILED)

    run(command)


def benchmark_command(
    function: Callable[..., Benchmark], *, without: tuple[str, ...] = (), kills_nodes: bool = False
) -> Callable[..., None]:
    """Turn a function that returns a benchmark into a command.

    The command has the options of `function` and those of `CommonBenchOptions`, except `without`. With `kills_nodes`,
    it runs only on its own cluster, and checks that before it measures anything.
    """
    parameters = inspect.signature(function).parameters

    @functools.wraps(function, updated=())  # it may be a class
    def command(**options: Any) -> None:
        setup = CommonBenchOptions(**{name: value for name, value in options.items() if name not in parameters})
        if kills_nodes and not setup.cluster:
            complaint = "this benchmark kills nodes, so it only runs on a cluster that it starts itself"
            raise typer.BadParameter(complaint, param_hint="--cluster")
        run_benchmark(setup, function(**{name: options[name] for name in parameters}))

    shared = [
        option for name, option in inspect.signature(CommonBenchOptions).parameters.items() if name not in without
    ]
    before = [option for option in shared if option.name in ("cluster", "tls")]
    hints = get_type_hints(CommonBenchOptions, include_extras=True) | get_type_hints(function, include_extras=True)
    command.__annotations__ = {name: hint for name, hint in hints.items() if name not in ("return", *without)}
    command.__signature__ = inspect.Signature([*before, *parameters.values(), *shared[len(before) :]])  # type: ignore[attr-defined]
    return command


async def measure_floor(directory: Path, seconds: float) -> Baselines:
    await asyncio.to_thread(directory.mkdir, parents=True, exist_ok=True)
    return await machine_baseline.measure(directory, seconds)


async def run_on_cluster(setup: CommonBenchOptions, benchmark: Benchmark, floors: Baselines) -> Result:
    """Run one benchmark on the cluster that `setup` selects."""
    with output.notices.status("running"):
        async with bench_cluster(setup.target, setup.directory if setup.cluster else None, tls=setup.tls) as cluster:
            result = await benchmark(cluster, floors)
            cluster.keep = not result.passed
    return result


def where_the_load_is(*, own: bool) -> str:
    """Return a note for the benchmark report that says which processes competed for this machine's CPU cores."""
    cores = len(os.sched_getaffinity(0))
    nodes = (
        "the three nodes, the load generator and the measurement" if own else "the load generator and the measurement"
    )
    return f"{nodes} share {cores} core{'' if cores == 1 else 's'} of this machine"
