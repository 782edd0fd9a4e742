"""A forked command behaves like a new interpreter."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest

from raftmq.cli.main import main
from raftmq.cli.process_lookup import command_line
from tests.cli.conftest import ENVIRONMENT
from tests.forking import COMMAND, Forks

pytestmark = pytest.mark.integration
WAITS = [*COMMAND, "config", "check", "/dev/stdin"]


def is_forked(pid: int) -> bool:
    """A new interpreter has had no time for gRPC, and needs none to check a file."""
    return "cygrpc" in Path(f"/proc/{pid}/maps").read_text()


@pytest.mark.parametrize("arguments", [["--version"], ["config", "check"], ["topic", "lst"]])
def test_cli_forked_by_the_test_harness_gives_the_output_and_exit_code_of_a_new_process(
    forks: Forks, arguments: list[str], tmp_path: Path
) -> None:
    def run() -> tuple[int, bytes, bytes]:
        variables = ENVIRONMENT | {"RAFTMQ_CONFIG": "other.yml", "COLUMNS": "50"}
        done = subprocess.run([*COMMAND, *arguments], cwd=tmp_path, env=variables, capture_output=True, check=False)
        return done.returncode, done.stdout, done.stderr

    (tmp_path / "other.yml").write_text("cluster: 7\n")
    forked = run()
    with forks.off():
        assert run() == forked


def test_cli_forked_by_the_test_harness_is_a_killable_child_with_its_own_command_line(forks: Forks) -> None:
    with subprocess.Popen(WAITS, stdin=subprocess.PIPE, start_new_session=True) as child:
        assert is_forked(child.pid) == forks.is_on
        assert command_line(child.pid) == " ".join(WAITS) or not forks.is_on
        assert os.getsid(child.pid) == child.pid
        child.kill()
        assert child.wait() == -signal.SIGKILL


@pytest.fixture
def cli_is_forked_afterwards(forks: Forks):
    yield
    with subprocess.Popen(WAITS, stdin=subprocess.PIPE) as child:
        assert is_forked(child.pid) == forks.is_on
        child.kill()


@pytest.mark.usefixtures("cli_is_forked_afterwards")
def test_cli_is_still_forked_after_a_test_has_run_it_in_the_test_process(monkeypatch) -> None:
    monkeypatch.setattr("sys.argv", ["raftmq", "--version"])
    with pytest.raises(SystemExit):
        main()


@pytest.mark.parametrize("variable", ["LD_PRELOAD", "PYTHONHASHSEED"])
def test_cli_is_not_forked_by_the_test_harness_when_ld_preload_or_pythonhashseed_is_set(variable: str) -> None:
    with subprocess.Popen(WAITS, stdin=subprocess.PIPE, env=os.environ | {variable: ""}) as child:
        assert not is_forked(child.pid)
        child.kill()
