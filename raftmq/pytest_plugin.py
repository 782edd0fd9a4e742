"""The pytest plugin that is installed with raftmq. It provides the fixture ``raftmq_cluster``.

pytest loads this module in every test run of the environment, so everything else is imported only when a test uses the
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
    from raftmq.cli.local_cluster import LocalCluster
    from raftmq.testing.chaos.fixture_cluster import ScriptedCluster

    with ScriptedCluster(tmp_path_factory.mktemp("raftmq"), LocalCluster) as cluster:
        yield cluster
