"""No test shares a cluster with another at the same time; most leave one that others can go on with."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftmq.cli.local_cluster import LocalCluster
from tests.integration.clusters import Spare, configuration, end
from tests.integration.links import Links


@pytest.fixture
async def cluster(request: pytest.FixtureRequest, spare: Spare) -> AsyncIterator[LocalCluster]:
    """Three nodes that are up and know each other, and no topics. Ids, metrics and internal topics are those of nodes
    with a past, unless the test is marked ``new_nodes``.
    """
    async with spare.lent(new=request.node.get_closest_marker("new_nodes") is not None) as cluster:
        yield cluster


@pytest.fixture
async def linked(tmp_path: Path) -> AsyncIterator[tuple[LocalCluster, Links]]:
    """Three nodes that are up, and every directed link between them in the test's hand."""
    async with Links() as links:
        await links.listen()
        config = configuration(tmp_path, links)
        links.targets = {node.id: node.peer_port for node in config.nodes}
        running = LocalCluster(config)
        try:
            await running.start_all()
            await running.wait_ready()
            yield running, links
        finally:
            await end(running)
