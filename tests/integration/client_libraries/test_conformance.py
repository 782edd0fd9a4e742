"""The Python, Go and TypeScript clients pass the conformance suite, and the order application survives its leader."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftmq.testing.conformance import suite
from tests.integration.toolchains import GRPC_EXAMPLES, ROOT, run_build, tool

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(1_800)]

ATTEMPTS = 3


def verdict_of(
    command: list[str],
    arguments: list[str],
    directory: Path,
    is_enough: Callable[[Any], bool] = lambda _: False,
    **variables: str,
) -> Any:
    """Run a command that prints a verdict. Like ``make chaos``, repeat a run that a busy machine made INVALID."""
    for attempt in range(ATTEMPTS):
        options = ["--json", "--directory", str(directory / f"run-{attempt}")]
        ended = subprocess.run(
            [sys.executable, "-m", "raftmq", *command, *options, *arguments],
            cwd=ROOT, env=os.environ | variables, stdout=subprocess.PIPE, check=False,
        )  # fmt: skip
        verdict = json.loads(ended.stdout)
        if verdict["level"] != "INVALID" or is_enough(verdict):
            break
    return verdict


@pytest.fixture(scope="session")
def go_program(go_library: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("program")
    run_build([tool("go"), "build", "-o", f"{directory}/", "./cmd/conformance"], go_library)
    return directory / "conformance"


@pytest.fixture(params=["python", "go", "typescript"])
def program(request: pytest.FixtureRequest) -> list[str]:
    if request.param == "go":
        return [str(request.getfixturevalue("go_program"))]
    if request.param == "typescript":
        return [tool("node"), str(request.getfixturevalue("typescript_library") / "dist/programs/conformance.js")]
    return [sys.executable, "-m", "raftmq.testing.conformance.program"]


@pytest.mark.parametrize("experiment", suite.EXPERIMENTS)
def test_each_client_library_passes_each_conformance_scenario(
    program: list[str], experiment: str, tmp_path: Path
) -> None:
    [verdict] = verdict_of(["conformance", "--experiment", experiment], ["--", *program], tmp_path)["experiments"]
    if verdict["level"] == "UNAVAILABLE":
        pytest.skip(verdict["reasons"][0])
    assert (verdict["level"], verdict["reasons"]) == ("PASS", [])


BROKEN = {
    "killed-program": {
        "acknowledges-first": r"'work' never handled record slow",
        "commits-first": r"'consume' never handled record slow",
        "crashes": r"work\.\d exited with status 3",
        "stores-twice": r"record 1 was stored 2 times",
        "wrong-partition": r"record 2 is in partition",
        "wrong-receipt": r"the receipt '3 ",
    },
    "slow-handlers": {
        "loses-lease": r"'work' handled the slow record 2 times",
        "loses-session": r"'consume' handled the slow record \d times",
        "stops-silently": r"work.1 did not print 'done'",
        "gives-up": r"record 4 .* gave up",
        "drops-silently": r"record 5 got neither",
        "reorders": r"record 22 was stored before record",
    },
    "added-partitions": {
        "keeps-partition-count": r"record \d+ is in partition",
        "ignores-failures": r"never retried",
        "reads-out-of-order": r"handled record 0 after record 16",
        "stays-in-group": r"did not leave its group",
    },
    "cut-off-program": {"outlasts-lease": r"'work' handled the slow record 2 times"},
    "one-address": {"keeps-to-one-node": r"failover: .* made no progress"},
}
"""The flaws of ``broken_client`` by the experiment that finds them, each with what the suite must report."""


def has_missed_failover(result: Any) -> bool:
    """A missed time limit makes the verdict INVALID instead of FAIL if the machine has stalled meanwhile."""
    return any(reason.startswith("failover:") for reason in result["experiments"][0]["reasons"])


@pytest.mark.parametrize("experiment", BROKEN)
def test_suite_reports_each_flaw_of_a_broken_client(experiment: str, tmp_path: Path) -> None:
    flaws = BROKEN[experiment]
    program = [sys.executable, "-m", "tests.integration.client_libraries.broken_client", ",".join(flaws)]
    result = verdict_of(["conformance", "--experiment", experiment], ["--", *program], tmp_path, has_missed_failover)
    [verdict] = result["experiments"]
    log = Path(result["folder"], experiment, "application", "check.log").read_text()
    reported = "\n".join([log, *verdict["reasons"]])
    assert [flaw for flaw, pattern in flaws.items() if not re.search(pattern, reported)] == [], reported
    assert verdict["level"] == "FAIL" or has_missed_failover(result)


@pytest.mark.parametrize(("examples", "file"), [("go_examples", "orders"), ("typescript_examples", "orders.js")])
def test_each_client_librarys_example_app_passes_a_leader_kill_chaos_run_on_a_secured_cluster(
    examples: str, file: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    application = str(request.getfixturevalue(examples) / file)
    verdict = verdict_of(["chaos", "run"], [str(GRPC_EXAMPLES / "orders.yml")], tmp_path, ORDERS=application)
    assert (verdict["level"], verdict["reasons"]) == ("PASS", [])
