"""The command line as a whole."""

from __future__ import annotations

import subprocess
import sys

import pytest
from typer.testing import CliRunner

from raftmq.cli.main import VERBS, build

HEAVY = ("raftmq.sim", "raftmq.chaos", "raftmq.cli.bench", "raftmq.cli.demo", "cryptography")
"""The last one is for nodes with certificates."""


@pytest.mark.parametrize("verb", VERBS)
def test_every_verb_explains_itself_and_is_in_the_overview_as_it_does(verb: str) -> None:
    alone = CliRunner().invoke(build([verb]), [verb, "--help"])
    assert alone.exit_code == 0, alone.output
    assert " ".join(VERBS[verb].split()) in " ".join(alone.output.split())


def test_the_overview_has_all_verbs_and_imports_none() -> None:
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


@pytest.mark.parametrize("verb", ["topic", "produce", "consume", "queue", "group"])
def test_a_command_that_is_given_addresses_loads_no_models_of_the_configuration(verb: str) -> None:
    script = f"import sys; from raftmq.cli.main import build; build([{verb!r}]); print('pydantic' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "False\n"


def test_a_node_does_not_load_what_it_does_not_need() -> None:
    script = (
        "import sys, raftmq.server; sys.argv = ['raftmq', 'serve', '--help']\n"
        "from raftmq.cli.main import main\n"
        "try: main()\n"
        "except SystemExit: pass\n"
        f"print([name for name in sys.modules if name.startswith({HEAVY!r})], file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stderr.strip() == "[]"
