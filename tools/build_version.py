"""Derives the version of both distributions from Git. Hatchling runs this file during a build.

The version needs neither tags nor history, so a full clone, a shallow clone and a ``git archive`` of one commit agree.
docs/operate/upgrading.md describes its forms.
"""

from __future__ import annotations

import hashlib
import runpy
from pathlib import Path

from dunamai import Version

ROOT = Path(__file__).resolve().parents[1]
_NOT_SOURCES = {"__pycache__", "node_modules", "_version.py"}


def build_version() -> str:
    release: str = runpy.run_path(str(ROOT / "raftmq/version.py"))["NEXT_RELEASE"]
    head = _head()
    if head is None or head.timestamp is None:
        return f"{release}.dev0+s{_source_digest()}"
    version = f"{release}.dev{head.timestamp:%Y%m%d%H%M%S}+g{head.commit}"
    if head.dirty:
        return f"{version}.s{_source_digest()}"
    return release if (head.base, head.stage, head.distance) == (release, None, 0) else version


def _head() -> Version | None:
    """Describe the commit of this clone or archive, and never that of a repository into which it was copied."""
    if not (ROOT / ".git").exists() and "$Format:" in (ROOT / ".git_archival.json").read_text():
        return None
    try:
        return Version.from_git(path=ROOT, commit_length=8, ignore_untracked=True)
    except RuntimeError:  # Git is not installed, or refuses a clone that belongs to another user
        return None


def _source_digest() -> str:
    digest = hashlib.sha256()
    for path in sorted((ROOT / "raftmq").rglob("*")):
        name = path.relative_to(ROOT)
        if path.is_file() and _NOT_SOURCES.isdisjoint(name.parts):
            digest.update(name.as_posix().encode() + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:8]
