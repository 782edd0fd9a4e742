"""Every guarantee in docs/learn/guarantees.md states its exceptions, and chaos/README.md links to its tests."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
CHAOS = ROOT / "chaos"


def guarantees() -> dict[str, str]:
    """Return the text of each subsection of the page, by its heading."""
    page = (ROOT / "docs/learn/guarantees.md").read_text("utf-8")
    return dict(re.findall(r"^### ([^\n]+)\n(.*?)(?=^#|\Z)", page, re.DOTALL | re.MULTILINE))


def listed_tests() -> dict[str, str]:
    """Return the cell that lists the tests of each guarantee, by the guarantee's heading."""
    page = (CHAOS / "README.md").read_text("utf-8")
    table = page.partition("| Guarantee | Experiments and tests |\n|---|---|\n")[2].partition("\n\n")[0]
    return dict(re.findall(r"^\| (.+?) \| (.*) \|$", table, re.MULTILINE))


def has_exceptions(guarantee: str) -> bool:
    return re.search(r"^\*\*Exceptions:\*\* \S", guarantee, re.MULTILINE) is not None


def is_defined(name: str, file: Path) -> bool:
    """Return whether `file` is the experiment `name`, or a test module that defines the test `name`."""
    if not file.is_file():
        return False
    if file.parent == CHAOS and file.suffix == ".yml":
        definition = rf"^name: {re.escape(name)}$"
    elif file.is_relative_to(ROOT / "tests") and file.match("test_*.py") and name.startswith("test_"):
        definition = rf"^ *(?:async )?def {re.escape(name)}\("
    else:
        return False
    return re.search(definition, file.read_text("utf-8"), re.MULTILINE) is not None


def defects(cell: str) -> list[str]:
    """Return the texts of the dead links in a list of tests, or "no link"."""
    links = re.findall(r"\[([^\]]*)\]\(([^)]*)\)", cell)
    dead = [text for text, path in links if not is_defined(text.strip("`"), (CHAOS / path).resolve())]
    return dead if links else ["no link"]


def test_every_guarantee_states_its_exceptions() -> None:
    found = guarantees()
    assert found
    assert [heading for heading, text in found.items() if not has_exceptions(text)] == []


def test_every_guarantee_has_links_to_existing_tests() -> None:
    listed = listed_tests()
    assert list(listed) == list(guarantees())
    assert {heading: defects(cell) for heading, cell in listed.items() if defects(cell)} == {}


@pytest.mark.parametrize(
    ("cell", "expected"),
    [
        ("", ["no link"]),
        ("`power-cut`", ["no link"]),
        ("[`power-cut`](power-cut.yml), [`gone`](gone.yml)", ["`gone`"]),
        ("[`kill-all`](power-cut.yml)", ["`kill-all`"]),
        ("[`test_gone`](../tests/test_guarantees.py)", ["`test_gone`"]),
        ("[`defects`](../tests/test_guarantees.py)", ["`defects`"]),
        ("[the manual](../README.md)", ["the manual"]),
    ],
)
def test_guarantees_doc_check_reports_a_missing_or_dead_link_to_a_test(cell: str, expected: list[str]) -> None:
    assert defects(cell) == expected


@pytest.mark.parametrize("text", ["It holds.\n", "It holds.\n\n**Exceptions:**\n"])
def test_guarantees_doc_check_reports_missing_or_empty_exceptions(text: str) -> None:
    assert not has_exceptions(text)
