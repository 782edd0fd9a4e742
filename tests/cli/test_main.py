"""The command line as a whole."""

from __future__ import annotations

import subprocess
import sys

import pytest
from typer.testing import CliRunner

from raftmq.cli.main import VERBS, build

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("verb", VERBS)
def test_help_of_each_cli_command_contains_its_one_line_summary_from_the_top_level_help(verb: str) -> None:
    alone = CliRunner().invoke(build([verb]), [verb, "--help"])
    assert alone.exit_code == 0, alone.output
    assert " ".join(VERBS[verb].split()) in " ".join(alone.output.split())


def test_top_level_help_lists_all_commands_without_importing_the_client() -> None:
    script = (
        "import sys; sys.argv = ['raftmq', *sys.argv[1:]]\n"
        "from raftmq.cli.main import main\n"
        "try: main()\n"
        "except SystemExit: pass\n"
        "print([name for name in sys.modules if name.startswith('raftmq.client')], file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", script, "--help"], capture_output=True, text=True, check=True)
    assert done.stderr.strip() == "[]"
    shown = [line.split()[1] for line in done.stdout.splitlines() if line.startswith("│ ") and line[2] != " "]
    assert [verb for verb in shown if verb in VERBS] == [*VERBS]
