"""Has the options of ``raftmq bench overload``, and runs the chosen cells one after another."""

from __future__ import annotations

import asyncio
import resource
import shutil
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated

import psutil
import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, run
from raftmq.cli.commands.bench.harness import DIRECTORY, where_the_load_is
from raftmq.cli.commands.bench.overload import report
from raftmq.cli.commands.bench.overload.cell import measure
from raftmq.cli.commands.bench.overload.external_broker import external_broker
from raftmq.cli.commands.bench.overload.own_cluster import PORTS, run_own_cluster
from raftmq.cli.commands.bench.overload.report import ScenarioResult
from raftmq.cli.commands.bench.overload.scenarios import Scenario, skip_reason
from raftmq.cli.commands.bench.target_cluster import new_folder
from raftmq.cli.commands.rabbitmq import amqp_consumer
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.client.net.connection import parse_addresses
from raftmq.errors import InvalidArgument, RaftmqError
from raftmq.testing.load.client import Protocol
from raftmq.testing.load.connections.base import Address

_OPEN_FILES = 65_536


def overload(
    protocols: Annotated[
        list[Protocol] | None,
        typer.Option("--protocol", help="Run only the cells of this protocol. Can be repeated."),
    ] = None,
    scenarios: Annotated[
        list[Scenario] | None,
        typer.Option("--scenario", help="Run only the cells of this scenario. Can be repeated."),
    ] = None,
    small: Annotated[
        bool, typer.Option("--small", help="Use about a fifth of the clients, data and time, as for CI.")
    ] = False,
    base_port: Annotated[
        int | None,
        typer.Option(
            "--base-port",
            min=1024,
            max=65_536 - PORTS,
            help=f"The first of {PORTS} consecutive ports for the nodes. By default, they use any free ports.",
        ),
    ] = None,
    directory: Annotated[
        Path, typer.Option("--directory", metavar="DIR", help="The directory for the nodes' data and logs.")
    ] = DIRECTORY,
    kafka: Annotated[
        str | None,
        typer.Option(
            "--kafka",
            metavar="HOST:PORT,...",
            help="Overload the running Kafka cluster with these brokers, instead of starting raftmq nodes.",
        ),
    ] = None,
    amqp: Annotated[
        str | None,
        typer.Option(
            "--amqp",
            metavar="URL,...",
            help="Overload the running AMQP cluster whose nodes have these amqp:// URLs, instead of starting raftmq "
            "nodes.",
        ),
    ] = None,
    pids: Annotated[
        list[int] | None,
        typer.Option(
            "--pid",
            min=1,
            help="The process id of a node of --kafka or --amqp, to measure its CPU time and its peak memory since it "
            "started. Can be repeated.",
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Overload a cluster in up to ten ways with each protocol, and measure what another user's client notices.

    Each cell of the table starts three new nodes with a memory limit of 512 MiB. The scenarios are many consumers that
    read a backlog (catch-up), a burst on 1,000 queues or partitions (burst), ten times the best throughput (tenfold),
    large and highly compressed messages (large), 300 publishers of 100 kB messages (publishers), a flood of gRPC's
    Publish (exchange), consumers that stop reading their sockets (stalled), 2,000 clients that reconnect (reconnect),
    the 200,000 leases of a killed node (dead-node), and a disk that hangs (hung-disk).

    The whole table takes about 20 minutes. Exits with code 1 if a cell misses a goal, and keeps that cell's logs.
    """
    external = _external_addresses(kafka, amqp)
    if external and not set(protocols or ()) <= set(external):
        raise typer.BadParameter("an external cluster is tested only in its own protocol", param_hint="--protocol")
    if pids and not external:
        raise typer.BadParameter("process ids are only for the nodes of --kafka or --amqp", param_hint="--pid")
    for pid in pids or ():
        if not psutil.pid_exists(pid):
            raise typer.BadParameter(f"no process has the id {pid}", param_hint="--pid")
    cells = [
        ScenarioResult(protocol, scenario, skip_reason(protocol, scenario, is_external=bool(external)))
        for protocol in dict.fromkeys(protocols or external or Protocol)
        for scenario in dict.fromkeys(scenarios or Scenario)
    ]

    async def command() -> None:
        _raise_open_file_limit()
        for cell in cells:
            began = time.monotonic()
            if not cell.skipped and external:
                async with external_broker(cell.protocol, external[cell.protocol], pids or ()) as broker:
                    await measure(cell, broker, is_small=small)
            elif not cell.skipped:
                await _measure_on_new_cluster(cell, directory, base_port, is_small=small)
            cell.seconds = time.monotonic() - began
            output.print_notice(f"{cell.name}: {' '.join([cell.verdict, *cell.missed_goals])} ({cell.seconds:.0f} s)")
        output.show_result(report.as_json(cells), report.render(cells), as_json=as_json)
        if not as_json:
            output.print_notice(where_the_load_is(own=not external))
        if not all(cell.passed for cell in cells):
            raise typer.Exit(ExitCode.FAILED)

    run(command)


async def _measure_on_new_cluster(
    cell: ScenarioResult, directory: Path, base_port: int | None, *, is_small: bool
) -> None:
    folder = await asyncio.to_thread(new_folder, directory)
    try:
        with_disk_faults = cell.scenario is Scenario.HUNG_DISK
        async with run_own_cluster(cell.protocol, folder, base_port, with_disk_faults=with_disk_faults) as cluster:
            await measure(cell, cluster, is_small=is_small)
    except (CommandError, RaftmqError) as error:
        cell.errors.append(f"the nodes could not be run: {error}")
    finally:
        # A cell writes gigabytes, so its data is kept only if it can show how records were lost.
        if not cell.records_lost:
            for data in folder.glob("n?"):
                await asyncio.to_thread(shutil.rmtree, data)
    if cell.passed:
        await asyncio.to_thread(shutil.rmtree, folder)
    else:
        cell.notes.append(f"the logs were kept in {folder}")


def _external_addresses(kafka: str | None, amqp: str | None) -> Mapping[Protocol, Sequence[Address]]:
    if kafka is not None and amqp is not None:
        raise typer.BadParameter("only one external cluster can be tested at a time", param_hint="--amqp")
    if kafka is not None:
        try:
            return {Protocol.KAFKA: [Address(*address) for address in parse_addresses(kafka)]}
        except InvalidArgument as error:
            raise typer.BadParameter(str(error), param_hint="--kafka") from None
    if amqp is not None:
        try:
            urls = [amqp_consumer.AmqpUrl.parse(url) for url in amqp.split(",")]
        except ValueError as error:
            raise typer.BadParameter(str(error), param_hint="--amqp") from None
        if any(url.is_tls for url in urls):
            raise typer.BadParameter("this benchmark does not support TLS", param_hint="--amqp")
        return {Protocol.AMQP: [Address(url.host, url.port, (url.user, url.password), url.vhost) for url in urls]}
    return {}


def _raise_open_file_limit() -> None:
    """Raise the limit on open files for this process and for the nodes that it starts."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _OPEN_FILES if hard == resource.RLIM_INFINITY else min(_OPEN_FILES, hard)
    if 0 <= soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
