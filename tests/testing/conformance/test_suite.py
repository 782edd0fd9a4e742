from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from raftmq.testing.conformance import suite
from raftmq.testing.history.history import FaultWindow, History, ProgressSample

pytestmark = pytest.mark.extended

SECOND = 1_000_000


def history(fault_s: int, done: list[int]) -> History:
    """Return a history with a fault from time 0, and one count of the processed messages for each second."""
    samples = [ProgressSample(second * SECOND, count, backlog=0) for second, count in enumerate(done)]
    return History(windows=[FaultWindow("kill", 0, fault_s * SECOND)], progress={"group readers": samples})


@pytest.mark.parametrize("name", suite.EXPERIMENTS)
def test_conformance_experiments_run_the_client_as_producer_worker_and_consumer_with_auth(
    name: str, tmp_path: Path
) -> None:
    application = suite.load(name, ["node", "a b.js"], tmp_path).application
    assert application is not None
    assert application.login is not None
    assert [process.command[-2:] for process in application.processes[:3]] == [
        ["a b.js", role] for role in ("produce", "work", "consume")
    ]


def test_failover_check_passes_a_client_that_resumes_during_the_fault() -> None:
    found = suite.check_failover(history(12, [0] * 9 + [1, 2, 3, 4]))
    assert (found.examined, found.violations, found.unclear) == (1, [], [])


def test_failover_check_fails_a_client_that_waits_for_the_fault_to_end() -> None:
    assert suite.check_failover(history(12, [0, 1] + [2] * 11 + [3, 4])).count == 1


def test_client_failover_check_is_inconclusive_without_progress_samples_during_the_fault() -> None:
    found = suite.check_failover(history(12, [0, 1]))
    assert (found.count, len(found.unclear)) == (0, 1)


def test_failover_check_ignores_a_short_fault() -> None:
    assert suite.check_failover(history(7, [0] * 9)).examined == 0


@pytest.mark.parametrize(
    ("arguments", "named"),
    [(["--experiment", "flood", "--", "true"], "flood"), (["--", "./missing-program"], "./missing-program")],
)
def test_conformance_command_rejects_wrong_usage_before_it_starts_nodes(
    arguments: list[str], named: str, tmp_path: Path
) -> None:
    command = [sys.executable, "-m", "raftmq", "conformance", *arguments]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (ended.returncode, list(tmp_path.iterdir())) == (2, [])
    assert named in ended.stderr
