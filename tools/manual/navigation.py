"""Reads the site's configuration and navigation from ``mkdocs.yml``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import yaml

from tools.manual import ROOT

DEFAULT_SECTION = "Reference"


def configuration() -> dict[str, Any]:
    """Load ``mkdocs.yml``. Pages in ``docs/`` that its navigation omits are appended to `DEFAULT_SECTION`."""
    config: dict[str, Any] = yaml.safe_load((ROOT / "mkdocs.yml").read_text(encoding="utf-8"))
    unlisted = {page.relative_to(ROOT).as_posix() for page in ROOT.glob("docs/**/*.md")} - set(pages_in(config["nav"]))
    [section] = [entry[DEFAULT_SECTION] for entry in config["nav"] if DEFAULT_SECTION in entry]
    section.extend(sorted(unlisted))
    return config


def pages_in(entry: str | list[Any] | dict[str, Any]) -> Iterator[str]:
    """Yield the path of each page in a navigation entry."""
    if isinstance(entry, str):
        yield entry
    else:
        for child in entry.values() if isinstance(entry, dict) else entry:
            yield from pages_in(child)
