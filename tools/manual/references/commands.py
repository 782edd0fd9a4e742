"""Generates the references of commands and exit codes from the command line's help."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from enum import Enum
from functools import cache
from typing import Any

import typer.main

from raftmq.cli.duration_options import DurationMetavar
from raftmq.cli.main import build
from tools.manual.markdown import code_block, escape, page, paragraphs, table

_EXIT_CODE = re.compile(r"^ *(\d+)  +(\S.*)$", re.MULTILINE)
_LINK = re.compile(r"\[([^]]+)\]\([^)]+\)")  # The help of some settings links to a page.


def commands_page() -> str:
    blocks = [
        "# Commands",
        "This page has the help of every command. [The command line](../operate/command-line.md) has examples.",
    ]
    for name, command in all_commands().items():
        parameters = [parameter for parameter in command.params if not getattr(parameter, "hidden", False)]
        usage = command.collect_usage_pieces(typer.Context(command))
        blocks += [
            f"{'##' if name.count(' ') < 2 else '###'} {name}",
            code_block(" ".join([name, *usage])),
            paragraphs(_help(command)),
            table(("Argument or option", "Meaning"), map(_parameter_row, parameters)),
        ]
    return page(blocks)


def exit_codes_page() -> str:
    blocks = ["# Exit codes", "The codes of `raftmq` apply to all commands. Some commands have further ones."]
    seen = []
    for name, command in all_commands().items():
        codes = _EXIT_CODE.findall(_help(command).partition("Exit codes")[2])
        if codes and codes not in seen:
            seen.append(codes)
            blocks += [f"## {name}", table(("Code", "Meaning"), [(code, escape(text)) for code, text in codes])]
    return page(blocks)


@cache
def all_commands() -> dict[str, Any]:
    """Return the commands and command groups that are not hidden, by their full name."""
    return dict(_walk("raftmq", typer.main.get_command(build())))


def _walk(name: str, command: Any) -> Iterator[tuple[str, Any]]:
    yield name, command
    for child_name, child in sorted(getattr(command, "commands", {}).items()):
        if not child.hidden:
            yield from _walk(f"{name} {child_name}", child)


def _help(command: Any) -> str:
    return "\n\n".join(inspect.cleandoc(text) for text in (command.help, command.epilog) if text)


def _parameter_row(parameter: Any) -> tuple[str, str]:
    if parameter.param_type_name == "argument":
        names = [parameter.metavar or parameter.name.upper()]
    else:
        value = "" if parameter.is_flag else f" {parameter.metavar or 'VALUE'}"
        names = [f"{option}{value}" for option in (*parameter.opts, *parameter.secondary_opts)]
    notes = [escape(_LINK.sub(r"\1", parameter.help or ""))]
    kind = getattr(parameter, "type_descriptor", None) or parameter.type  # The name depends on Typer's version.
    if choices := getattr(kind, "choices", ()):
        notes.append(f"One of {', '.join(f'`{_text(choice)}`' for choice in choices)}.")
    if parameter.required:
        notes.append("Required.")
    elif parameter.default and parameter.show_default is True and not callable(parameter.default):
        show = parameter.metavar.show if isinstance(parameter.metavar, DurationMetavar) else _text
        notes.append(f"Default: `{show(parameter.default)}`.")
    if parameter.envvar:
        notes.append(f"Environment variable: `{parameter.envvar}`.")
    return "<br>".join(f"`{name}`" for name in names).replace("|", "\\|"), " ".join(notes)


def _text(value: object) -> str:
    return str(value.value if isinstance(value, Enum) else value)
