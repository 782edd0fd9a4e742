"""Builds the preloaded fault injection library, and runs Python code under it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from raftmq.testing.chaos import shim
from raftmq.testing.chaos.shim import Shim


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if reason := shim.why_cannot_build():
        pytest.skip(reason)
    return shim.build(tmp_path_factory.mktemp("shim"))


def process(cells: Shim, code: str) -> subprocess.CompletedProcess[str]:
    script = "\n".join([*cells.environment, f"exec '{sys.executable}' -c \"{code}\""])
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False)


def run_with(cells: Shim, code: str) -> str:
    done = process(cells, code)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()
