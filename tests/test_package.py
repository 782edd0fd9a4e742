"""What a built package has beside Python."""

from __future__ import annotations

import tomllib
from pathlib import Path

ROOT = Path(__file__).parent.parent
PACKAGE = ROOT / "raftmq"


def test_no_file_of_the_package_is_left_out() -> None:
    """Installed by pip there is nothing else: not the source tree, and not its chaos/."""
    patterns = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-data"]["raftmq"]
    shipped = {path for pattern in patterns for path in PACKAGE.glob(pattern)}
    there = {path for path in PACKAGE.rglob("*") if path.is_file() and path.suffix not in (".py", ".pyc", ".md")}
    there = {
        path for path in there if PACKAGE / "server" / "console" / "web" not in path.parents
    }  # what is built of it is there
    experiments = {PACKAGE / "testing" / "chaos" / "experiments" / path.name for path in (ROOT / "chaos").glob("*.yml")}
    assert len(experiments) > 50
    assert sorted((there | experiments) - shipped) == []
