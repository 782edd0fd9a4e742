"""``make test`` covers every package, and its tests are chosen by their value first and their durations second."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.suites import KEPT, LISTED, PINNED, TESTS
from tools.extended_tests import MUTANT_TEST_MAX_S, choose, is_for_a_package, named_by_mutants, read_durations


def test_files_listed_in_the_extended_suite_exist() -> None:
    assert sorted(path for path in LISTED if not path.is_file()) == [], "correct tests/extended.txt"


def test_every_package_has_at_least_one_test_file_in_the_quick_test_suite() -> None:
    emptied = {path.parent for path in LISTED if is_for_a_package(path.parent)}
    assert emptied - {path.parent for path in TESTS.rglob("test_*.py") if path not in LISTED} == set()


def test_files_pinned_to_the_quick_test_suite_exist_and_are_not_listed_as_extended() -> None:
    assert sorted(path for path in PINNED if not path.is_file() or path in LISTED) == []


def test_tests_of_slow_files_stay_in_the_quick_suite_only_if_mutation_testing_needs_them() -> None:
    assert sorted(KEPT - named_by_mutants()) == [], "correct tests/extended.txt"


def collected(suite: str, file: Path) -> set[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "--suite", suite, file]
    lines = subprocess.check_output(command, cwd=TESTS.parent, text=True).splitlines()
    return {line.partition("[")[0].rpartition("::")[2] for line in lines if "::" in line}


def test_quick_test_suite_runs_only_the_allowlisted_tests_of_a_file_assigned_to_the_slow_suite() -> None:
    file, _ = min(KEPT)
    kept = {name for path, name in KEPT if path == file}
    assert collected("quick", file) == kept
    assert collected("extended", file).isdisjoint(kept)


def test_quick_test_suite_takes_each_packages_fastest_file_then_the_fastest_tests_that_fit() -> None:
    seconds = {"cli/many": [0.5] * 6, "cli/few": [2.0], "cli/short": [1.0], "node/slow": [5.0], "fuzz/slow": [5.0]}
    durations = {TESTS / name: {"test": times} for name, times in seconds.items()}
    assert choose(durations, 10, set(), ()) == ({TESTS / "cli/few", TESTS / "fuzz/slow"}, set())
    assert choose(durations, 0, set(), ()) == ({TESTS / "cli/few", TESTS / "cli/many", TESTS / "fuzz/slow"}, set())


def test_file_pinned_to_the_quick_suite_stays_in_it_even_if_it_exceeds_the_time_budget() -> None:
    safety, cheap = TESTS / "fuzz/safety", TESTS / "fuzz/cheap"
    assert choose({safety: {"test": [9.0]}, cheap: {"test": [1.0]}}, 5, {safety}, ()) == ({cheap}, set())


def test_quick_suite_selection_prefers_tests_that_kill_mutants_over_faster_files() -> None:
    guard, cheap = TESTS / "fuzz/guard", TESTS / "fuzz/cheap"
    durations = {guard: {"named": [2.0, 2.0], "other": [9.0]}, cheap: {"test": [2.0]}}
    named = {(guard, "named")}
    assert choose(durations, 3, set(), named) == ({guard}, set())
    assert choose(durations, 5, set(), named) == ({guard, cheap}, named)
    assert choose(durations, 15, set(), named) == (set(), set())


def test_suite_split_puts_a_very_slow_test_in_the_extended_suite_even_if_it_kills_mutants() -> None:
    guard = TESTS / "fuzz/guard"
    durations = {guard: {"named": [MUTANT_TEST_MAX_S + 1], "other": [100.0]}}
    assert choose(durations, 100, set(), {(guard, "named")}) == ({guard}, set())


def test_junit_report_durations_are_grouped_by_file(tmp_path: Path) -> None:
    names = ("test_suites", "test_suites.TestClass", "integration.test_smoke", "test_removed")
    cases = "".join(f'<testcase classname="tests.{name}" name="test_a[1]" time="1.5"/>' for name in names)
    (tmp_path / "report.xml").write_text(f"<testsuites><testsuite>{cases}</testsuite></testsuites>")
    assert read_durations(tmp_path / "report.xml") == {Path(__file__): {"test_a": [1.5, 1.5]}}
