"""Defines the top-level ``raftmq`` command, with its help and ``--version``."""

from __future__ import annotations

from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.exit_codes import EXIT_CODES_HELP
from raftmq.cli.option_aliases import RootGroup
from raftmq.version import __version__


def app() -> typer.Typer:
    """Create the top-level application, without subcommands."""
    made = typer.Typer(
        name="raftmq",
        cls=RootGroup,
        epilog=EXIT_CODES_HELP,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    made.callback()(_root)
    return made


def _print_version(wanted: bool) -> None:
    if wanted:
        output.console.print(f"raftmq {__version__}")
        raise typer.Exit


def _root(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """A Raft-replicated clustered message broker.

    To get started, run the first command, and then the other three in a second terminal:

    \b
    raftmq up                          starts three nodes on this machine
    raftmq topic create orders
    echo hello | raftmq produce orders
    raftmq consume orders
    """
