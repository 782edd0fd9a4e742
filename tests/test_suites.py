"""``make test`` covers every package, and its files are chosen by their durations."""

from __future__ import annotations

from pathlib import Path

from tests.suites import LISTED, TESTS, is_extended_file
from tools.extended_tests import is_for_a_package, over_budget, read_durations


def test_files_listed_in_the_extended_suite_exist() -> None:
    assert sorted(path for path in LISTED if not path.is_file()) == [], "correct tests/extended.txt"


def test_every_package_keeps_a_file_in_the_quick_suite() -> None:
    emptied = {path.parent for path in LISTED if is_for_a_package(path.parent)}
    assert emptied - {path.parent for path in TESTS.rglob("test_*.py") if not is_extended_file(path)} == set()


def test_quick_suite_keeps_each_packages_fastest_file_and_the_cheapest_tests() -> None:
    seconds = {"cli/many": [0.5] * 6, "cli/few": [2.0], "cli/short": [1.0], "node/slow": [5.0], "fuzz/slow": [5.0]}
    durations = {TESTS / name: times for name, times in seconds.items()}
    assert over_budget(durations, 10) == {TESTS / "cli/few", TESTS / "fuzz/slow"}
    assert over_budget(durations, 0) == {TESTS / "cli/few", TESTS / "cli/many", TESTS / "fuzz/slow"}


def test_junit_report_durations_are_grouped_by_file(tmp_path: Path) -> None:
    names = ("test_suites", "test_suites.TestClass", "integration.test_smoke", "test_removed")
    cases = "".join(f'<testcase classname="tests.{name}" time="1.5"/>' for name in names)
    (tmp_path / "report.xml").write_text(f"<testsuites><testsuite>{cases}</testsuite></testsuites>")
    assert read_durations(tmp_path / "report.xml") == {Path(__file__): [1.5, 1.5]}
