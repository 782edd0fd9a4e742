"""Registers the subcommands of ``raftmq bench``."""

from __future__ import annotations

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, run
from raftmq.cli.commands.bench.consume import consume
from raftmq.cli.commands.bench.end_to_end import end_to_end
from raftmq.cli.commands.bench.failover import failover
from raftmq.cli.commands.bench.harness import (
    DIRECTORY,
    DirectoryOption,
    SecondsOption,
    benchmark_command,
    measure_floor,
)
from raftmq.cli.commands.bench.idle_partitions import idle
from raftmq.cli.commands.bench.latency import latency
from raftmq.cli.commands.bench.overload.command import overload
from raftmq.cli.commands.bench.produce import produce
from raftmq.cli.commands.bench.queue import QueueBenchmark
from raftmq.cli.commands.bench.restart import restart
from raftmq.cli.commands.bench.scale import scale
from raftmq.cli.commands.bench.single_requests import SingleRequestBenchmark
from raftmq.cli.commands.bench.soak import soak
from raftmq.cli.commands.bench.suite import everything
from raftmq.cli.commands.bench.typical_app import plain

app = typer.Typer(
    help="Run benchmarks, and compare the results with raw gRPC and disk performance on the same machine.",
    no_args_is_help=True,
)
app.command()(benchmark_command(plain, without=("tls", "chart")))
for benchmark in (produce, consume, end_to_end, latency):
    app.command()(benchmark_command(benchmark))
app.command("calls")(benchmark_command(SingleRequestBenchmark))
app.command("queue")(benchmark_command(QueueBenchmark))
app.command()(benchmark_command(failover, kills_nodes=True))
app.command()(benchmark_command(idle, without=("chart",)))
app.command()(benchmark_command(restart, without=("chart",), kills_nodes=True))
app.command()(benchmark_command(soak))
app.command()(scale)
app.command()(overload)
app.command("all")(everything)


@app.command("floor")
def show_floor(seconds: SecondsOption = 3, directory: DirectoryOption = DIRECTORY, as_json: JsonOption = False) -> None:
    """Measure only the machine's baseline: gRPC echo between two processes, and fdatasync.

    --duration applies to each measurement.
    """

    async def command() -> None:
        with output.notices.status("measuring the baseline (raw gRPC and disk)"):
            result = (await measure_floor(directory, seconds)).result(directory)
        if as_json:
            output.show_json(result.as_json())
        else:
            output.show(result.render())

    run(command)
