"""Every build has its own version, with or without tags, history or Git."""

from __future__ import annotations

import runpy
import shutil
from pathlib import Path

import pytest
from packaging.version import Version

from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.version import NEXT_RELEASE
from tests.support.distributions import GIT, ROOT, commit, copy_sources, run
from tests.support.releases import RELEASES

pytestmark = pytest.mark.extended


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("GIT_COMMITTER_DATE", "2030-01-02T04:04:05+01:00")
    needed = (".gitattributes", ".git_archival.json", "raftmq/version.py", "tools/build_version.py")
    return commit(commit(copy_sources(tmp_path / "repository", *needed)))


def version(folder: Path) -> str:
    return runpy.run_path(str(folder / "tools/build_version.py"))["build_version"]()


def archived(repository: Path) -> Path:
    run(repository, "git", "archive", "--prefix", "archive/", "--output", "../archive.tar", "HEAD")
    run(repository.parent, "tar", "-xf", "archive.tar")
    return repository.parent / "archive"


def test_clone_shallow_clone_and_archive_have_the_same_build_version(repository: Path, tmp_path: Path) -> None:
    run(tmp_path, "git", "clone", "--depth", "1", repository.as_uri(), "shallow")
    expected = f"{NEXT_RELEASE}.dev20300102030405+g{run(repository, 'git', 'rev-parse', 'HEAD')[:8]}"
    assert [version(one) for one in (repository, tmp_path / "shallow", archived(repository))] == [expected] * 3


def test_build_version_differs_per_commit_and_increases_over_time(
    repository: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = version(repository)
    same_second = version(commit(repository))
    monkeypatch.setenv("GIT_COMMITTER_DATE", "2030-01-02T03:04:06Z")
    assert first != same_second
    assert Version(RELEASES[-1].version) < Version(same_second) < Version(version(commit(repository)))


def test_only_the_tagged_commit_has_the_version_of_the_release(repository: Path) -> None:
    untagged = version(repository)
    run(repository, *GIT, "tag", f"v{RELEASES[-1].version}")
    assert version(repository) == untagged
    run(repository, *GIT, "tag", "--delete", f"v{RELEASES[-1].version}")
    run(repository, *GIT, "tag", f"v{NEXT_RELEASE}")
    assert version(repository) == version(archived(repository)) == NEXT_RELEASE
    assert Version(version(commit(repository))).is_devrelease


@pytest.mark.parametrize("has_git", [True, False])
def test_each_uncommitted_change_gets_its_own_build_version(repository: Path, has_git: bool) -> None:
    if not has_git:
        shutil.rmtree(repository / ".git")
        commit(repository.parent)  # a repository around the copy says nothing about raftmq
    versions = [version(repository)]
    for _ in range(2):
        with (repository / "raftmq/version.py").open("a") as file:
            file.write("\n")
        versions.append(version(repository))
    assert len(set(map(Version, versions))) == 3
    assert [one.startswith(f"{NEXT_RELEASE}.dev0+") for one in versions] == [not has_git] * 3


def test_changelog_sections_match_the_release_list_and_the_next_version_is_higher() -> None:
    lines = (ROOT / "CHANGELOG.md").read_text().splitlines()
    sections = [line.split()[1] for line in lines if line.startswith("## ")]
    assert sections == ["Unreleased", *(release.version for release in reversed(RELEASES))]
    assert Version(RELEASES[-1].version) < Version(NEXT_RELEASE)
    assert RELEASES[-1].cluster_version <= CLUSTER_VERSION


def test_changelog_begins_every_release_after_the_first_with_its_upgrade_notes() -> None:
    sections = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1:-1]
    assert {section.partition("\n### ")[2].partition("\n")[0] for section in sections} == {"Before you upgrade"}
