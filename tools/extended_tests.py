"""Rewrites tests/extended.txt from a JUnit report of pytest: ``python -m tools.extended_tests REPORT``.

``make test`` always gets the files of tests/pinned.txt, and the fastest file of every package. Until its budget is
spent, it then gets the tests that mutants name, and after them the files with the least time per test.
"""

from __future__ import annotations

import argparse
import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Set
from importlib import import_module
from pathlib import Path
from statistics import fmean
from xml.etree import ElementTree

TESTS = Path(__file__).parents[1] / "tests"
BUDGET_S = 420.0
"""With two workers, this leaves 90 s of five minutes for collection and the tests on real nodes."""
MUTANT_TEST_MAX_S = 15.0
"""A slower test would displace hundreds of others, so a mutant that names it does not make it quick."""
_HEAD = """\
# Test files that 'make test-all' runs and 'make test' does not, except for the tests after '!', which mutants name.
# 'make durations' rewrites this list.
"""
_STARTS_NODES = re.compile(r"^pytestmark = .*\bintegration\b", re.MULTILINE)

Test = tuple[Path, str]
"""A test's file and function."""
Durations = Mapping[Path, Mapping[str, list[float]]]
"""The seconds that each case took, by its file and function."""


def read_durations(report: Path) -> Durations:
    """Read a JUnit report, without the files whose tests all start nodes, which are never quick anyway."""
    durations: dict[Path, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for case in ElementTree.parse(report).iter("testcase"):  # noqa: S314  the report is our own
        if module := re.match(r"tests\.(.*?\btest_\w+)", case.get("classname", "")):
            function = case.get("name", "").partition("[")[0]
            durations[TESTS / f"{module[1].replace('.', '/')}.py"][function].append(float(case.get("time", 0)))
    return {
        file: times for file, times in durations.items() if file.exists() and not _STARTS_NODES.search(file.read_text())
    }


def named_by_mutants() -> set[Test]:
    # The tests are imported by name, so that mypy does not check them as part of this tool.
    named = (mutant.test.split("::") for mutant in import_module("tests.mutants.table").all_mutants().values())
    return {(TESTS.parent / parts[0], parts[-1]) for parts in named if parts[0]}


def is_for_a_package(directory: Path) -> bool:
    """Return whether a directory of tests has the name of a source package, unlike ``fuzz`` or ``mutants``."""
    return (TESTS.parent / "raftmq" / directory.relative_to(TESTS)).is_dir()


def choose(
    durations: Durations, budget_s: float, pinned: Set[Path], named: Collection[Test]
) -> tuple[set[Path], set[Test]]:
    """Return the files that ``make test`` leaves out, and the tests of `named` that it still runs in them."""
    cases = {file: [seconds for times in tests.values() for seconds in times] for file, tests in durations.items()}
    cost = {file: sum(times) for file, times in cases.items()}
    slowest_first = sorted(cost, key=cost.__getitem__, reverse=True)
    quick = {*{file.parent: file for file in slowest_first if is_for_a_package(file.parent)}.values()}
    quick |= cost.keys() & pinned
    budget_s -= sum(cost[file] for file in quick)

    kept: set[Test] = set()
    candidates = [(file, name) for file, name in named if file not in quick and name in durations.get(file, {})]
    for seconds, file, name in sorted((sum(durations[file][name]), file, name) for file, name in candidates):
        if seconds <= min(budget_s, MUTANT_TEST_MAX_S):
            kept.add((file, name))
            budget_s -= seconds
            cost[file] -= seconds

    for file in sorted(cost.keys() - quick, key=lambda file: (fmean(cases[file]), file)):
        if cost[file] <= budget_s:
            quick.add(file)
            budget_s -= cost[file]
    return cost.keys() - quick, {(file, name) for file, name in kept if file not in quick}


def write_list(listed: Collection[Path], kept: Collection[Test]) -> None:
    lines = [f"{file.relative_to(TESTS)}\n" for file in sorted(listed)]
    lines += [f"!{file.relative_to(TESTS)}::{name}\n" for file, name in sorted(kept)]
    (TESTS / "extended.txt").write_text(_HEAD + "".join(lines))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.extended_tests", description=__doc__)
    parser.add_argument("report", type=Path, help="The file that pytest wrote for --junitxml.")
    parser.add_argument("--seconds", type=float, default=BUDGET_S, help="The total time of the tests that stay.")
    arguments = parser.parse_args()
    durations = read_durations(arguments.report)
    if not durations:
        parser.error(f"{arguments.report} has none of raftmq's tests")
    listed, kept = choose(durations, arguments.seconds, import_module("tests.suites").PINNED, named_by_mutants())
    write_list(listed, kept)
    suites: dict[str, list[float]] = {"quick": [], "extended": []}
    for file, tests in durations.items():
        for name, times in tests.items():
            suites["extended" if file in listed and (file, name) not in kept else "quick"] += times
    for suite, times in suites.items():
        print(f"{suite}: {len(times)} tests, {sum(times):.0f} s")


if __name__ == "__main__":
    main()
