"""All commands spell the same thing in the same way, and the former spellings still work."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from raftmq.cli.main import SECTIONS, build, command_line_for
from raftmq.cli.option_aliases import OLD_OPTIONS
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
            if option.param_type_name != "option" or option.hidden:
                continue
            name, *short = option.opts
            assert name not in OLD_OPTIONS, path
            assert not option.secondary_opts, (path, name)
            assert not re.search(r"-(ms|seconds|minutes|hours|days)$", name), (path, name)
            assert (name == "--json") == (option.name == "as_json"), (path, name)
            assert (name == "--dry-run") == (option.name in ("dry_run", "check")), (path, name)
            is_duration = re.search(r"(_ms|^seconds|^minutes|^days|^duration)$", option.name) is not None
            assert is_duration == (option.metavar == "DURATION"), (path, name)
            for letter in short:
                assert short_names.setdefault(letter, name) == name, (path, letter)


@pytest.mark.parametrize(
    ("path", "old", "new"),
    [
        ("cluster balance", "--check", "--dry-run"),
        ("exchange declare", "events --kind topic", "events --type topic"),
        ("produce", "prices --deletions", "prices --tombstones"),
        ("queue receive", "t g -p 1 --wait-ms 2000 --lease-ms=60000", "t g --partition=1 --wait 2s --lease 1m"),
        ("queue set", "t g --dry-run --no-dry-run", "t g"),
        ("publish", "events --mandatory", "events"),
        ("queue push", "t g http://h --secret-file s --no-create", "t g http://h --secret-file s"),
        ("topic alter", "t --retention-ms 7d", "t --retention 7d"),
        ("bench soak", "--minutes 0.5", "--duration 30s"),
        ("bench latency", "--seconds .5", "--duration 500ms"),
        ("certs renew", "--days 2", "--valid-for 48h"),
        ("chaos run", "kill-all --duration 120", "kill-all --duration 2m"),
    ],
)
def test_old_cli_option_names_parse_to_the_same_values_as_the_new_names(
    commands: dict[str, Any], path: str, old: str, new: str
) -> None:
    assert parsed(commands, path, old) == parsed(commands, path, new)


def test_option_values_that_look_like_old_option_names_are_not_rewritten(commands: dict[str, Any]) -> None:
    assert parsed(commands, "exchange declare", "e --kind topic --label --kind")["label"] == "--kind"
    assert list(parsed(commands, "queue pipe", "t g -- x --wait-ms 5")["words"]) == ["x", "--wait-ms", "5"]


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


def test_cli_help_groups_commands_into_sections_and_hides_bool_types_and_old_option_names() -> None:
    overview = CliRunner().invoke(command_line_for(""), ["--help"]).output
    assert all(f" {title} " in overview for title in SECTIONS)
    receive = CliRunner().invoke(build(["help"]), ["help", "queue", "receive"]).output
    assert "[default: 1s]" in receive
    assert "--wait-ms" not in receive
    assert "<bool>" not in overview + receive


def test_version_command_prints_the_version() -> None:
    assert CliRunner().invoke(build(["version"]), ["version"]).output == f"raftmq {__version__}\n"


def test_help_paragraphs_wrap_at_the_width_of_the_terminal() -> None:
    shown = CliRunner().invoke(command_line_for("produce"), ["produce", "--help"], env={"COLUMNS": "80"}).output
    description = re.sub(r" +\n", "\n", shown[: shown.index("╭")])
    inner_lines = [line for paragraph in description.strip().split("\n\n") for line in paragraph.splitlines()[:-1]]
    assert min(map(len, inner_lines)) > 60
