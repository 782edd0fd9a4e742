"""``raftmq bench all`` runs the suite of benchmarks, and can write their results into a Markdown file."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import date
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import DEFAULT_CONFIG, ConfigOption, JsonOption, run
from raftmq.cli.commands.bench import markdown
from raftmq.cli.commands.bench.consume import consume
from raftmq.cli.commands.bench.end_to_end import end_to_end
from raftmq.cli.commands.bench.failover import Victim, failover
from raftmq.cli.commands.bench.harness import (
    DIRECTORY,
    Benchmark,
    CommonBenchOptions,
    DirectoryOption,
    TlsOption,
    measure_floor,
    run_on_cluster,
    where_the_load_is,
)
from raftmq.cli.commands.bench.idle_partitions import idle
from raftmq.cli.commands.bench.latency import latency
from raftmq.cli.commands.bench.produce import produce
from raftmq.cli.commands.bench.queue import QueueBenchmark
from raftmq.cli.commands.bench.restart import VOLUME_MEGABYTES, restart
from raftmq.cli.commands.bench.result import Result
from raftmq.cli.commands.bench.single_requests import SingleRequestBenchmark
from raftmq.cli.commands.bench.typical_app import plain
from raftmq.cli.duration_options import duration_option
from raftmq.cli.exit_codes import CommandError, ExitCode, explain
from raftmq.errors import RaftmqError
from raftmq.version import __version__

FLOOR_SECONDS = 3.0
SUSTAINED = 3
"""Sustained-load benchmarks run this many times as long as the others, so that the disk has to keep up."""
BACKLOG_PER_SECOND = 100_000
"""The number of records to read, per second of the other benchmarks' duration."""

QUEUED_PER_SECOND = 50_000
"""The number of messages to process and to hold, per second of the other benchmarks' duration."""


def everything(
    seconds: Annotated[
        float,
        duration_option(
            "--duration",
            "Duration of each timed benchmark. The produce and end-to-end benchmarks run three times as long.",
            unit="s",
            low=0.1,
            whole=False,
        ),
    ] = 20,
    kills: Annotated[int, typer.Option(min=1, help="Number of times that the failover benchmark kills a node.")] = 30,
    partitions: Annotated[
        int, typer.Option(min=1, help="Number of partitions for the benchmarks that use many partitions.")
    ] = 1000,
    volume: Annotated[
        int,
        typer.Option(
            min=1, metavar="MB", help="Megabytes that the restart benchmark writes before it restarts the nodes."
        ),
    ] = VOLUME_MEGABYTES,
    summary: Annotated[
        Path | None,
        typer.Option(
            "--readme",
            metavar="FILE",
            help="Write a one-line summary of each benchmark between the 'bench: begin' and 'bench: end' comments of "
            "this Markdown file.",
        ),
    ] = None,
    details: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Write the full results table between the 'bench: begin' and 'bench: end' comments of this Markdown "
            "file.",
        ),
    ] = None,
    tls: TlsOption = False,
    directory: DirectoryOption = DIRECTORY,
    config: ConfigOption = DEFAULT_CONFIG,
    as_json: JsonOption = False,
) -> None:
    """Run the benchmarks except scale, soak and overload, each on a new temporary cluster.

    Documents are updated only if all of them pass.
    """

    async def command() -> None:
        for document in filter(None, (summary, details)):
            markdown.insert(await asyncio.to_thread(document.read_text), "")  # fail now instead of after the run
        results, failed = await _run_all(
            suite_benchmarks(seconds, kills, partitions, volume),
            CommonBenchOptions(cluster=True, tls=tls, directory=directory, config=config, as_json=as_json),
        )
        if as_json:
            results_json = [result.as_json() for _, result in results]
            output.show_json({"machine": markdown.describe_machine(), "version": __version__, "results": results_json})
        if failed:
            raise CommandError(f"these benchmarks failed: {', '.join(failed)}", code=ExitCode.FAILED)
        measured = (markdown.describe_machine(), where_the_load_is(own=True), date.today().isoformat())
        if summary is not None:
            await asyncio.to_thread(_write, summary, markdown.format_summary_table(results, *measured))
        if details is not None:
            table = markdown.format_report([result for _, result in results], *measured, __version__)
            await asyncio.to_thread(_write, details, table)

    run(command)


def suite_benchmarks(seconds: float, kills: int, partitions: int, volume: int) -> Sequence[tuple[str, Benchmark]]:
    """Return the benchmarks of the full suite with their names, in the order in which they run."""
    sustained = SUSTAINED * seconds
    return (
        ("a plain Python program", plain(seconds / 4)),
        ("produce, records of 100 B", produce(sustained)),
        ("produce, records of 1 KB", produce(sustained, size=1000, batch=500)),
        (f"produce to {partitions:,} partitions", produce(sustained, partitions=partitions)),
        ("produce with a concurrent consumer", end_to_end(sustained)),
        ("read a backlog", consume(max(int(BACKLOG_PER_SECOND * seconds), 1))),
        ("one record at a time", latency(seconds / 2)),
        ("64 concurrent callers, one record per call", SingleRequestBenchmark(seconds / 2)),
        ("64 in flight on a stream, one record per message", SingleRequestBenchmark(seconds / 2, stream=True)),
        ("64 in flight on a stream, batched by the client", SingleRequestBenchmark(seconds / 2, packed=True)),
        ("queue: receive and acknowledge", QueueBenchmark(seconds / 2, max(int(QUEUED_PER_SECOND * seconds), 1))),
        ("leader killed", failover(kills)),
        ("follower killed", failover(kills, Victim.FOLLOWER)),
        (f"{partitions:,} idle partitions", idle(partitions, seconds)),
        (f"restart with {volume:,} MB of log", restart(volume)),
    )


async def _run_all(
    benchmarks: Sequence[tuple[str, Benchmark]], setup: CommonBenchOptions
) -> tuple[list[tuple[str, Result]], list[str]]:
    """Run the benchmarks. Return the named results, baseline first, and the names of those that failed."""
    output.print_notice(f"{markdown.describe_machine()}; {where_the_load_is(own=True)}")
    floors = await measure_floor(setup.directory, FLOOR_SECONDS)
    floor = floors.result(setup.directory)
    results = [("bare gRPC for Python, without raftmq", floor)]
    _show_result(floor, setup)
    failed = []
    for name, benchmark in benchmarks:
        output.print_notice(f"running: {name}")
        try:
            result = await run_on_cluster(setup, benchmark, floors)
        except (RaftmqError, CommandError) as error:
            output.print_error(f"{name}: {explain(error).message}", explain(error).hint)
            failed.append(name)
            continue
        results.append((name, result))
        _show_result(result, setup)
        if not result.passed:
            failed.append(name)
    return results, failed


def _show_result(result: Result, setup: CommonBenchOptions) -> None:
    if not setup.as_json:
        output.show(result.render())


def _write(document: Path, between: str) -> None:
    document.write_text(markdown.insert(document.read_text(), between))
    output.print_notice(f"the figures are in {document}")
