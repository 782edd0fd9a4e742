"""RabbitMQ's management API checks the Host header in a cluster without authentication."""

from __future__ import annotations

from pathlib import Path

import aiohttp
import pytest

from raftmq.cli.local_cluster import LocalCluster
from raftmq.testing.cluster_launcher import HOST, configuration, running_cluster

pytestmark = pytest.mark.integration

STATUSES = {
    "127.0.0.1:9403": 200,
    "[::1]:9403": 200,
    "localhost": 200,
    "raftmq:9403": 200,
    "raftmq.shop.svc": 200,
    "raftmq.shop.svc.cluster.local.:9403": 200,
    "rebound.example:9403": 403,
    "svc.local.rebound.example": 403,
    "[broken": 403,
}


async def test_management_api_rejects_public_host_headers_and_accepts_service_names(tmp_path: Path) -> None:
    cluster = LocalCluster(configuration("shop", tmp_path, 1))
    url = f"http://{HOST}:{cluster.config.nodes[0].http_port}/api/queues"
    async with running_cluster(cluster), aiohttp.ClientSession() as session:
        assert {host: (await session.get(url, headers={"Host": host})).status for host in STATUSES} == STATUSES
