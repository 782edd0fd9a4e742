"""The Python, Go and TypeScript clients pass the conformance suite, and the order application survives its leader."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raftmq.testing.conformance import suite
from tests.integration.toolchains import GRPC_EXAMPLES, ROOT, run_build, tool

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(1_800)]

ATTEMPTS = 3


def verdict_of(command: list[str], arguments: list[str], directory: Path, **variables: str) -> Any:
    """Run a command that prints a verdict. Like ``make chaos``, repeat a run that a busy machine made INVALID."""
    for attempt in range(ATTEMPTS):
        options = ["--json", "--directory", str(directory / f"run-{attempt}")]
        ended = subprocess.run(
            [sys.executable, "-m", "raftmq", *command, *options, *arguments],
            cwd=ROOT, env=os.environ | variables, stdout=subprocess.PIPE, check=False,
        )  # fmt: skip
        verdict = json.loads(ended.stdout)
        if verdict["level"] != "INVALID":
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


@pytest.mark.parametrize(("examples", "file"), [("go_examples", "orders"), ("typescript_examples", "orders.js")])
def test_each_client_librarys_example_app_passes_a_leader_kill_chaos_run_on_a_secured_cluster(
    examples: str, file: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    application = str(request.getfixturevalue(examples) / file)
    verdict = verdict_of(["chaos", "run"], [str(GRPC_EXAMPLES / "orders.yml")], tmp_path, ORDERS=application)
    assert (verdict["level"], verdict["reasons"]) == ("PASS", [])
