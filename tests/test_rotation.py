"""Ten turns in a row run every mutant and slow test exactly once."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutants.table import all_mutants
from tests.rotation import SHARES, is_in_share

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[1]


@pytest.mark.parametrize("first", [0, 1_234])
def test_rotating_ci_shards_select_every_mutant_exactly_once_per_cycle(first: int) -> None:
    selected = [name for turn in range(first, first + SHARES) for name in all_mutants() if is_in_share(name, turn)]
    assert sorted(selected) == sorted(all_mutants())


def test_no_rotating_ci_shard_has_twice_the_average_number_of_mutants() -> None:
    names = list(all_mutants())
    assert max(sum(is_in_share(name, turn) for name in names) for turn in range(SHARES)) < 2 * len(names) / SHARES


def collected(*options: str) -> list[str]:
    command = [
        sys.executable,
        "-m",
        "pytest",
        "--collect-only",
        "--quiet",
        "tests/node/replica/test_repair_patterns.py",
    ]
    lines = subprocess.check_output([*command, *options], cwd=ROOT, text=True).splitlines()
    return [line for line in lines if "::" in line]


def test_pytest_ci_shard_option_collects_only_the_tests_of_that_shard() -> None:
    everything = collected()
    share = [test for test in everything if is_in_share(test, 0)]
    assert 0 < len(share) < len(everything)
    assert collected("--turn", "0") == share
