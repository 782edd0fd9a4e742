"""``raftmq serve``, apart from other commands so that a node starts without importing the client."""

from __future__ import annotations

from typing import Annotated

import typer

from raftmq.cli import serving
from raftmq.cli.runtime import DEFAULT_CONFIG, ConfigOption, fail


def serve(
    node: Annotated[int, typer.Option("--node", min=1, metavar="ID", help="Which node of the file to be.")],
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Run one node in the foreground. SIGTERM hands its leaderships over before it ends.

    \b
    Exit codes, for whatever starts it:
      70  a write or sync failed; somebody has to look first
      75  the network is not there yet; start it again
      78  it must not start like this; somebody has to look first
    """
    try:
        exit_status = serving.run(node, config)
    except Exception as error:  # noqa: BLE001  every error gets a message and an exit code
        fail(error)
    raise typer.Exit(exit_status)
