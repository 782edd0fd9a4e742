"""The pytest plugin that is installed with raftmq. Its fixtures provide clusters of real nodes.

pytest loads this module in every test run of the environment, so everything else is imported only when a test uses a
fixture.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from raftmq.testing.chaos.fixture_cluster import ScriptedCluster


@pytest.fixture
def raftmq_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScriptedCluster]:
    """Start a three-node raftmq cluster for all protocols, with methods to kill, pause, partition and heal nodes."""
    yield from _run_scripted_cluster(tmp_path_factory)


@pytest.fixture(scope="session")
def raftmq_session_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScriptedCluster]:
    """Start one cluster like ``raftmq_cluster`` for all tests. Its data and faults outlast the test that made them."""
    yield from _run_scripted_cluster(tmp_path_factory)


def _run_scripted_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScriptedCluster]:
    from raftmq.cli.local_cluster import LocalCluster
    from raftmq.testing.chaos.fixture_cluster import ScriptedCluster

    with ScriptedCluster(tmp_path_factory.mktemp("raftmq"), LocalCluster) as cluster:
        yield cluster
