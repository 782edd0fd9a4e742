"""Divides the tests into the quick suite of ``make test`` and the extended suite, which has all others.

A test is quick unless it starts real nodes or its file is listed in ``tests/extended.txt``. A line ``!FILE::NAME``
there keeps one test of a listed file quick. The tests of `SMOKE` are quick although they start nodes. A new file is
therefore quick until ``make durations`` finds it too slow, which it never does for those in ``tests/pinned.txt``.
"""

from __future__ import annotations

from pathlib import Path

import pytest

TESTS = Path(__file__).parent


def _entries(name: str) -> list[str]:
    return [line for line in (TESTS / name).read_text().splitlines() if line and not line.startswith("#")]


SMOKE = TESTS / "integration/test_smoke.py"
PINNED = frozenset(TESTS / line for line in _entries("pinned.txt"))
LISTED = frozenset(TESTS / line for line in _entries("extended.txt") if not line.startswith("!"))
KEPT = frozenset(
    (TESTS / file, name)
    for file, _, name in (line[1:].partition("::") for line in _entries("extended.txt") if line.startswith("!"))
)
"""The file and name of each quick test in a listed file."""
_WHOLLY_EXTENDED = LISTED - {file for file, _ in KEPT}


def is_extended_file(path: Path) -> bool:
    """Return whether a file has no quick tests, so that ``make test`` need not import it."""
    return path in _WHOLLY_EXTENDED or (path.is_relative_to(SMOKE.parent) and path.match("test_*.py") and path != SMOKE)


def suite_of(item: pytest.Item) -> str:
    starts_nodes = item.get_closest_marker("integration") is not None and item.path != SMOKE
    is_listed = item.path in LISTED and (item.path, item.name.partition("[")[0]) not in KEPT
    return "extended" if starts_nodes or is_listed or is_extended_file(item.path) else "quick"
