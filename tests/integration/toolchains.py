"""Builds the client programs in other languages, which need a compiler and, the first time, a package registry.

If either is missing, the test is skipped and says which.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent.parent
CLIENTS = ROOT / "tests" / "clients"
GRPC_EXAMPLES = ROOT / "examples" / "grpc"
LIBRARIES = ROOT / "clients"
GO_MODULE = "raftmq.invalid/raftmq.git/clients/go"
DESCRIPTORS = ROOT / "raftmq" / "v1" / "descriptors.binpb"
LEFT_OVER = (CLIENTS / ".gitignore").read_text().split()

Command = Callable[[Sequence[str]], list[str]]
"""How to run a program with its arguments."""


def copy_client(language: str, directory: Path) -> Path:
    """Copy one language's programs into `directory`, without earlier build output, and return the copy."""
    place = directory / language
    source = GRPC_EXAMPLES if (GRPC_EXAMPLES / language).is_dir() else CLIENTS
    shutil.copytree(source / language, place, ignore=shutil.ignore_patterns(*LEFT_OVER))
    return place


def tool(name: str) -> str:
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"there is no {name} here")
    return found


def fetch_or_skip(command: Sequence[str], directory: Path, **variables: str) -> None:
    """Run a command that may need a package registry, and skip the test if it fails."""
    environment = {**os.environ, **variables}
    ended = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    if ended.returncode:
        pytest.skip(f"{' '.join(command[:2])}: {ended.stderr.strip()[-300:]}")


def fetch_jars(project: Path) -> None:
    """Copy the dependencies of a Maven project into its folder libs."""
    goals = ["validate", "dependency:copy-dependencies"]
    fetch_or_skip([tool("mvn"), "--quiet", "--batch-mode", *goals, "-DoutputDirectory=libs"], project)


def run_build(command: Sequence[str], directory: Path, **variables: str) -> None:
    """Run a build command whose dependencies are present, so that a failure is the program's fault."""
    subprocess.run(command, cwd=directory, env={**os.environ, **variables}, check=True)


def java(place: Path) -> Command:
    maven = [tool("mvn"), "--quiet", "--batch-mode", f"-Draftmq.proto={ROOT / 'proto'}"]
    fetch_or_skip([*maven, "compile", "exec:java", "-Dmaven.main.skip", "-Dexec.skip"], place)
    run_build([*maven, "--offline", "compile"], place)
    pom = str(place / "pom.xml")
    return lambda arguments: [*maven, "--offline", "--file", pom, "exec:java", f"-Dexec.args={' '.join(arguments)}"]
