"""Defines the top-level ``raftmq`` command, with its help and ``--version``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from raftmq.cli import output
from raftmq.cli.duration_options import DurationMetavar
from raftmq.cli.exit_codes import EXIT_CODES_HELP
from raftmq.version import __version__


class RootGroup(TyperGroup):
    """The top-level command. It gives all commands below it a uniform help layout.

    Commands, parameters and contexts are typed as Any because their classes come from click or from typer, depending on
    the version of typer.
    """

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name, command, rest = super().resolve_command(ctx, args)
        for selected in () if command is None else _walk_commands(command):
            _tidy_help(selected, ctx)
        return name, command, rest

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _tidy_help(self, ctx)
        super().format_help(ctx, formatter)


def _walk_commands(command: Any) -> Iterator[Any]:
    """Yield a command and all commands below it."""
    yield command
    for subcommand in getattr(command, "commands", {}).values():
        yield from _walk_commands(subcommand)


def _tidy_help(command: Any, ctx: Any) -> None:
    """Let paragraphs wrap at the terminal's width, show no type after flags, and show default durations with units.

    A paragraph that begins with click's marker, a backspace character, keeps its line breaks.
    """
    if command.help:
        paragraphs = command.help.split("\n\n")
        command.help = "\n\n".join(text if text.startswith("\b") else text.replace("\n", " ") for text in paragraphs)
    for parameter in command.get_params(ctx):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
        elif isinstance(parameter.metavar, DurationMetavar) and isinstance(parameter.default, int | float):
            parameter.default = parameter.metavar.show(parameter.default)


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
    made.callback()(_root_callback)
    return made


def _print_version(wanted: bool) -> None:
    if wanted:
        output.console.print(f"raftmq {__version__}")
        raise typer.Exit


def _root_callback(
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
