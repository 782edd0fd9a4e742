"""Applies the conventions that all commands share: hidden aliases for renamed options, and a uniform help layout."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from typer.core import TyperGroup, TyperOption

from raftmq.cli.durations import METAVAR, format_duration

OLD_OPTIONS = {
    "--check": "",
    "--kind": "",
    "--deletions": "",
    "--seconds": "s",
    "--minutes": "m",
    "--days": "d",
    "--delay-ms": "ms",
    "--lease-ms": "ms",
    "--timeout-ms": "ms",
    "--wait-ms": "ms",
    "--retention-ms": "ms",
    "--delete-retention-ms": "ms",
    "--max-compaction-lag-ms": "ms",
    "--min-compaction-lag-ms": "ms",
    "--max-depth-age-ms": "ms",
    "--message-id-window-ms": "ms",
    "--unused-ms": "ms",
}
"""Former option names that still work, each with the unit of its value if it is a duration.

An old name stands for the option whose Python parameter has that name: ``--wait-ms`` for the parameter ``wait_ms``.
"""
_BARE_NUMBER = re.compile(r"[0-9.]+")


class RootGroup(TyperGroup):
    """The top-level command. It applies the conventions to all commands below it.

    Commands, parameters and contexts are typed as Any because their classes come from click or from typer, depending on
    the version of typer.
    """

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        for command in _commands(self):
            command.params += [alias for option in command.params for alias in _aliases(option)]

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name, command, rest = super().resolve_command(ctx, args)
        for selected in () if command is None else _commands(command):
            _tidy_help(selected, ctx)
        return name, command, rest

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _tidy_help(self, ctx)
        super().format_help(ctx, formatter)


class OldOption(TyperOption):
    """A hidden alias for a renamed option. It forwards its value before the current option is processed."""

    def __init__(self, option: Any, old_name: str, *, negates: bool = False) -> None:
        vars(self).update(vars(option))
        self.name, self.opts = old_name.replace("-", "_"), [old_name]
        self.hidden, self.is_eager, self.required, self.expose_value, self.envvar = True, True, False, False, None
        self._option = option
        self._negates = negates

    def handle_parse_result(self, ctx: Any, opts: Any, args: list[str]) -> tuple[Any, list[str]]:
        value = opts.get(self.name)
        if isinstance(value, str):
            opts[self._option.name] = value + OLD_OPTIONS[self.opts[0]] if _BARE_NUMBER.fullmatch(value) else value
        elif value is True:
            opts[self._option.name] = not self._negates
        return None, args


def _commands(command: Any) -> Iterator[Any]:
    """Yield a command and all commands below it."""
    yield command
    for subcommand in getattr(command, "commands", {}).values():
        yield from _commands(subcommand)


def _aliases(option: Any) -> Iterator[OldOption]:
    if option.param_type_name == "option" and _old_name(option) in OLD_OPTIONS.keys() - option.opts:
        yield OldOption(option, _old_name(option))
    if "--dry-run" in option.opts:
        yield OldOption(option, "--no-dry-run", negates=True)


def _old_name(parameter: Any) -> str:
    return f"--{parameter.name.replace('_', '-')}"


def _tidy_help(command: Any, ctx: Any) -> None:
    """Show no type after flags, and show default durations with their unit."""
    for parameter in command.get_params(ctx):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
        elif parameter.metavar == METAVAR and not parameter.hidden and isinstance(parameter.default, int | float):
            parameter.default = format_duration(parameter.default, OLD_OPTIONS[_old_name(parameter)])
