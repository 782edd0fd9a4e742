"""Hooks and fixtures for all tests."""

from __future__ import annotations

import asyncio
import gc
import os
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, settings

from tests.forking import Forks, forked_commands, startup_variables_restored

if TYPE_CHECKING:
    from raftmq.testing.seaweedfs import SeaweedFs
    from tests.integration.clusters import Spare

pytest.register_assert_rewrite("tests.support")

# Tests start hundreds of processes. If Python may not write bytecode next to the source, it caches it here, because a
# node that has to compile everything takes twice as long to start.
if os.environ.pop("PYTHONDONTWRITEBYTECODE", ""):
    sys.dont_write_bytecode = False
    sys.pycache_prefix = os.environ["PYTHONPYCACHEPREFIX"] = str(Path(__file__).parents[1] / ".pytest_cache/bytecode")

# A shell starts a background job with SIGINT ignored, and child processes inherit that. Tests send them Ctrl-C.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# An example takes as long as the machine takes: a pause of a busy machine is no failure.
settings.register_profile("random", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow])
# The same examples in every run, so that a test fails for a change, not for luck. `--hypothesis-profile random` looks
# for new ones.
settings.register_profile("seeded", settings.get_profile("random"), derandomize=True, database=None)
settings.load_profile("seeded")

_EXTENDED_MODULE = re.compile(r"^pytestmark = (.*|\[(\n .*)+)\bmark\.(extended|integration)\b", re.MULTILINE)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=("quick", "extended"), help="Run only the tests of 'make test', or the others.")


def suite_of(item: pytest.Item) -> str:
    markers = {marker.name for marker in item.iter_markers()}
    return "extended" if markers & {"extended", "integration"} and "quick" not in markers else "quick"


def has_quick_tests(file: Path) -> bool:
    """Return whether a test module may have quick tests. This reads its text, because importing it is slow."""
    source = file.read_text(encoding="utf-8")
    return "mark.quick" in source or not _EXTENDED_MODULE.search(source)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.getoption("suite") == "quick" and collection_path.match("test_*.py"):
        return not has_quick_tests(collection_path) or None
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if suite := config.getoption("suite"):
        config.hook.pytest_deselected(items=[item for item in items if suite_of(item) != suite])
        items[:] = [item for item in items if suite_of(item) == suite]


def pytest_collection_finish() -> None:
    """Give the garbage collector less to do, as a node does: thousands of tests and their modules are here to stay."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)


@pytest.fixture(scope="session", autouse=True)
def forks() -> Iterator[Forks]:
    """Nodes and commands are forked from a process that has imported raftmq."""
    with forked_commands() as forks:
        yield forks


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Iterator[None]:
    with startup_variables_restored():
        return (yield)


@pytest.fixture(scope="session")
def spare(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Spare]:
    """A cluster of real nodes that the tests of this process hand on to each other, once one has asked for it."""
    from tests.integration.clusters import Spare  # tests of a pure package do not wait for gRPC and the client

    spare = Spare(tmp_path_factory)
    yield spare
    asyncio.run(spare.end())


@pytest.fixture(scope="session")
def seaweedfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SeaweedFs]:
    """A real S3 server. Tests share its bucket, so each uses a prefix of its own."""
    from raftmq.testing.seaweedfs import NOT_INSTALLED, PORT_COUNT, find_weed, running_seaweedfs
    from tests.integration.clusters import free_ports

    weed = find_weed() or pytest.skip(NOT_INSTALLED)
    with running_seaweedfs(weed, tmp_path_factory.mktemp("seaweedfs"), free_ports(PORT_COUNT)) as server:
        yield server
