"""What the wheels of ``raftmq`` and ``raftmq-client`` contain, and how they behave in one environment."""

from __future__ import annotations

import email
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.support.distributions import build_wheel, copy_sources, run

pytestmark = pytest.mark.extended

PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
INSTALL = ("install", "--no-index", "--no-deps", "--no-compile")
DESCRIBE = """
import importlib, raftmq.errors, raftmq.common.ids
try:
    importlib.import_module("raftmq.node")
except ModuleNotFoundError:
    print("client", raftmq.__version__)
else:
    print("full", raftmq.__version__)
"""


@pytest.fixture(scope="module")
def sources(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return copy_sources(tmp_path_factory.mktemp("sources"))


@pytest.fixture(scope="module")
def wheels(sources: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    projects = {"raftmq": sources, "raftmq-client": sources / "deploy/client"}
    return {name: build_wheel(project, tmp_path_factory.mktemp(name)) for name, project in projects.items()}


def files(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        return set(archive.namelist())


def version(wheel: Path) -> str:
    return wheel.name.split("-")[1]


def describe(folder: Path, *first: Path) -> list[str]:
    """Return which package the environment in `folder` imports with `first` before its path, and its version."""
    script = f"import sys; sys.path[:0] = {list(map(str, first))}\n{DESCRIBE}"
    return run(folder, folder / "venv/bin/python", "-I", "-c", script).split()


@pytest.fixture
def environment(tmp_path: Path) -> Path:
    run(tmp_path, sys.executable, "-m", "venv", "--without-pip", "venv")
    return tmp_path


def pip(environment: Path, *arguments: str | Path) -> None:
    run(environment, *PIP, "--python", "venv/bin/python", *arguments)


def test_wheel_contains_every_package_file(sources: Path, wheels: dict[str, Path]) -> None:
    present = (
        path for path in (sources / "raftmq").rglob("*") if path.is_file() and path.suffix not in (".md", ".pyc")
    )
    expected = {name for path in present if "/console/web/" not in (name := str(path.relative_to(sources)))}
    experiments = {f"raftmq/testing/chaos/experiments/{path.name}" for path in (sources / "chaos").glob("*.yml")}
    protos = {f"raftmq/v1/proto/{path.name}" for path in (sources / "proto/raftmq/v1").glob("*.proto")}
    assert len(experiments) > 50
    assert {name for name in files(wheels["raftmq"]) if ".dist-info/" not in name} == expected | experiments | protos


def test_full_and_client_wheels_have_the_same_version_and_no_file_in_common(wheels: dict[str, Path]) -> None:
    full, client = wheels.values()
    assert version(full) == version(client)
    assert files(full) & files(client) == set()


def test_neither_the_full_nor_the_client_wheel_depends_on_an_unpublished_raftmq_package(
    wheels: dict[str, Path],
) -> None:
    """Anyone could publish a package under such a name."""
    for wheel in wheels.values():
        [metadata] = (name for name in files(wheel) if name.endswith(".dist-info/METADATA"))
        with zipfile.ZipFile(wheel) as archive:
            required = email.message_from_bytes(archive.read(metadata)).get_all("Requires-Dist")
        assert [line for line in required if Requirement(line).name.startswith("raftmq")] == []


@pytest.mark.parametrize(("removed", "left"), [("raftmq", "client"), ("raftmq-client", "full")])
def test_uninstalling_the_full_or_the_client_wheel_leaves_the_other_working(wheels, environment, removed, left) -> None:
    pip(environment, *INSTALL, *wheels.values())
    assert describe(environment) == ["full", version(wheels["raftmq"])]
    pip(environment, "uninstall", "--yes", removed)
    assert describe(environment) == [left, version(wheels["raftmq"])]


def test_client_works_from_a_pip_target_directory_and_a_source_checkout_takes_priority(
    sources, wheels, environment
) -> None:
    """Python reads no .pth file in a directory from ``pip install --target``, which is what AWS Lambda runs."""
    target = environment / "target"
    pip(environment, *INSTALL, "--target", target, wheels["raftmq-client"])
    assert describe(environment, target)[0] == "client"
    assert describe(environment, target, sources)[0] == "full"
    command = [environment / "venv/bin/python", "-m", "raftmq"]
    variables = os.environ | {"PYTHONPATH": str(target)}
    ended = subprocess.run(command, cwd=environment, env=variables, capture_output=True, text=True, check=False)
    assert "raftmq.cli is not part of raftmq-client" in ended.stderr
