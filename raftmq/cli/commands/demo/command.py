"""``raftmq demo`` kills one of three nodes while producing real data, or simulates a flash sale."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output, process_lookup
from raftmq.cli.command_runner import DEFAULT_CONFIG, ConfigOption, JsonOption, run
from raftmq.cli.commands.demo import dataset
from raftmq.cli.commands.demo.dataset import Dataset, DatasetError
from raftmq.cli.commands.demo.failover import Demo, Report
from raftmq.cli.commands.demo.flash_sale import FlashSale, SaleResults
from raftmq.cli.commands.demo.progress import View
from raftmq.cli.duration_options import duration_option
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.input.options import DelimiterOption, EncodingOption, build_read_options, parse_delimiter
from raftmq.cli.local_cluster import LocalCluster
from raftmq.config import Address, ClusterConfig, load
from raftmq.config.certificates import secured_config
from raftmq.testing.cluster_launcher import HOST, entry, free_ports, make_config_for_nodes

ROWS_MIN = 4
"""The minimum number of rows. A smaller dataset cannot be split at one half and at three quarters."""


class Scenario(Enum):
    """The demos that can be run."""

    FLIGHTS = "flights"
    FLASH_SALE = "flash-sale"


def demo(
    scenario: Annotated[
        Scenario,
        typer.Argument(
            help="The demo to run. flights shows that no record is lost when a node dies, and flash-sale shows "
            "backpressure under a tenfold overload."
        ),
    ] = Scenario.FLIGHTS,
    source: Annotated[
        Path | None,
        typer.Option(
            "--input",
            metavar="FILE",
            help="Use this CSV or JSON Lines file instead of the sample dataset of New York flights.",
        ),
    ] = None,
    key: Annotated[
        str | None,
        typer.Option("--key", metavar="COLUMN", help="The column of the input file to use as the record key."),
    ] = None,
    encoding: EncodingOption = None,
    delimiter: DelimiterOption = None,
    records: Annotated[
        int | None, typer.Option(min=ROWS_MIN, metavar="N", help="Use only the first N rows of the data.")
    ] = None,
    seconds: Annotated[
        int, duration_option("--duration", "Duration of the flash sale.", unit="s", low=2, high=600)
    ] = 10,
    tls: Annotated[bool, typer.Option("--tls", help="Run on a secured cluster, with TLS and ACLs.")] = False,
    keep: Annotated[
        bool, typer.Option("--keep", help="Leave the cluster running afterwards, and keep its data.")
    ] = False,
    directory: Annotated[Path, typer.Option(metavar="DIR", help="The data directory for the demo's nodes.")] = Path(
        "data/demo"
    ),
    config: ConfigOption = DEFAULT_CONFIG,
    as_json: JsonOption = False,
) -> None:
    """Show that no acknowledged record is lost when a node is killed.

    The demo produces real data, kills a node halfway, then reads everything back and verifies it. It starts its own
    nodes, and does not touch those of 'raftmq up'. Exits with code 1 if a check fails.
    """
    if key is not None and source is None:
        raise typer.BadParameter("requires --input FILE", param_hint="--key")
    given = None
    if source is not None:
        given = partial(
            dataset.from_file, source, key, build_read_options(encoding).encoding, parse_delimiter(delimiter)
        )

    async def command() -> None:
        view = View(output.notices)
        needs_data = scenario is Scenario.FLIGHTS
        # The user's file is checked before anything is changed. The flights are downloaded while the nodes start.
        loaded_data = await _load_dataset(given, records, directory, view) if needs_data and given else None
        async with _start_nodes(config, directory, view, tls=tls) as cluster:
            if needs_data and loaded_data is None:
                loaded_data = await _load_dataset(None, records, directory, view)
        passed = False
        try:
            report: SaleResults | Report
            if loaded_data is None:
                report = await FlashSale(cluster, seconds, view).run()
            else:
                report = await Demo(cluster, *loaded_data, view).run()
            passed = report.passed
            if as_json:
                output.show_json(report.as_json())
            else:
                output.show(report.render())
        finally:
            await _clean_up_cluster(cluster, directory, view, keep=keep, passed=passed)
        if not passed:
            raise typer.Exit(ExitCode.FAILED)

    run(command)


async def _load_dataset(
    given: Callable[[], Dataset] | None, records: int | None, directory: Path, view: View
) -> tuple[Dataset, int]:
    """Load the dataset, and return it with its row count.

    The file is read once in advance, so that errors are reported before a record is sent.
    """
    try:
        if given is not None:
            data = given()
        else:
            with view.show_phase("download the 2013 New York flights dataset"):
                data = await dataset.flights_dataset(directory.parent / "cache" / "nycflights13")
        with view.show_phase("check the input data"):
            rows = await asyncio.to_thread(data.count, records)
    except DatasetError as error:
        raise CommandError(str(error), code=ExitCode.USAGE) from error
    if rows < ROWS_MIN:
        raise CommandError(f"{data.path} has {rows} rows; at least {ROWS_MIN} are needed", code=ExitCode.USAGE)
    for note in data.notes:
        view.print_event(f"{data.name}: {note}")
    view.print_event(f"{data.name}: {rows:,} rows")
    return data, rows


@asynccontextmanager
async def _start_nodes(config: Path, directory: Path, view: View, *, tls: bool) -> AsyncIterator[LocalCluster]:
    """Launch the nodes before the block, and wait until they are ready after it. An error stops them again."""
    prepared = prepare(config, directory)
    cluster = LocalCluster(secured_config(prepared, directory) if tls else prepared)
    await cluster.start_all()
    try:
        yield cluster
        with view.show_phase("start the nodes"):
            await cluster.wait_ready()
    except BaseException:
        await cluster.stop_all()
        raise
    pids = ", ".join(f"node {node} (pid {cluster.pid(node)})" for node in cluster.nodes)
    view.print_event(f"up: {pids}")


async def _clean_up_cluster(cluster: LocalCluster, directory: Path, view: View, *, keep: bool, passed: bool) -> None:
    if keep:
        view.print_event(f"the cluster is still running: raftmq cluster status --config {cluster.config_file}")
        view.print_event(f"stop it with: raftmq down --config {cluster.config_file}")
        return
    with view.show_phase("stop the nodes"):
        await cluster.stop_all()
    if passed:
        await asyncio.to_thread(shutil.rmtree, directory)
    else:
        view.print_event(f"data and logs are left for inspection: {directory}")


# -- directory and ports -----------------------------------------------------------------------------------------------


NODES_MIN = 3
CONFIG_NAME = "cluster.yml"


def prepare(config: Path, directory: Path) -> ClusterConfig:
    """Empty the demo's directory, and return the configuration of its cluster. Raises CommandError or ConfigError.

    If the default cluster.yml does not exist, the cluster has three nodes. A file that the user named must exist.
    """
    pattern = load(config) if config != DEFAULT_CONFIG or config.exists() else None
    clear(directory)
    return demo_config(pattern, directory)


def clear(directory: Path) -> None:
    """Empty a directory for a new run. Raises CommandError if it is in use, or not a demo's."""
    config = directory / CONFIG_NAME
    if directory.exists() and not config.exists() and any(directory.iterdir()):
        raise CommandError(
            f"{directory} is not empty and is not from an earlier demo, so it was not touched",
            hint="choose another directory with --directory",
            code=ExitCode.USAGE,
        )
    if config.exists():
        if running := LocalCluster(load(config), config_file=config).running:
            raise CommandError(
                f"the cluster of an earlier demo is still running in {directory} (nodes "
                f"{', '.join(map(str, running))})",
                hint=f"stop it: raftmq down --config {config}",
                code=ExitCode.USAGE,
            )
        shutil.rmtree(directory)
    directory.mkdir(parents=True, exist_ok=True)


def demo_config(pattern: ClusterConfig | None, directory: Path) -> ClusterConfig:
    """Build the demo cluster's configuration, with nodes on loopback and data in `directory`.

    The user's configuration, `pattern`, serves as the template if it has enough nodes.

    The ports of `pattern` are kept if all of them are free. Otherwise, all are replaced by free ones.
    """
    if pattern is not None and len(pattern.nodes) >= NODES_MIN:
        wanted = [(node.id, node.rack, (node.client_port, node.peer_port, node.http_port)) for node in pattern.nodes]
    else:
        pattern = None
        wanted = [(i, f"rack-{i}", (9400 + i, 9500 + i, 9600 + i)) for i in range(1, NODES_MIN + 1)]
    if any(process_lookup.bind_failure_reason(Address(HOST, port)) for _, _, ports in wanted for port in ports):
        free = free_ports(3 * len(wanted))
        wanted = [(i, rack, (free.pop(), free.pop(), free.pop())) for i, rack, _ in wanted]
    nodes = tuple(entry(i, directory, ports, rack=rack) for i, rack, ports in wanted)
    # Ignore the configured topic defaults, because the demo sets what its topics need.
    return make_config_for_nodes("demo", nodes, pattern)
