"""Applies the conventions that all commands share: hidden aliases for renamed options, and a uniform help layout."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import islice
from typing import Any

from typer.core import TyperGroup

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
    """The top-level command. It prepares the selected subcommand before that parses its arguments.

    Commands and contexts are typed as Any because their classes come from click or from typer, depending on the
    version of typer.
    """

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name, command, rest = super().resolve_command(ctx, args)
        if command is None:
            return name, command, rest
        selected, depth = command, 0
        _tidy_help(selected, ctx)
        while isinstance(selected, TyperGroup) and depth < len(rest) and rest[depth] in selected.commands:
            selected, depth = selected.commands[rest[depth]], depth + 1
            _tidy_help(selected, ctx)
        return name, command, [*rest[:depth], *with_current_names(selected, rest[depth:])]

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _tidy_help(self, ctx)
        super().format_help(ctx, formatter)


def _old_name(parameter: Any) -> str:
    return f"--{parameter.name.replace('_', '-')}"


def _tidy_help(command: Any, ctx: Any) -> None:
    """Show no type after flags, and show default durations with their unit."""
    for parameter in command.get_params(ctx):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
        elif parameter.metavar == METAVAR and isinstance(parameter.default, int | float):
            parameter.default = format_duration(parameter.default, OLD_OPTIONS[_old_name(parameter)])


def with_current_names(command: Any, arguments: Sequence[str]) -> list[str]:
    """Replace the old option names in a command's arguments. Option values, and anything after ``--``, are kept."""
    options = [parameter for parameter in command.params if parameter.param_type_name == "option"]
    current = {name: option for option in options for name in option.opts}
    renamed = {_old_name(option): option for option in options if _old_name(option) in OLD_OPTIONS}
    result: list[str] = []
    words = iter(arguments)
    for word in words:
        name, equals, value = word.partition("=")
        option = current.get(name) or renamed.get(name)
        if word == "--":
            return [*result, word, *words]
        if word == "--no-dry-run" and "--dry-run" in current:
            result = [earlier for earlier in result if earlier != "--dry-run"]
        elif option is None:
            result.append(word)
        elif name in current:
            result += [word] if equals or option.is_flag else [word, *islice(words, 1)]
        else:
            given = value if equals else None if option.is_flag else next(words, None)
            unit = OLD_OPTIONS[name] if _BARE_NUMBER.fullmatch(given or "") else ""
            result.append(option.opts[0] if given is None else f"{option.opts[0]}={given}{unit}")
    return result
