"""``raftmq up`` and ``raftmq down`` start and stop the nodes of a configuration on this machine."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import typer
from rich.console import RenderableType
from rich.live import Live
from rich.text import Text

import raftmq
from raftmq.cli import output, status_formatting
from raftmq.cli.command_runner import DEFAULT_CONFIG, ConfigOption, certificates, exit_on_error, run
from raftmq.cli.commands.nodes import init
from raftmq.cli.commands.nodes.init import FIRST_LOGIN
from raftmq.cli.commands.operations.cluster import take_snapshot
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client
from raftmq.common.ids import NodeId
from raftmq.config import Address, load
from raftmq.errors import RaftmqError

REFRESH_SECONDS = 1.0
SETTLE_SECONDS = {
    status_formatting.Level.UNAVAILABLE: 30.0,
    status_formatting.Level.DEGRADED: 5.0,
    status_formatting.Level.HEALTHY: 0.0,
}
"""How long `up --detach` waits, at each health level, for the cluster to improve before it shows the status."""


def up(
    config: ConfigOption = DEFAULT_CONFIG,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach",
            "-d",
            help="Return once the nodes are running, and leave them in the background. Stop them with 'raftmq down'.",
        ),
    ] = False,
) -> None:
    """Start all configured nodes on this machine, and show their status until Ctrl-C stops them.

    If there is no cluster.yml, the command offers to write one.
    """
    if config == DEFAULT_CONFIG and not config.exists():
        with exit_on_error():
            init.offer_to_create_config(config)
    run(lambda: _start_cluster(config, detach))


def down(
    config: ConfigOption = DEFAULT_CONFIG,
    node: Annotated[
        int | None,
        typer.Option("--node", min=1, metavar="ID", help="Stop only this node. Restart it with 'raftmq up -d'."),
    ] = None,
) -> None:
    """Stop the nodes that 'raftmq up' started, one at a time."""
    run(lambda: _stop_cluster(config, node))


async def _start_cluster(config: Path, detach: bool) -> None:
    cluster = LocalCluster(load(config), config_file=config)
    started = await cluster.start_all()
    if not started:
        output.print_notice(
            "all nodes are already running; check them with 'raftmq cluster status', or stop them with 'raftmq down'"
        )
        return
    try:
        problem = await _wait_until_ready(cluster, started)
        if not detach:
            if problem is not None:
                output.print_error(problem.message)
            with suppress(asyncio.CancelledError):  # Ctrl-C or SIGTERM is the normal way to end this command
                await _watch_cluster_status(cluster)
    except BaseException:
        await _stop_nodes_in_turn(cluster, started)
        raise
    if detach:  # the nodes keep running, even if their state cannot be shown
        await _print_startup_status(cluster, problem)
    else:
        await _stop_nodes_in_turn(cluster, started)


async def _wait_until_ready(cluster: LocalCluster, started: tuple[NodeId, ...]) -> CommandError | None:
    """Wait until all nodes are ready.

    If a node is not ready but there is a controller, return the error instead of raising it, because the cluster may
    need all other nodes to keep running. Without a controller, raise it.
    """
    try:
        with output.notices.status(f"starting {output.format_nodes(started)}"):
            await cluster.wait_ready(cluster.nodes)
    except CommandError as problem:
        if not await cluster.has_controller():
            raise
        return problem
    return None


async def _stop_cluster(config: Path, only: int | None) -> None:
    cluster = LocalCluster(load(config), config_file=config)
    wanted = cluster.nodes if only is None else (cluster.config.host(only).node_id,)
    running = tuple(node for node in wanted if node in cluster.running)
    if running:
        await _stop_nodes_in_turn(cluster, running)
    for node in wanted:
        if file := cluster.other_config_file(node):
            raise CommandError(
                f"node {node} is running, but was started with a different configuration file",
                hint=f"'raftmq down --config {file}' stops it",
            )
    if not running and only is None:
        output.print_notice("no nodes started by 'raftmq up' are running")
    elif not running:
        output.print_notice(f"node {only} is not running, or was not started by 'raftmq up'")


async def _stop_nodes_in_turn(cluster: LocalCluster, nodes: tuple[NodeId, ...]) -> None:
    """Stop nodes one at a time, so that each can transfer its leaderships to the remaining nodes."""
    killed = []
    for node in nodes:
        with output.notices.status(f"stopping node {node}"):
            if not await cluster.stop(node):
                killed.append(node)
    output.print_notice(f"stopped {output.format_nodes(nodes)}")
    if killed:
        raise CommandError(
            f"{output.format_nodes(killed)} did not shut down in time and had to be killed",
            hint=f"no acknowledged data is lost; see {cluster.log_file(killed[0])} for the cause",
            code=ExitCode.FAILED,
        )


async def _print_startup_status(cluster: LocalCluster, problem: CommandError | None) -> None:
    """Print the cluster's status after a short wait for leader elections. Exits with code 1 if it is unavailable."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    async with raftmq.connect(cluster.bootstrap, tls=certificates(cluster.config)) as client:
        snapshot = await take_snapshot(client)
        while loop.time() < began + SETTLE_SECONDS[level := status_formatting.health(snapshot).level]:
            await asyncio.sleep(REFRESH_SECONDS / 4)
            snapshot = await take_snapshot(client)
    output.show(status_formatting.render(snapshot))
    _show_console_address(cluster)
    output.print_notice("'raftmq down' stops the nodes")
    if problem is not None:
        raise problem
    if level is status_formatting.Level.UNAVAILABLE:
        raise typer.Exit(ExitCode.FAILED)


def _show_console_address(cluster: LocalCluster) -> None:
    scheme = "http" if cluster.config.tls is None else "https"
    for node in map(cluster.config.node, sorted(cluster.running)):
        if node.serves_console:
            output.print_notice(f"the web console is at {scheme}://{Address(node.entry.host, node.entry.http_port)}")
            if cluster.config.permissions is not None:
                output.print_notice(FIRST_LOGIN)
            return


async def _watch_cluster_status(cluster: LocalCluster) -> None:
    """Show the cluster's status until Ctrl-C or SIGTERM cancels this task, or all nodes have exited."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    async with raftmq.connect(cluster.bootstrap, tls=certificates(cluster.config)) as client:
        with _status_display() as show:
            while cluster.running:
                show(*await _current_status(cluster, client))
                await asyncio.sleep(REFRESH_SECONDS)
    raise CommandError("all nodes have exited", hint=f"their logs are in {cluster.log_file(cluster.nodes[0]).parent}")


@contextmanager
def _status_display() -> Iterator[Callable[[RenderableType, str], None]]:
    """Yield a function that displays the cluster's status.

    On a terminal, it redraws tables in place. Otherwise, it prints a line whenever the status changes.
    """
    if output.console.is_terminal:
        with Live(console=output.console, auto_refresh=False) as live:
            yield lambda tables, _line: live.update(tables, refresh=True)
        return
    printed = ""

    def show_line(_tables: RenderableType, line: str) -> None:
        nonlocal printed
        if line != printed:
            output.print_notice(line)
            printed = line

    yield show_line


async def _current_status(cluster: LocalCluster, client: Client) -> tuple[RenderableType, str]:
    """Return the state of the cluster as tables for a terminal, and as one line."""
    ended = [node for node in cluster.nodes if node not in cluster.running]
    try:
        snapshot = await take_snapshot(client)
    except RaftmqError as error:
        line = f"no answer: {error.message}"
        return Text(line, style="bold red"), line
    line = str(status_formatting.health(snapshot))
    if ended:
        line += f"; {output.format_nodes(ended)} exited, see {cluster.log_file(ended[0])}"
    footer = Text(f"\nCtrl-C stops the nodes. Logs: {cluster.log_file(cluster.nodes[0]).parent}/*.log", style="dim")
    return output.stack_vertically(status_formatting.render(snapshot), footer), line
