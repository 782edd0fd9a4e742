"""A reload just after a node's start must not leave it stopped."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

RELOAD_DURING_IMPORTS = """
import signal, sys
from raftmq.cli.main import main

signal.signal(signal.SIGHUP, signal.SIG_DFL)

def reload_once(event, _arguments):
    if event == "import":
        signal.raise_signal(signal.SIGHUP)
        sys.exit(0)

sys.addaudithook(reload_once)
main()
"""


def test_node_ignores_sighup_from_its_first_import_on() -> None:
    assert subprocess.run([sys.executable, "-c", RELOAD_DURING_IMPORTS, "serve"], check=False).returncode == 0


def test_systemd_restarts_a_node_that_sighup_has_ended_before_python_could_ignore_it() -> None:
    unit = Path(__file__).parents[2] / "deploy/systemd/raftmq.service"
    assert "RestartForceExitStatus=SIGHUP" in unit.read_text().splitlines()
