"""Collects the files of the site by following links.

The site has the layout of the repository, so relative links work in both. A link to a source file leads to a page that
shows the file. A link to a directory leads to its README or a listing.
"""

from __future__ import annotations

import posixpath
import subprocess
from collections.abc import Iterable
from functools import partial
from urllib.parse import urlsplit

from tools.manual import ROOT, markdown

ASSET_SUFFIXES = (".css", ".png", ".svg")
LANGUAGES = {"": "text", "h": "cpp", "mod": "text", "sum": "text", "yml": "yaml"}
"""The syntax highlighting for file extensions that are not the name of their language."""

_NOT_SEARCHABLE = "---\nsearch:\n  exclude: true\n---"


class BrokenLinks(Exception):
    """Some links lead to files that are not in the repository. The message has a line for each."""


def collect(start: Iterable[str]) -> dict[str, bytes]:
    """Return the contents, by path, of the files in `start` and of all that they link to."""
    collector = _Collector()
    for path in start:
        collector.add(path, linked_from="mkdocs.yml")
    if collector.broken:
        raise BrokenLinks("\n".join(collector.broken))
    return collector.files


class _Collector:
    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.broken: list[str] = []
        self._tracked = _tracked_files()

    def add(self, path: str, linked_from: str) -> str:
        """Add the file or directory at `path`, and return its path in the site."""
        if (readme := posixpath.normpath(f"{path}/README.md")) in self._tracked:
            path = readme
        if path not in self._tracked:
            if listing := self._listing(path):
                return self._add_page(readme, listing)
            self.broken.append(f"{linked_from}: {path} does not exist")
            return path
        if path.endswith(ASSET_SUFFIXES):
            self.files[path] = (ROOT / path).read_bytes()
            return path
        text = (ROOT / path).read_text(encoding="utf-8")
        if path.endswith(".md"):
            return self._add_page(path, markdown.from_github(text))
        extension = posixpath.splitext(path)[1].removeprefix(".")
        code = markdown.code_block(text, LANGUAGES.get(extension, extension))
        return self._add_page(f"{path}.md", markdown.page([_NOT_SEARCHABLE, f"# `{path}`", code]))

    def _add_page(self, path: str, text: str) -> str:
        if path not in self.files:
            self.files[path] = b""  # Pages can link to each other.
            self.files[path] = markdown.replace_links(text, partial(self._follow, path)).encode()
        return path

    def _follow(self, page: str, link: str) -> str:
        url = urlsplit(link)
        if url.scheme or not url.path:
            return link
        directory = posixpath.dirname(page)
        target = self.add(posixpath.normpath(posixpath.join(directory, url.path)), linked_from=page)
        return url._replace(path=posixpath.relpath(target, directory or ".")).geturl()

    def _listing(self, directory: str) -> str:
        names = sorted(path.removeprefix(f"{directory}/") for path in self._tracked if path.startswith(f"{directory}/"))
        links = [f"- [`{name}`]({name})" for name in names if not name.startswith(".") and "-lock." not in name]
        return markdown.page([_NOT_SEARCHABLE, f"# `{directory}`", "\n".join(links)]) if links else ""


def _tracked_files() -> frozenset[str]:
    """Return the files that git has or would add, so that data and keys never get into the site."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)  # noqa: S603
    return frozenset(path for path in listed.stdout.splitlines() if (ROOT / path).is_file())
