"""The shell completion scripts, and the completions that the command returns."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Command

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(("shell", "begins"), [("bash", "complete -o"), ("zsh", "#compdef"), ("fish", "complete --")])
async def test_completion_script_exists_for_bash_zsh_and_fish(raftmq_command: Command, shell: str, begins: str) -> None:
    script = (await raftmq_command("completion", shell)).out
    assert begins in script
    assert f"_RAFTMQ_COMPLETE=complete_{shell}" in script


@pytest.mark.parametrize(
    ("words", "position", "found"),
    [
        ("raftmq comp", "1", ["completion"]),
        ("raftmq topic al", "2", ["alter"]),
        ("raftmq exchange de", "2", ["declare", "delete", "describe"]),
        ("raftmq publish events --routing", "3", ["--routing-key"]),
        ("raftmq topic alter orders --retention", "4", ["--retention", "--retention-bytes"]),
    ],
)
async def test_shell_completion_suggests_commands_and_options(
    raftmq_command: Command, words: str, position: str, found: list[str]
) -> None:
    ended = await raftmq_command(COMP_WORDS=words, COMP_CWORD=position, _RAFTMQ_COMPLETE="complete_bash")
    assert (ended.code, ended.out.split()) == (0, found)
