"""The pytest plugin that is installed with raftmq. Its fixtures provide clusters of real nodes.

pytest loads this module in every test run of the environment, so everything else is imported only when a test uses a
fixture.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from raftmq.testing.chaos.fixture_cluster import ScriptedCluster


@pytest.fixture
def raftmq_cluster(
    _raftmq_spare_clusters: list[ScriptedCluster],
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[ScriptedCluster]:
    """An empty three-node raftmq cluster for all protocols, with methods to kill, pause, partition and heal nodes.

    ``raftmq.connect()`` reaches it without an address. The next test gets the same nodes if they can be emptied.
    """
    cluster = _raftmq_spare_clusters.pop() if _raftmq_spare_clusters else _new_cluster(tmp_path_factory).__enter__()
    with ExitStack() as unless_reused:
        unless_reused.push(cluster)
        monkeypatch.setenv("RAFTMQ_BOOTSTRAP", cluster.bootstrap)
        monkeypatch.delenv("RAFTMQ_TLS", raising=False)
        yield cluster
        if cluster.try_to_reset():
            unless_reused.pop_all()
            _raftmq_spare_clusters.append(cluster)


@pytest.fixture(scope="session")
def raftmq_session_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScriptedCluster]:
    """Start one cluster like ``raftmq_cluster`` for all tests. Its data and faults outlast the test that made them."""
    with _new_cluster(tmp_path_factory) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def _raftmq_spare_clusters() -> Iterator[list[ScriptedCluster]]:
    spare: list[ScriptedCluster] = []
    yield spare
    for cluster in spare:
        cluster.__exit__()


def _new_cluster(tmp_path_factory: pytest.TempPathFactory) -> ScriptedCluster:
    from raftmq.cli.local_cluster import LocalCluster
    from raftmq.testing.chaos.fixture_cluster import ScriptedCluster

    return ScriptedCluster(tmp_path_factory.mktemp("raftmq"), LocalCluster)
