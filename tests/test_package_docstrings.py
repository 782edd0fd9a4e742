"""The modules that the docstring of a package lists exist."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import raftmq

ROOT = Path(raftmq.__file__).parent
NAME = r"(?:``)?[a-z_][a-z0-9_]*(?:\.py|/)?(?:``)?"
LISTED = re.compile(rf"^(?: {{4}})?(?: *[│├└][│├└ ]*)?({NAME}(?:, {NAME})*) {{2,}}[A-Za-z`]", re.MULTILINE)
"""A row of a table or a tree."""
FILE = re.compile(r"(?<![\w/])\w+\.py\b")


def missing(package: Path, docstring: str) -> list[str]:
    names = [name for listed in LISTED.findall(docstring) for name in listed.split(", ")] + FILE.findall(docstring)
    present = {path.stem for path in package.iterdir()}
    return sorted({name.strip("`/").removesuffix(".py") for name in names} - present)


def test_package_docstring_check_recognizes_every_list_format() -> None:
    docstring = "Text, as in a.py.\n\nb.py, c  do this\n``d``  does that\n    │ └ e/   has more\nerrors  exists\n"
    assert missing(ROOT, docstring) == ["a", "b", "c", "d", "e"]


def test_modules_listed_in_package_docstrings_exist() -> None:
    found = {
        str(path.parent.relative_to(ROOT)): missing(path.parent, ast.get_docstring(ast.parse(path.read_text())) or "")
        for path in ROOT.rglob("__init__.py")
    }
    assert {package: names for package, names in found.items() if names} == {}
