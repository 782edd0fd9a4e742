"""Helpers that run the test suites of AMQP client libraries."""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

import pytest

CHECKOUTS = "AMQP_CHECKOUTS"


def checkout(name: str, directory: Path) -> Path:
    """Return a writable copy of a library's checkout, or skip the test if there is none."""
    source = Path(os.environ.get(CHECKOUTS, "")) / name
    if CHECKOUTS not in os.environ or not source.is_dir():
        pytest.skip(f"{CHECKOUTS} names no folder with a checkout of {name}")
    return shutil.copytree(source, directory / name, ignore=shutil.ignore_patterns(".git"))


def passed(output: str) -> int:
    print(output[-200:])
    return int(re.findall(r"(\d+) passed", output)[-1])
