"""``make test`` runs the tests that guard safety, covers every package, and imports no file that it does not need."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import has_quick_tests

TESTS = Path(__file__).parent
SAFETY = (
    "core/raft/test_checklist.py",
    "core/raft/test_membership.py",
    "core/raft/test_network_partitions.py",
    "core/raft/test_storm.py",
    "node/controller/test_cluster_bootstrap.py",
    "node/controller/test_disk_rollback_detection.py",
    "node/controller/test_kept_copies.py",
    "node/controller/test_operations.py",
    "node/controller/test_recovery.py",
    "node/coordinator/test_transactions.py",
    "node/partition/test_local_partitions.py",
    "node/replica/test_catch_up.py",
    "node/replica/test_elections.py",
    "node/replica/test_readded_replica.py",
    "node/replica/test_repair.py",
    "node/replica/test_replica.py",
    "node/replica/test_replica_rebuild.py",
    "node/replica/test_replication.py",
    "node/replica/test_snapshots.py",
    "node/storage/segments/test_crashes.py",
    "node/storage/test_lost_write_detection.py",
    "test_architecture.py",
    "test_guarantees.py",
)
"""The files that ``make test`` runs, however long they take."""
HEAD = "from pytest import mark\n"
SAMPLES = {
    "test_plain.py": "def test_plain(): ...\n@mark.extended\ndef test_long(): ...\n",
    "test_mixed.py": "pytestmark = mark.extended\n@mark.quick\ndef test_kept(): ...\ndef test_left(): ...\n",
    "test_nodes.py": "pytestmark = [\n    mark.integration,\n]\nprint('imported')\ndef test_nodes(): ...\n",
}


@pytest.mark.parametrize("name", SAFETY)
def test_tests_that_guard_safety_are_in_the_quick_suite(name: str) -> None:
    assert not re.search(r"\bmark\.(extended|integration)\b", (TESTS / name).read_text())


def test_every_package_with_extended_tests_also_has_quick_ones() -> None:
    files = [
        path for path in TESTS.rglob("test_*.py") if (TESTS.parent / "raftmq" / path.parent.relative_to(TESTS)).is_dir()
    ]
    extended = {path.parent for path in files if "mark.extended" in path.read_text()}
    assert extended - {path.parent for path in files if has_quick_tests(path)} == set()


@pytest.mark.extended
@pytest.mark.parametrize(("suite", "expected"), [("quick", {"plain", "kept"}), ("extended", {"long", "left", "nodes"})])
def test_markers_divide_the_tests_into_two_suites(tmp_path: Path, suite: str, expected: set[str]) -> None:
    for name, source in SAMPLES.items():
        (tmp_path / name).write_text(HEAD + source)
    options = ["-p", "tests.conftest", "--collect-only", "--quiet", "--capture=no", "--suite", suite]
    output = subprocess.check_output([sys.executable, "-m", "pytest", *options, tmp_path], cwd=TESTS.parent, text=True)
    assert set(re.findall(r"::test_(\w+)$", output, re.MULTILINE)) == expected
    assert ("imported" in output) == (suite == "extended")
