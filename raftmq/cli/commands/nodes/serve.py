"""``raftmq serve`` runs one node. It has its own module, so that a node starts without importing the client."""

from __future__ import annotations

from typing import Annotated

import typer

from raftmq.cli import run_node
from raftmq.cli.command_runner import DEFAULT_CONFIG, ConfigOption, fail
from raftmq.config.default_paths import NODE_VARIABLE


def serve(
    node: Annotated[
        int | None,
        typer.Option(
            "--node",
            min=1,
            metavar="ID",
            envvar=NODE_VARIABLE,
            help="The id of the node to run. Default: the only node, or the one with this machine's host name.",
        ),
    ] = None,
    config: ConfigOption = DEFAULT_CONFIG,
    overrides: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="KEY=VALUE",
            help="Override a configuration key, such as nodes.kafka_port=9092. Can be repeated. Variables such as "
            "RAFTMQ_CFG_NODES_KAFKA_PORT do the same.",
        ),
    ] = None,
    dev: Annotated[
        bool,
        typer.Option(
            "--dev",
            help="Run a single development node without a configuration file, with all protocols on their usual ports.",
        ),
    ] = False,
) -> None:
    """Run one node in the foreground. On SIGTERM, it transfers its leaderships before it exits.

    With 'processes' in the node's configuration, this starts that many broker processes and restarts any that crashes.

    \b
    Exit codes for service managers:
    70  a write or sync failed; investigate before restarting
    75  an address, disk space or another resource is not available yet; restart the node
    78  the node must not start in this state; investigate before restarting
    """
    if dev and config != DEFAULT_CONFIG:
        raise typer.BadParameter(
            "a development node does not read a configuration file; use --set to change its settings",
            param_hint="--config",
        )
    try:
        exit_status = run_node.run(node, None if dev else config, overrides or ())
    except Exception as error:  # noqa: BLE001  every error gets a message and an exit code
        fail(error)
    raise typer.Exit(exit_status)
