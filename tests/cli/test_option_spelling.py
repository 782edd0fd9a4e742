"""All commands spell the same thing in the same way."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from raftmq.cli.main import SECTIONS, build, command_line_for
from raftmq.version import __version__


def walk(command: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if not hasattr(command, "commands"):
        yield path.strip(), command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from walk(subcommand, f"{path} {name}")


@pytest.fixture(scope="module")
def commands() -> dict[str, Any]:
    return dict(walk(typer.main.get_command(build())))


def parsed(commands: dict[str, Any], path: str, arguments: str) -> dict[str, Any]:
    command = commands[path]
    return dict(command.make_context(path, arguments.split()).params)


def test_all_commands_spell_their_options_consistently(commands: dict[str, Any]) -> None:
    short_names: dict[str, str] = {}
    for path, command in commands.items():
        for option in command.params:
            if option.param_type_name != "option":
                continue
            assert not option.hidden, (path, option.name)
            name, *short = option.opts
            assert option.secondary_opts in ([], ["--mandatory"], ["--no-create"]), (path, name)
            assert not re.search(r"-(ms|seconds|minutes|hours|days)$", name), (path, name)
            assert (name == "--json") == (option.name == "as_json"), (path, name)
            assert (name == "--dry-run") == (option.name in ("dry_run", "check")), (path, name)
            is_duration = re.search(r"(_ms|^seconds|^minutes|^days|^duration)$", option.name) is not None
            assert is_duration == (option.metavar == "DURATION"), (path, name)
            for letter in short:
                assert short_names.setdefault(letter, name) == name, (path, letter)


@pytest.mark.parametrize(
    ("path", "arguments", "flag"),
    [("publish", "events", "--mandatory"), ("queue push", "t g http://h --secret-file s", "--no-create")],
)
def test_flag_that_names_the_default_changes_nothing(commands: dict[str, Any], path, arguments, flag) -> None:
    assert parsed(commands, path, f"{arguments} {flag}") == parsed(commands, path, arguments)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--wait 5", "is not a duration with a unit"),
        ("--wait -1s", "is not a duration with a unit"),
        ("--wait 0.5ms", "must be a multiple of 1ms"),
        ("--lease 0", "must be at least"),
        ("--lease 999d", "must be at most"),
    ],
)
def test_an_invalid_duration_is_rejected(commands: dict[str, Any], arguments: str, message) -> None:
    with pytest.raises(typer.BadParameter, match=message):
        parsed(commands, "queue receive", f"t g {arguments}")


def test_cli_help_groups_commands_into_sections_and_hides_bool_types() -> None:
    overview = CliRunner().invoke(command_line_for(""), ["--help"]).output
    assert all(f" {title} " in overview for title in SECTIONS)
    receive = CliRunner().invoke(build(["help"]), ["help", "queue", "receive"]).output
    assert "[default: 1s]" in receive
    assert "<bool>" not in overview + receive


def test_version_command_prints_the_version() -> None:
    assert CliRunner().invoke(build(["version"]), ["version"]).output == f"raftmq {__version__}\n"


def test_help_paragraphs_wrap_at_the_width_of_the_terminal() -> None:
    shown = CliRunner().invoke(command_line_for("produce"), ["produce", "--help"], env={"COLUMNS": "80"}).output
    description = re.sub(r" +\n", "\n", shown[: shown.index("╭")])
    inner_lines = [line for paragraph in description.strip().split("\n\n") for line in paragraph.splitlines()[:-1]]
    assert min(map(len, inner_lines)) > 60
