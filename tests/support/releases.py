"""The releases in the table of docs/reference/versions.md, oldest first."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple


class Release(NamedTuple):
    version: str
    commit: str
    cluster_version: int


_PAGE = (Path(__file__).parents[2] / "docs/reference/versions.md").read_text()
RELEASES = [
    Release(version, commit, int(cluster_version))
    for version, commit, cluster_version in re.findall(r"^\| ([\d.]+) \| `(\w+)` \| (\d+) \|", _PAGE, re.MULTILINE)
]
