"""``raftmq version`` and ``raftmq help`` do the same as ``--version`` and ``--help``."""

from __future__ import annotations

from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.main import command_line_for
from raftmq.version import __version__


def version(as_json: Annotated[bool, typer.Option("--json", help="Print JSON instead of text.")] = False) -> None:
    """Print the version of raftmq."""
    output.show_result({"version": __version__}, f"raftmq {__version__}", as_json=as_json)


def help(
    command: Annotated[
        list[str] | None, typer.Argument(metavar="COMMAND", help="The command to explain, such as 'topic create'.")
    ] = None,
) -> None:
    """Show the help of a command, or list all commands."""
    words = command or []
    command_line_for(words[0] if words else "")([*words, "--help"], prog_name="raftmq")
