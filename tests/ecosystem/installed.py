"""Installs the programs' dependencies once: jars with Maven, and packages with pip.

Each installation is a folder in the user's cache, named after its requirements and reused until they change. If a
registry or toolchain is unavailable, the test is skipped and says which.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integration.toolchains import fetch_or_skip, tool

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "raftmq-tests"
POMS = Path(__file__).parent / "java"
JAVA_HOMES = Path("/usr/lib/jvm")
"""Where Linux keeps the versions of Java that are not the default."""
SHORT_LIVED = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
"""Options by which a program is soon at work: it has few cores, and will not run for long."""


def jars(project: str) -> Path:
    """Return a folder with all dependencies of java/`project`/pom.xml."""
    pom = POMS / project / "pom.xml"

    def install(place: Path) -> None:
        copy = ["validate", "dependency:copy-dependencies", "-DincludeScope=runtime", f"-DoutputDirectory={place}"]
        fetch_or_skip([tool("mvn"), "--quiet", "--batch-mode", f"--file={pom}", *copy], place)

    return _installed(project, pom.read_text(), install)


def archive(artifact: str) -> Path:
    """Return a folder with the contents of a Maven archive. `artifact` is group:name:version:type:classifier."""

    def install(place: Path) -> None:
        maven = [tool("mvn"), "--quiet", "--batch-mode"]
        fetch_or_skip([*maven, "dependency:get", "-Dtransitive=false", f"-Dartifact={artifact}"], place)
        fetch_or_skip([*maven, "dependency:copy", f"-Dartifact={artifact}", f"-DoutputDirectory={place}"], place)
        (packed,) = place.iterdir()
        shutil.unpack_archive(packed, place)
        packed.unlink()

    return _installed(artifact.split(":")[1], artifact, install)


def python(name: str, *requirements: str) -> Path:
    """Return an interpreter that has these packages, and none of raftmq's."""

    def install(place: Path) -> None:
        subprocess.run([sys.executable, "-m", "venv", place], check=True)
        fetch_or_skip([str(place / "bin" / "python"), "-m", "pip", "install", "--quiet", *requirements], place)

    return _installed(name, " ".join((sys.version, *requirements)), install) / "bin" / "python"


def _installed(name: str, asked: str, install: Callable[[Path], None]) -> Path:
    place = CACHE / f"{name}-{hashlib.sha256(asked.encode()).hexdigest()[:12]}"
    done = place / ".installed"
    if not done.exists():
        shutil.rmtree(place, ignore_errors=True)  # what an installation left that somebody stopped
        place.mkdir(parents=True)
        install(place)
        done.touch()
    return place


def java(version_min: int = 25) -> list[str]:
    """The command of the first Java that is new enough: the default one, or one beside it."""
    others = sorted(str(path) for path in JAVA_HOMES.glob("*/bin/java"))
    for candidate in (shutil.which("java"), *others):
        if candidate is not None and _version(candidate) >= version_min:
            return [candidate, *SHORT_LIVED]
    pytest.skip(f"there is no Java {version_min} or newer here")


def _version(java: str) -> int:
    stderr = subprocess.run([java, "-version"], capture_output=True, text=True, check=False).stderr
    found = re.search(r'version "(\d+)', stderr)
    return int(found.group(1)) if found else 0
