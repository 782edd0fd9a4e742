"""The distribution ``raftmq-client``: what it declares, and what an application gets by installing it."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from collections.abc import Iterable
from pathlib import Path

import grimp
import pytest
from packaging.requirements import Requirement

from raftmq._client_only import FULL_PACKAGE_ONLY
from tests.integration.clusters import configuration
from tests.support.distributions import ROOT, commit, copy_sources, run
from tests.support.integration.logins import PASSWORD, running

pytestmark = pytest.mark.extended

FULL = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
CLIENT = tomllib.loads((ROOT / "deploy/client/pyproject.toml").read_text())
SHIPPED = [
    (ROOT / "deploy/client" / path).resolve()
    for path in CLIENT["tool"]["hatch"]["build"]["targets"]["wheel"]["force-include"]
]
DISTRIBUTIONS = {
    "google": {"protobuf", "googleapis-common-protos"},
    "google_crc32c": {"google-crc32c"},
    "grpc": {"grpcio"},
    "jwt": {"pyjwt"},
    "opentelemetry": {"opentelemetry-sdk"},
}
"""The distributions behind those imports whose name differs."""
OPTIONAL = {
    ("raftmq.client.net.login", "raftmq.common.auth.certificate_login"),
    ("raftmq.client.tracing", "opentelemetry"),
    ("raftmq.client.values", "pydantic"),
    ("raftmq.common.tls.client", "raftmq.common.tls.certificates"),
    ("raftmq.core.records.compression", "raftmq.core.records.zstd_zstandard"),
}
"""The imports that the client can do without."""
UNIX_ONLY = {"fcntl", "grp", "pwd", "resource", "syslog", "termios"}
PACKAGES_MAX = 10
BYTES_MAX = 50_000_000


@pytest.fixture(scope="module")
def graph() -> grimp.ImportGraph:
    return grimp.build_graph(
        "raftmq", include_external_packages=True, exclude_type_checking_imports=True, cache_dir=None
    )


def reached(graph: grimp.ImportGraph, without: Iterable[tuple[str, str]]) -> set[str]:
    """Return all that the client imports, at once or later."""
    found = set()
    waiting = ["raftmq.blocking", *graph.find_descendants("raftmq.client")]
    while waiting:
        if (module := waiting.pop()) and module not in found:
            found.add(module)
            imported = graph.find_modules_directly_imported_by(module)
            waiting += [module.rpartition(".")[0], *(one for one in imported if (module, one) not in without)]
    return found


def is_shipped(module: str) -> bool:
    path = ROOT.resolve() / module.replace(".", "/")
    file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return any(file.is_relative_to(shipped) for shipped in SHIPPED)


def needed(modules: set[str]) -> set[str]:
    foreign = {module for module in modules if not module.startswith("raftmq")} - sys.stdlib_module_names
    return set().union(*(DISTRIBUTIONS.get(module, {module}) for module in foreign))


def by_name(*lists: list[str]) -> dict[str, Requirement]:
    return {Requirement(line).name: Requirement(line) for lines in lists for line in lines}


def test_the_client_imports_exactly_what_its_distribution_declares(graph: grimp.ImportGraph) -> None:
    required = CLIENT["project"]["dependencies"]
    extras = CLIENT["project"]["optional-dependencies"].values()
    assert needed(reached(graph, OPTIONAL)) == set(by_name(required))
    everything = reached(graph, ())
    assert needed(everything) == {*by_name(required, *extras), "zstandard"}
    assert [module for module in everything if module.startswith("raftmq") and not is_shipped(module)] == []
    assert everything & UNIX_ONLY == set()


def test_client_and_full_distributions_require_the_same_versions() -> None:
    full, client = (
        by_name(one["dependencies"], *one["optional-dependencies"].values()) for one in (FULL, CLIENT["project"])
    )
    assert [name for name in client if client[name] != full.get(name, client[name])] == []
    # The upper bound is due to rocksdict, which the client does not use.
    assert CLIENT["project"]["requires-python"] == FULL["requires-python"].partition(",<")[0]


def test_list_of_server_only_packages_matches_what_the_client_distribution_omits(graph: grimp.ImportGraph) -> None:
    parts = graph.find_children("raftmq") | graph.find_children("raftmq.core")
    assert {part for part in parts if not is_shipped(part)} == FULL_PACKAGE_ONLY


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return commit(copy_sources(tmp_path_factory.mktemp("repository")))


def install(folder: Path, repository: Path, name: str, directory: str, source: str) -> Path:
    """Install a distribution in a new environment that has nothing else, not even pip. Return its ``bin``."""
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check")
    url = repository.as_uri().replace("://", "://localhost")  # older versions of pip insist on a host
    wanted = f"{name} @ git+{url}" + (f"#subdirectory={directory}" if directory else "")
    if source == "wheel":
        run(folder, *pip, "wheel", "--no-deps", repository / directory)
        [wanted] = map(str, folder.glob("*.whl"))
    run(folder, sys.executable, "-m", "venv", "--without-pip", "venv")
    run(folder, *pip, "--python", "venv/bin/python", "install", wanted)
    return folder / "venv" / "bin"


APPLICATION = """
import asyncio, sys
import raftmq

async def main(address, password):
    async with raftmq.connect(address, tls="certs/admin.pem", user="billing", password=password) as client:
        await client.admin.create_topic("orders", partitions=1)
        for codec in ("none", "zstd", "lz4"):
            async with client.producer("orders", compression=codec) as producer:
                await producer.send(codec.encode() * 1000)
    try:
        async with raftmq.connect(address, tls="certs/admin.pem") as client:
            await client.users.who_am_i()
    except raftmq.Unauthenticated as error:
        assert "certificate-login" in error.message, error
    else:
        raise AssertionError("the extra is not installed")

asyncio.run(main(*sys.argv[1:]))
with raftmq.blocking.connect(sys.argv[1], tls="certs/ca.pem", user="billing", password=sys.argv[2]) as client:
    with client.consumer("orders", start="earliest") as consumer:
        print(*(record.value[:4].decode() for _, record in zip(range(3), consumer)))
"""


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_client_distribution_installs_small_and_works_alone(repository: Path, tmp_path: Path, source: str) -> None:
    python = install(tmp_path, repository, "raftmq-client", "deploy/client", source) / "python"
    [packages] = tmp_path.glob("venv/lib/*/site-packages")
    count = len(list(packages.glob("*.dist-info")))
    size = sum(path.stat().st_size for path in packages.rglob("*"))
    assert count <= PACKAGES_MAX
    assert size <= BYTES_MAX
    for arguments in (("-m", "raftmq"), ("-c", "import raftmq.sim"), ("-c", "import raftmq.testing.chaos")):
        ended = subprocess.run([python, *arguments], cwd=tmp_path, capture_output=True, text=True, check=False)
        assert "is not part of raftmq-client" in ended.stderr.splitlines()[-1]
    sections = "tls: {client_certificates: false}\npermissions: {administrators: [admin, billing]}\n"
    with running(tmp_path, configuration(tmp_path), sections) as home:
        home.done("user", "add", "billing", text=f"{PASSWORD}\n")
        assert run(tmp_path, python, "-c", APPLICATION, home.addresses[0], PASSWORD).split() == ["none", "zstd", "lz4l"]


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_the_full_package_installs_with_its_files(repository: Path, tmp_path: Path, source: str) -> None:
    programs = install(tmp_path, repository, "raftmq", "", source)
    assert "kill-leader" in run(tmp_path, programs / "raftmq", "chaos", "list")
    script = "import raftmq.server.main, raftmq.server.console.pages as pages; print(*pages._load_static_files())"
    assert "index.html" in run(tmp_path, programs / "python", "-c", script).split()
