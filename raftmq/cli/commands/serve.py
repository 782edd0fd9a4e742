"""``raftmq serve`` runs one node. It has its own module, so that a node starts without importing the client."""

from __future__ import annotations

from typing import Annotated

import typer

from raftmq.cli import serving
from raftmq.cli.runtime import DEFAULT_CONFIG, ConfigOption, fail


def serve(
    node: Annotated[
        int,
        typer.Option("--node", min=1, metavar="ID", help="The id of the node to run, as in the configuration file."),
    ],
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Run one node in the foreground. On SIGTERM, it transfers its leaderships before it exits.

    \b
    Exit codes for service managers:
    70  a write or sync failed; investigate before restarting
    75  the network is not available yet; restart the node
    78  the node must not start in this state; investigate before restarting
    """
    try:
        exit_status = serving.run(node, config)
    except Exception as error:  # noqa: BLE001  every error gets a message and an exit code
        fail(error)
    raise typer.Exit(exit_status)
