"""Tests never use a cluster at the same time, but most leave theirs for the next test to reuse."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftmq.cli.local_cluster import LocalCluster
from tests.integration.clusters import Spare, configuration, end
from tests.integration.links import Links


@pytest.fixture
async def cluster(request: pytest.FixtureRequest, spare: Spare) -> AsyncIterator[LocalCluster]:
    """Yield a running cluster of three nodes without topics. Ids, metrics and internal topics carry over from earlier
    tests, unless the test is marked ``new_nodes``."""
    async with spare.lent(new=request.node.get_closest_marker("new_nodes") is not None) as cluster:
        yield cluster


@pytest.fixture
async def linked(tmp_path: Path) -> AsyncIterator[tuple[LocalCluster, Links]]:
    """Yield three running nodes, and the links between them, which the test can cut in each direction."""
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
