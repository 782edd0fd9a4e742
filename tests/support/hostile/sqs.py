"""A real node with an SQS listener and little produce memory, for tests of bad requests."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.config import ClusterConfig
from raftmq.config.models import Limits
from raftmq.testing import cluster_launcher
from tests.integration.clusters import end, free_ports

MIB = 2**20


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LocalCluster]:
    *ports, sqs = free_ports(4)
    entry = cluster_launcher.entry(1, tmp_path_factory.mktemp("sqs"), tuple(ports), sqs_port=sqs)
    running = LocalCluster(ClusterConfig(cluster="one", nodes=(entry,), limits=Limits(produce_memory_bytes=MIB)))
    try:
        await running.start_all()
        await running.wait_ready()
        yield running
        assert "with a bug" not in running.log_file(NodeId(1)).read_text()
    finally:
        await end(running)
