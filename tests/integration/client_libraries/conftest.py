"""Builds the Go and TypeScript libraries, and installs them into projects outside the checkout as their users do."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.integration.secured import Secured, secured_cluster
from tests.integration.toolchains import GO_MODULE, LIBRARIES, copy_client, fetch_or_skip, run_build, tool

NPM_OPTIONS = ["--no-audit", "--no-fund", "--no-update-notifier", "--prefer-offline"]


@pytest.fixture
async def secured(tmp_path: Path) -> AsyncIterator[Secured]:
    async with secured_cluster(tmp_path) as running:
        yield running


@pytest.fixture(scope="session")
def go_library() -> Path:
    fetch_or_skip([tool("go"), "mod", "download"], LIBRARIES / "go")
    return LIBRARIES / "go"


@pytest.fixture(scope="session")
def typescript_library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the library that is built, and packed as raftmq-client.tgz."""
    npm = tool("npm")
    place = tmp_path_factory.mktemp("library") / "typescript"
    shutil.copytree(LIBRARIES / "typescript", place, ignore=shutil.ignore_patterns("node_modules", "dist", "*.tgz"))
    fetch_or_skip([npm, "ci", "--ignore-scripts", *NPM_OPTIONS], place)
    run_build([npm, "pack", "--silent"], place)
    next(place.glob("raftmq-client-*.tgz")).rename(place / "raftmq-client.tgz")
    return place


@pytest.fixture(scope="session")
def typescript_5(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The compiler that most projects have, which is older than the library's own."""
    place = tmp_path_factory.mktemp("compiler")
    fetch_or_skip(
        [tool("npm"), "install", "--ignore-scripts", *NPM_OPTIONS, "--prefix", ".", "typescript@5.9.3"], place
    )
    return place / "node_modules/.bin/tsc"


@pytest.fixture(scope="session")
def go_examples(go_library: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Go examples' executables, built in a new module that gets the library from a Git URL with ``go get``."""
    go = tool("go")
    git = tool("git")
    directory = tmp_path_factory.mktemp("go")
    repository = directory / "repository"
    project = copy_client("go", directory)
    shutil.copytree(go_library, repository / "clients" / "go")
    # With a fixed date, the same sources are the same version in the module cache.
    author = {"NAME": "test", "EMAIL": "test@example.com", "DATE": "2026-01-01T00:00:00Z"}
    identity = {f"GIT_{role}_{name}": value for role in ("AUTHOR", "COMMITTER") for name, value in author.items()}
    for arguments in (["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--no-gpg-sign", "--message", "Test"]):
        run_build([git, *arguments], repository, **identity)
    commit = subprocess.check_output([git, "rev-parse", "HEAD"], cwd=repository, text=True).strip()
    redirected = {
        "GOPRIVATE": "raftmq.invalid",
        "GIT_CONFIG_COUNT": "1",
        "GIT_CONFIG_KEY_0": f"url.{repository.as_uri()}.insteadOf",
        "GIT_CONFIG_VALUE_0": "https://raftmq.invalid/raftmq",
    }
    for name in ("go.mod", "go.sum"):
        (project / name).unlink()
    run_build([go, "mod", "init", "examples"], project)
    run_build([go, "get", f"{GO_MODULE}/raftmq@{commit}"], project, **redirected)
    run_build([go, "build", "-o", "bin/", "./..."], project, **redirected)
    return project / "bin"


def _with_packed_library(language: str, library: Path, directory: Path) -> Path:
    npm = tool("npm")
    project = copy_client(language, directory)
    run_build([npm, "pkg", "delete", "dependencies"], project)
    run_build([npm, "install", "--ignore-scripts", *NPM_OPTIONS, str(library / "raftmq-client.tgz")], project)
    return project


@pytest.fixture(scope="session")
def node_examples(typescript_library: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return _with_packed_library("node", typescript_library, tmp_path_factory.mktemp("node"))


@pytest.fixture(scope="session")
def typescript_examples(typescript_library: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    project = _with_packed_library("typescript", typescript_library, tmp_path_factory.mktemp("typescript"))
    run_build([tool("npm"), "run", "--silent", "build"], project)
    return project / "build"
