"""``constraints.txt`` locks every dependency, and the documents name the versions of Python that can be installed."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
LOCK = [line for line in (ROOT / "constraints.txt").read_text("utf-8").splitlines() if not line.startswith("#")]


def test_every_dependency_is_locked_to_a_version_that_it_allows() -> None:
    locked: dict[str, list[str]] = {}
    for pin in map(Requirement, LOCK):  # This rejects options, such as the address of a package index.
        [version] = pin.specifier
        assert version.operator == "=="
        locked.setdefault(canonicalize_name(pin.name), []).append(version.version)
    lists = [PROJECT["dependencies"], *PROJECT["optional-dependencies"].values()]
    outdated = []
    for required in (Requirement(line) for lines in lists for line in lines):
        versions = locked.get(canonicalize_name(required.name))
        if required.name != "raftmq" and not (versions and all(one in required.specifier for one in versions)):
            outdated.append(str(required))
    assert outdated == [], "run `make lock`"


@pytest.mark.parametrize("file", ["README.md", "CONTRIBUTING.md", "Makefile", "docs/learn/tutorial.md"])
def test_documents_name_the_python_version_that_the_package_allows(file: str) -> None:
    [allowed] = SpecifierSet(PROJECT["requires-python"]).filter(f"3.{minor}" for minor in range(100))
    assert (ROOT / ".python-version").read_text().strip() == allowed
    assert f"Python {allowed}" in " ".join((ROOT / file).read_text("utf-8").split())
