"""Every guarantee in docs/learn/guarantees.md states its exceptions, and links to experiments or tests that exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs" / "learn"


def guarantees() -> dict[str, str]:
    """Return the text of each subsection of the section "Guarantees", by its heading."""
    page = (DOCS / "guarantees.md").read_text("utf-8")
    section = page.partition("\n## Guarantees\n")[2].partition("\n## ")[0]
    _, *parts = re.split(r"^### (.+)$", section, flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def list_item(text: str, label: str) -> str:
    """Return the rest of the list item that begins with a bold label, or an empty string."""
    found = re.search(rf"^- \*\*{label}:\*\*(.*(?:\n  .*)*)", text, re.MULTILINE)
    return found[1].strip() if found else ""


def is_defined(name: str, file: Path) -> bool:
    """Return whether `file` is the experiment `name`, or a test module that defines the test `name`."""
    if not file.is_file():
        return False
    if file.parent == ROOT / "chaos" and file.suffix == ".yml":
        definition = rf"^name: {re.escape(name)}$"
    elif file.is_relative_to(ROOT / "tests") and file.match("test_*.py") and name.startswith("test_"):
        definition = rf"^ *(?:async )?def {re.escape(name)}\("
    else:
        return False
    return re.search(definition, file.read_text("utf-8"), re.MULTILINE) is not None


def defects(guarantee: str) -> list[str]:
    """Return the labels that a guarantee lacks, and the texts of its dead links to tests."""
    links = re.findall(r"\[([^\]]*)\]\(([^)]*)\)", list_item(guarantee, "Tests"))
    missing = [
        label for label, found in (("Exceptions", list_item(guarantee, "Exceptions")), ("Tests", links)) if not found
    ]
    return missing + [text for text, path in links if not is_defined(text.strip("`"), (DOCS / path).resolve())]


def test_every_guarantee_states_its_exceptions_and_links_to_existing_tests() -> None:
    found = guarantees()
    assert found
    assert {heading: defects(text) for heading, text in found.items() if defects(text)} == {}


@pytest.mark.parametrize(
    ("tests", "expected"),
    [
        ("", ["Tests"]),
        ("- **Tests:** `power-cut`", ["Tests"]),
        ("- **Tests:** [`power-cut`](../../chaos/power-cut.yml),\n  [`gone`](../../chaos/gone.yml)", ["`gone`"]),
        ("- **Tests:** [`kill-all`](../../chaos/power-cut.yml)", ["`kill-all`"]),
        ("- **Tests:** [`test_gone`](../../tests/test_guarantees.py)", ["`test_gone`"]),
        ("- **Tests:** [`defects`](../../tests/test_guarantees.py)", ["`defects`"]),
        ("- **Tests:** [the manual](../../README.md)", ["the manual"]),
    ],
)
def test_guarantees_doc_check_reports_a_missing_or_dead_link_to_a_test(tests: str, expected: list[str]) -> None:
    assert defects(f"- **Exceptions:** There are none.\n{tests}\n") == expected


def test_guarantees_doc_check_reports_a_guarantee_with_an_empty_exceptions_entry() -> None:
    assert defects("- **Exceptions:**\n- **Tests:** [`power-cut`](../../chaos/power-cut.yml)\n") == ["Exceptions"]
